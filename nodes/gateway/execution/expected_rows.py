"""Reads the rows that a statement's code is expected to look up, before its first run (postgres/routines/lookups.py).

The run then reports its scans as usual, and the gateway reads them. If they find just these rows, the first run counts.

*Invariant*: a wrong guess only costs time. The rows are read without locks, and no run counts that has had a row which
its own scans did not find.
"""

from __future__ import annotations

from msgspec.structs import replace

from nodes.gateway.execution.shard_reads import Fetched
from nodes.gateway.execution.state import Execution
from nodes.postgres.routines.lookups import ExpectedLookup, KeySource
from nodes.sql.gather.planner import without_ddl
from nodes.sql.gather.read_context import context_of
from nodes.sql.gather.reads import ReadPlan
from nodes.sql.gather.rows import PackedRows
from nodes.sql.gather.steps import PlanRead
from nodes.sql.plans.gathered import EqualityFilter, IndexedTable, Scan
from nodes.sql.schema import TableDef
from txstore.errors import SnapshotTooOld, TooLarge
from txstore.protocol.requests import Value

MAX_BYTES = 256 << 10  # of all rows


async def read_expected(
    execution: Execution, lookups: list[ExpectedLookup], own_rows: Fetched | None
) -> list[tuple[TableDef, PackedRows]]:
    """Returns the table and the rows of each confirmed lookup. `own_rows` are those of `GatherPlan.own_scan`.

    It reads nothing if that would take locks.
    """
    reads = execution.reads
    if reads.access.takes_locks and reads.snapshot_searches is None:
        return []
    by_number: dict[int, tuple[TableDef, PackedRows]] = {}  # by the numbers of `KeySource.column`
    if execution.plan.own_scan is not None and own_rows is not None:
        by_number[0] = execution.plan.tables[execution.plan.own_scan.table].table, own_rows.packed
    waiting = {number: lookup for number, lookup in enumerate(lookups, 1) if lookup.is_confirmed}
    size = 0
    while ready := [number for number, lookup in waiting.items() if _has_sources(lookup, by_number)]:
        plans: dict[int, ReadPlan] = {}
        for number in ready:
            lookup = waiting.pop(number)
            entries = [execution.gateway.catalog.table_of(id) for id in (lookup.table_id, lookup.index_id) if id]
            if None not in entries:
                table, *indexes = [without_ddl(entry) for entry in entries if entry is not None]
                plans[number] = await reads.compute(_locate(execution, IndexedTable(table, indexes), lookup, by_number))
        try:
            all_fetched = await reads.fetch(list(plans.values()))
        except SnapshotTooOld, TooLarge:  # the code may never look at these rows
            return []
        for number, fetched in zip(plans, all_fetched, strict=True):
            by_number[number] = plans[number].table, fetched.packed
            size += fetched.size
        if size > MAX_BYTES:
            return []
    return [(table, packed) for number, (table, packed) in by_number.items() if number and packed]


def _has_sources(lookup: ExpectedLookup, by_number: dict[int, tuple[TableDef, PackedRows]]) -> bool:
    return all(source.column is None or source.column[0] in by_number for source in lookup.sources)


def _locate(
    execution: Execution,
    stored: IndexedTable,
    lookup: ExpectedLookup,
    by_number: dict[int, tuple[TableDef, PackedRows]],
) -> PlanRead:
    values = execution.gathered.values
    equal = [_with_value(equal, source, values) for equal, source in zip(lookup.equal, lookup.sources, strict=True)]
    scan = Scan(0, equal=equal)
    sources = {source.column[0]: by_number[source.column[0]] for source in lookup.sources if source.column is not None}
    context = context_of(execution.context, scan, execution.reads.searches is not None)
    return PlanRead(context, stored, scan, values, execution.plan.parameters, sources)


def _with_value(equal: EqualityFilter, source: KeySource, values: list[Value]) -> EqualityFilter:
    if source.column is not None:
        return replace(equal, source=source.column)
    return replace(equal, constants=[source.constant if source.parameter is None else values[source.parameter]])
