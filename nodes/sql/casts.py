"""Translates CAST and `::`. Importing this module registers them with `nodes.sql.expressions`."""

from __future__ import annotations

from sqlglot import exp

from nodes.errors import NotSupported
from nodes.sql import types
from nodes.sql.conversions import converted
from nodes.sql.expressions import Scope, only, translate, translates
from nodes.sql.refusals import refused_type
from nodes.sql.schema import BIGINT, BOOLEAN, BYTEA, DOUBLE, INT, TEXT, TIMESTAMPTZ, UUID
from nodes.sql.typed import ATOM, Typed, mismatch, wrapped
from nodes.sql.types import NUMERIC, UNKNOWN

_CAST_TYPES = {
    exp.DType.INT: INT,
    exp.DType.BIGINT: BIGINT,
    exp.DType.TEXT: TEXT,
    exp.DType.BOOLEAN: BOOLEAN,
    exp.DType.DOUBLE: DOUBLE,
    exp.DType.VARBINARY: BYTEA,
    exp.DType.UUID: UUID,
    exp.DType.TIMESTAMPTZ: TIMESTAMPTZ,
    exp.DType.DECIMAL: NUMERIC,
}


def type_of(node: exp.Expr | None) -> str:
    """Returns the SQL type for a type name. Raises NotSupported."""
    if not isinstance(node, exp.DataType):
        raise NotSupported("this type")
    found = _CAST_TYPES.get(node.this)
    if found is None or any(value for name, value in node.args.items() if name != "this"):
        raise refused_type(node)
    return found


@translates(exp.Cast)
def _cast(scope: Scope, node: exp.Cast) -> Typed:
    only(node, "this", "to", "_type")
    to = type_of(node.args["to"])
    item = translate(scope, node.this)
    if item.type in (to, UNKNOWN) or (item.type, to) == (INT, BIGINT):
        return as_atom(scope.coerce(item, to))
    result = converted(item, to)
    if result is None:
        raise mismatch("42846", f"cannot cast type {types.WORDS[item.type]} to {types.WORDS[to]}")
    if (item.type, to) == (TEXT, TIMESTAMPTZ):
        return as_atom(result)  # PostgreSQL does not fold this cast, because it depends on the session
    return as_atom(scope.fold_constant(result, (item,)))


def as_atom(item: Typed) -> Typed:
    """Returns the value as an atom, which no longer counts as a bare column."""
    result = Typed(item.type, wrapped(item), ATOM, item.constant, item.parameter)
    result.low, result.high = item.low, item.high
    return result
