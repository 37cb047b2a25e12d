"""Defines translated expressions, and helpers that write their SQL."""

from __future__ import annotations

import math
from typing import Any

from nodes.errors import BadRequest
from nodes.requests import Value
from nodes.sql import numerics, types
from nodes.sql.types import NUMERIC

ATOM = 99
NOTHING: Any = object()  # means "not a constant", because None is the constant NULL


class Typed:
    """Holds an expression's SQL in the engine's dialect, its PostgreSQL type, and known facts about its value.

    `constant` is its value, or NOTHING. `parameter` and `column` are positions from 0, or -1. `low` and `high` bound an
    integer. For `column = value` and `column IN (values)`, `equal` holds the column and the values. `precedence`
    belongs to the outermost operator.
    """

    __slots__ = ("type", "sql", "precedence", "constant", "parameter", "column", "low", "high", "equal")

    def __init__(
        self, type: str, sql: str, precedence: int = ATOM, constant: Value = NOTHING, parameter: int = -1
    ) -> None:
        self.type = type
        self.sql = sql
        self.precedence = precedence
        self.constant = constant
        self.parameter = parameter
        self.column = -1
        self.low, self.high = types.RANGES.get(type, (0, 0))
        self.equal: tuple[int, list[Typed]] | None = None

    @property
    def is_source(self) -> bool:
        """Returns whether this is a constant or a parameter, whose value is known at bind time."""
        return self.constant is not NOTHING or self.parameter >= 0


def literal(value: Value) -> str:
    """Returns the SQL literal for a value in the engine's form."""
    if value is None:
        return "NULL"
    if isinstance(value, str):
        return "'" + value.replace("'", "''") + "'"
    if isinstance(value, bytes):
        return f"x'{value.hex()}'"
    if not isinstance(value, float):
        return f"({int(value)})" if value < 0 else str(int(value))
    text = "9e999" if math.isinf(value) else repr(abs(value))
    return f"(-{text})" if math.copysign(1.0, value) < 0 else text


def constant(value: Value, type: str, precedence: int = ATOM) -> Typed:
    result = Typed(type, literal(value), precedence, constant=value)
    if type in types.INTEGERS and value is not None:
        result.low = result.high = int(value)
    return result


def quote(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'


def wrapped(item: Typed) -> str:
    """Parenthesizes everything but atoms, because SQLite's precedence differs from PostgreSQL's."""
    return item.sql if item.precedence == ATOM else f"({item.sql})"


def comparable(item: Typed) -> str:
    """Returns the SQL for an operand of a comparison. A NUMERIC is replaced by its sort key, because a COLLATE inside
    an expression would also apply to every enclosing comparison, even of texts."""
    if item.type != NUMERIC:
        return wrapped(item)
    if isinstance(item.constant, str):
        return literal(numerics.key(item.constant))
    return f"pg_numeric_key({item.sql})"


def collated(item: Typed) -> str:
    """Returns the SQL for a whole key of ORDER BY, GROUP BY or DISTINCT, so that a NUMERIC compares by value."""
    return f"{wrapped(item)} COLLATE {numerics.COLLATION}" if item.type == NUMERIC else wrapped(item)


def called(function: str, to: str, level: int, arguments: str) -> Typed:
    return Typed(to, f"{function}({arguments})", level)


def mismatch(sqlstate: str, message: str) -> BadRequest:
    return BadRequest(message, sqlstate=sqlstate)
