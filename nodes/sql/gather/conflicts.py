"""Finds the rows with which an INSERT … VALUES … ON CONFLICT may collide, before PostgreSQL evaluates it.

Otherwise a first run would only tell the keys of the new rows, and each conflict would take a second one. These reads
are those that such a run would ask for (changes.py), with the same locks. The run still asks, so a key that is missing
here costs only time.
"""

from __future__ import annotations

from itertools import batched

from nodes.sql.gather import changes, indexes, rows
from nodes.sql.gather.changes import TableDelta
from nodes.sql.gather.read_context import ReadContext
from nodes.sql.gather.reads import ReadPlan
from nodes.sql.gather.rows import Row
from nodes.sql.gather.steps import ComputeValues
from nodes.sql.plans.gathered import GatherPlan, InsertedKeys
from nodes.sql.schema import TableDef
from txstore.protocol.requests import Value


def expected_reads(context: ReadContext, plan: GatherPlan, keys: InsertedKeys, values: list[Value]) -> list[ReadPlan]:
    """Returns the reads for these `values` of the parameters. Raises the error of an expression that gives a key."""
    stored = plan.tables[keys.table]
    table = stored.table
    new_rows: list[Row] = []
    for computed in dict.fromkeys(batched(ComputeValues(keys.computed, values).run(), len(keys.columns), strict=True)):
        by_position = dict(zip(keys.columns, computed, strict=True))
        new_rows.append([by_position.get(position) for position in range(len(table.columns))])
    deltas = {table.id: TableDelta(table, added=[row for row in new_rows if None not in rows.key_of(table, row)])}
    for position, index in enumerate(stored.indexes):
        deltas[index.id] = TableDelta(index, added=_entries(table, index, new_rows) if position in keys.indexes else [])
    return [read_plan for read_plan in changes.arbiter_reads(context, plan, stored, deltas) if read_plan.parts]


def _entries(table: TableDef, index: TableDef, new_rows: list[Row]) -> list[Row]:
    """Returns the entries of the rows whose keys in the index are known, and are not NULL."""
    columns = [key.column for key in indexes.detail_of(index).keys]
    keyed = [([row[column] for column in columns], row) for row in new_rows]
    return [indexes.entry(index, key, rows.key_of(table, row)) for key, row in keyed if None not in key]
