"""Implements PostgreSQL's behaviour where SQLite's differs. The functions are pure, and a NULL argument gives NULL.

`nodes.sql.pushdown.operators` emits calls of them, and `functions.py` registers them with each connection. They raise
`SqlError` with PostgreSQL's sqlstate. `doubles`, `numerics`, `datetimes`, `binaries` and `patterns` (LIKE) have more.

*Invariant*: no function returns a value that PostgreSQL would not return.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

from txstore.errors import BadRequest

INT_MIN = -(1 << 31)
INT_MAX = (1 << 31) - 1
BIGINT_MIN = -(1 << 63)
BIGINT_MAX = (1 << 63) - 1
SPACES = " \t\n\v\f\r"
_MANY_DIGITS = 20  # no BIGINT has this many
_INTEGER = re.compile(r"[+-]?[0-9]+")


class SqlError(BadRequest):
    """Reports that a statement failed while it ran, for example with a division by zero or a value out of range."""

    def __init__(self, sqlstate: str, message: str) -> None:
        super().__init__(message, sqlstate=sqlstate)


def int2(value: Any) -> Any:
    """Checks that a 64-bit result fits SMALLINT."""
    if value is None or -32768 <= value <= 32767:
        return value
    raise SqlError("22003", "smallint out of range")


def int4(value: Any) -> Any:
    """Checks that a 64-bit result fits INT."""
    if value is None or INT_MIN <= value <= INT_MAX:
        return value
    raise SqlError("22003", "integer out of range")


def int8(value: Any) -> Any:
    """Checks for BIGINT overflow. SQLite turns an overflowing integer into a float, so any float is out of range."""
    if type(value) is float:
        raise SqlError("22003", "bigint out of range")
    return value


def divide(left: int | None, right: int | None) -> int | None:
    """Divides integers, and truncates toward zero.

    Only BIGINT_MIN / -1 can overflow here; `int4` checks INT results.
    """
    if left is None or right is None:
        return None
    if right == 0:
        raise SqlError("22012", "division by zero")
    quotient = abs(left) // abs(right)
    result = quotient if (left < 0) == (right < 0) else -quotient
    if result > BIGINT_MAX:
        raise SqlError("22003", "bigint out of range")
    return result


def modulo(left: int | None, right: int | None) -> int | None:
    """Returns the remainder of a division, which has the sign of the dividend."""
    if left is None or right is None:
        return None
    if right == 0:
        raise SqlError("22012", "division by zero")
    remainder = abs(left) % abs(right)
    return -remainder if left < 0 else remainder


def absolute(value: int | None) -> int | None:
    if value == BIGINT_MIN:
        raise SqlError("22003", "bigint out of range")
    return None if value is None else abs(value)


def text_to_integer(text: str | None, low: int, high: int, name: str) -> int | None:
    """Parses an integer of the type `name`, with the limits `low` and `high`, as PostgreSQL does. Raises 22P02 or
    22003.
    """
    if text is None:
        return None
    digits = text.strip(SPACES)
    if _INTEGER.fullmatch(digits) is None:
        raise SqlError("22P02", f'invalid input syntax for type {name}: "{text}"')
    significant = digits.lstrip("+-0")
    # A longer number is out of range for every type, so it need not be converted.
    value = int(significant or 0) if len(significant) < _MANY_DIGITS else 1 << 64
    value = -value if digits[0] == "-" else value
    if not low <= value <= high:
        raise SqlError("22003", f'value "{text}" is out of range for type {name}')
    return value


def text_to_boolean(text: str | None) -> int | None:
    """Parses a BOOLEAN as 1 or 0. It accepts 1, 0, and unique prefixes of true, false, yes, no, on and off. Raises
    22P02.
    """
    if text is None:
        return None
    trimmed = text.strip(SPACES).lower()
    if trimmed in ("1", "on") or (trimmed and ("true".startswith(trimmed) or "yes".startswith(trimmed))):
        return 1
    if trimmed in ("0", "of", "off") or (trimmed and ("false".startswith(trimmed) or "no".startswith(trimmed))):
        return 0
    raise SqlError("22P02", f'invalid input syntax for type boolean: "{text}"')


def substring(text: str | None, start: int | None, length: int | None) -> str | None:
    """Returns `length` characters from the position `start` on, which counts from 1.

    Positions before the start of the text count towards the length.
    """
    if text is None or start is None or length is None:
        return None
    if length < 0:
        raise SqlError("22011", "negative substring length not allowed")
    return text[max(start, 1) - 1 : max(start + length, 1) - 1]


def substring_from(text: str | None, start: int | None) -> str | None:
    return None if text is None or start is None else text[max(start, 1) - 1 :]


def varchar(text: str | None, length: int, is_explicit: int) -> str | None:
    """Fits a text to VARCHAR(length). An explicit cast cuts it off, while an assignment may only cut off spaces, or
    raises 22001.
    """
    if text is not None and not is_explicit and text[length:].strip(" "):
        raise SqlError("22001", f"value too long for type character varying({length})")
    return None if text is None else text[:length]


# This maps each name in the engine's SQL to its number of arguments and its function.
SCALARS: dict[str, tuple[int, Callable[..., Any]]] = {
    "pg_int2": (1, int2),
    "pg_int4": (1, int4),
    "pg_varchar": (3, varchar),
    "pg_int8": (1, int8),
    "pg_divide": (2, divide),
    "pg_modulo": (2, modulo),
    "pg_absolute": (1, absolute),
    "pg_substring": (3, substring),
    "pg_substring_from": (2, substring_from),
}
