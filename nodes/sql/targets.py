"""Translates the table names, WHERE clauses and result lists that SELECT, UPDATE, DELETE and RETURNING share.

It names result columns as PostgreSQL does, and finds the values that WHERE allows for key columns.
"""

from __future__ import annotations

from typing import NamedTuple

from sqlglot import exp

from nodes.errors import BadRequest, NotSupported
from nodes.requests import Column
from nodes.sql.binding import MAX_KEYS
from nodes.sql.dialect import Call
from nodes.sql.expressions import Scope, only, translate
from nodes.sql.names import identifier, name_of, syntax_error
from nodes.sql.refusals import refusal
from nodes.sql.schema import BOOLEAN, TEXT, TableDef
from nodes.sql.typed import Typed, mismatch, quote, wrapped
from nodes.sql.types import UNKNOWN, WORDS

MAX_OUTPUTS = 1_664  # PostgreSQL's own bound
MAX_GUARDS = 1_000_000  # the most characters that `_guarded` may add to a statement


class Output(NamedTuple):
    """Describes one result column. `node` is None if the column comes from `*`."""

    name: str
    item: Typed
    node: exp.Expr | None = None
    aggregated: bool = False


def table_name(node: exp.Expr) -> tuple[str, str]:
    """Returns the name and the alias of a table. The alias defaults to the name."""
    if not isinstance(node, exp.Table):
        raise refusal(node)
    only(node, "this", "alias")
    if not isinstance(node.this, exp.Identifier):
        raise NotSupported("a function instead of a table")
    name, alias = name_of(node.this), node.args.get("alias")
    if alias is None:
        return name, name
    only(alias, "this")
    return name, name_of(alias.this)


def where(scope: Scope, node: exp.Expr | None) -> tuple[str, dict[int, list[Typed]]]:
    """Returns the SQL of a WHERE clause or "", and for each column the constants or parameters that it must equal."""
    if node is None:
        return "", {}
    only(node, "this")
    scope.clause = "WHERE"
    equalities: dict[int, list[Typed]] = {}
    items = []
    parts = conjuncts(node.this)
    for part in parts:
        item = translate(scope, part)
        scope.lazy = 1  # PostgreSQL may stop at a false conjunct and never evaluate the constants after it
        if item.type not in (BOOLEAN, UNKNOWN):
            what = "WHERE" if len(parts) == 1 else "AND"
            raise mismatch("42804", f"argument of {what} must be type boolean, not type {WORDS[item.type]}")
        item = scope.coerce(item, BOOLEAN)
        items.append(item)
        if item.equal is not None and len(item.equal[1]) <= len(equalities.get(item.equal[0], item.equal[1])):
            equalities[item.equal[0]] = item.equal[1]
    scope.lazy = 0
    return " WHERE " + " AND ".join(_guarded(scope, items)), equalities


def _guarded(scope: Scope, items: list[Typed]) -> list[str]:
    """Returns the SQL of the conjuncts. Those that may fail are evaluated only on rows that match the key equalities.

    The engine evaluates conditions in any order, but locks cover only the key equalities (`binding.route`). Without the
    guard, a row that is not locked could cause an error.
    """
    key = scope.table.primary_key if scope.table is not None else ()
    equal = [(wrapped(item), *item.equal) for item in items if item.equal is not None]
    condition = " AND ".join(text for text, column, values in equal if column in key and len(values) <= MAX_KEYS)
    if not condition:
        return [wrapped(item) for item in items]
    if len(condition) * sum(map(_may_fail, items)) > MAX_GUARDS:
        raise NotSupported("a condition of this size")
    return [f"CASE WHEN {condition} THEN {item.sql} END" if _may_fail(item) else wrapped(item) for item in items]


def _may_fail(item: Typed) -> bool:
    """Returns whether the conjunct calls one of our functions, which may raise an error for some row."""
    return item.equal is None and "pg_" in item.sql


def conjuncts(node: exp.Expr) -> list[exp.Expr]:
    """Splits a condition at its top-level ANDs."""
    if isinstance(node, exp.And):
        only(node, "this", "expression")
        parts = [node.this, node.expression]
        return [inner for part in parts for inner in conjuncts(part)]
    if isinstance(node, exp.Paren) and isinstance(node.this, exp.And):
        return conjuncts(node.this)
    return [node]


def outputs(scope: Scope, nodes: list[exp.Expr], clause: str) -> list[Output]:
    """Translates the result list, and expands `*` to the user's columns."""
    scope.clause = clause
    found: list[Output] = []
    for node in nodes:
        name = ""
        if isinstance(node, exp.Alias):
            only(node, "this", "alias")
            name, node = alias_name(node.args["alias"]), node.this
        star = node.this if isinstance(node, exp.Column) else node
        if isinstance(star, exp.Star):
            only(star)
            found += _star(scope, node, name)
        else:
            before = len(scope.aggregates or ())
            item = translate(scope, node)
            name = name or output_name(node)
            found.append(Output(name, item, node, len(scope.aggregates or ()) > before))
        if len(found) > MAX_OUTPUTS:
            raise mismatch("54011", f"target lists can have at most {MAX_OUTPUTS} entries")
    return found


def alias_name(node: exp.Expr) -> str:
    """Any word may be an alias after AS."""
    if not isinstance(node, exp.Identifier):
        raise NotSupported("this alias")
    name, quoted = str(node.this), bool(node.args.get("quoted"))
    try:
        return identifier(name, quoted)
    except BadRequest:
        if name.isidentifier():
            return name.lower()
        raise


def _star(scope: Scope, node: exp.Expr, alias: str) -> list[Output]:
    if alias or scope.table is None:
        raise syntax_error("* here")
    if isinstance(node, exp.Column):
        only(node, "this", "table")
        if (name := scope.fold(node.args["table"])) != scope.name:
            raise mismatch("42P01", f'missing FROM-clause entry for table "{name}"')
    return [Output(column.name, scope.column_at(i)) for i, column in enumerate(scope.table.columns)]


def settle(scope: Scope, found: list[Output]) -> list[Output]:
    """Gives the type TEXT to result columns that are still untyped."""
    return [
        output._replace(item=scope.coerce(output.item, TEXT)) if output.item.type == UNKNOWN else output
        for output in found
    ]


_CAST_NAMES = {
    "INT": "int4", "BIGINT": "int8", "TEXT": "text", "BOOLEAN": "bool", "DOUBLE": "float8", "VARBINARY": "bytea",
    "UUID": "uuid", "TIMESTAMPTZ": "timestamptz", "DECIMAL": "numeric",
}  # fmt: skip


def output_name(node: exp.Expr) -> str:
    """Returns PostgreSQL's name for a result column without an alias."""
    return _name(node)[0]


def _name(node: exp.Expr) -> tuple[str, bool]:
    """Returns the name and whether it is strong. A name taken from a type or from CASE is weak."""
    if isinstance(node, exp.Paren):
        return _name(node.this)
    if isinstance(node, exp.Column):
        return identifier(node.this.this, bool(node.this.args.get("quoted"))), True
    if isinstance(node, exp.Cast):
        name, strong = _name(node.this)
        return (name, True) if strong else (_CAST_NAMES.get(node.args["to"].this.value, "?column?"), False)
    if isinstance(node, exp.Case):
        default = node.args.get("default")
        name, strong = _name(default) if default is not None else ("", False)
        return (name, True) if strong else ("case", False)
    if isinstance(node, Call):
        return str(node.this), True
    return "?column?", False


def columns_of(found: list[Output]) -> tuple[Column, ...]:
    return tuple(Column(output.name, output.item.type) for output in found)


def returning(scope: Scope, node: exp.Expr | None) -> tuple[str, tuple[Column, ...]]:
    """Returns the SQL of a RETURNING clause or "", and its columns."""
    if node is None:
        return "", ()
    only(node, "expressions")
    found = settle(scope, outputs(scope, node.expressions, "RETURNING"))
    return " RETURNING " + ", ".join(output.item.sql for output in found), columns_of(found)


def user_columns(table: TableDef) -> str:
    return ", ".join(quote(column.name) for column in table.columns)
