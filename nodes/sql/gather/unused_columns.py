"""Chooses the columns that a gathered statement neither reads from the shards nor loads into PostgreSQL.

A statement often uses few columns of a wide table, as in EXISTS or an aggregate. Its rows must still pass the table's
rules in PostgreSQL, because suspending these takes milliseconds (nodes/postgres/loader.py). So an unused column gets
NULL, or a *filler* if it is NOT NULL, and a column that any other rule looks at keeps its values.

*Invariant*: the statement cannot see a filler, and one that a rule refuses only makes the loading slower.
"""

from __future__ import annotations

from nodes.sql import schema
from nodes.sql.catalog import Catalog
from nodes.sql.plans.gathered import GatherPlan
from nodes.sql.schema import ColumnDef, IndexDef, TableDef
from nodes.sql.text import identifiers_in
from nodes.sql.values import types

# These texts need no escapes in COPY or in a literal.
_FILLERS = {
    **dict.fromkeys((*types.INTEGERS, *types.FLOATS, *types.JSONS, schema.NUMERIC, schema.BOOLEAN, "INTERVAL"), "0"),
    **dict.fromkeys((*types.TEXTS, schema.BYTEA, "TSVECTOR"), ""),
    **dict.fromkeys(types.DATETIMES, "2000-01-01"),
    schema.TIME: "00:00",
    schema.UUID: "0" * 32,
}


def filler_of(column: ColumnDef) -> str | None:
    """Returns the text that stands in for the values of an unused column, or None for NULL."""
    if not column.not_null:
        return None
    return "{}" if column.type.endswith("[]") else _FILLERS.get(column.type)


def leave_out_unused_columns(plan: GatherPlan, entries: Catalog) -> None:
    """Sets the plan's `loaded_columns` from its `projections`.

    Foreign keys and row locks compare rows whatever the statement names, so their tables keep all columns.
    """
    compared = {position for reference in plan.references for position in (reference.child, reference.parent)}
    compared.update([scan.table for scan in plan.scans if scan.has_row_mark])
    for position, used in plan.projections.items():
        table = entries.by_name[plan.tables[position].table.name]
        if position not in compared and not table.calls_routine:
            loaded = {*used, *_columns_with_rules(table, entries)}
            if not loaded.issuperset(table.visible):
                plan.loaded_columns[position] = tuple(sorted(loaded))


def _columns_with_rules(table: TableDef, entries: Catalog) -> set[int]:
    """Returns the positions of the columns whose filler a type, a CHECK or an index might refuse."""
    checked = identifiers_in(table.script.partition("CHECK")[2]) if table.checks else set()
    positions = {
        position
        for position, column in enumerate(table.columns)
        if column.name in checked
        or not types.is_built_in(column.type)
        or (column.not_null and filler_of(column) is None)
    }
    for part in [*entries.parts(table), *entries.staged(table)]:
        if isinstance(part.detail, IndexDef) and not _takes_any_value(part.detail):
            positions.update(part.detail.columns)
    return positions


def _takes_any_value(index: IndexDef) -> bool:
    """Returns whether the index allows duplicates, and evaluates no expression."""
    are_columns = [key.column >= 0 if key.tokens is None else "(" not in key.tokens.indexed for key in index.keys]
    return bool(are_columns) and all(are_columns) and not (index.is_unique or index.condition)
