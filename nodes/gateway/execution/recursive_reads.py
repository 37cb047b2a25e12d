"""Reads the scan of a recursive query level by level (nodes/sql/gather/recursion.py).

Each read locks all that it searches, also the last one, which shows that there is no further level.
"""

from __future__ import annotations

from msgspec.structs import replace

from nodes.gateway.execution.shard_reads import Fetched, ShardReads
from nodes.sql.gather import costs
from nodes.sql.gather.reads import ReadPlan
from nodes.sql.gather.steps import NewRows, PlanRead
from nodes.sql.plans.gathered import EqualityFilter

MIN_TABLE_ROWS = 300  # one scan of a smaller table is faster than a read for each level
MAX_LEVELS = 50


async def reachable_rows(reads: ShardReads, number: int, read: PlanRead) -> Fetched | None:
    """Returns the rows that the recursion reaches in the scan `number`, or None if the caller should `read` it all."""
    recursion = read.scan.recursion
    assert recursion is not None, "the scan is in a recursive query"
    table = read.stored.table
    read.statistics = reads.estimator.of(table)
    if recursion.first[0] not in read.sources or read.statistics.rows < MIN_TABLE_ROWS:
        return None
    column = table.columns[recursion.column]
    reached = Fetched([])
    source = recursion.first
    sources = read.sources
    for _ in range(MAX_LEVELS):
        equal = [*read.scan.equal, EqualityFilter(column.sql, column.type, recursion.column, source=source)]
        plan: ReadPlan = await reads.compute(replace(read, scan=replace(read.scan, equal=equal), sources=sources))
        if plan.access_path == "scan" or sum([batch.row_count for batch in reached.batches]) > costs.MAX_ENTRIES:
            return None
        (level,) = await reads.fetch([plan])
        if not await reads.compute(NewRows(table, reached.packed, level.packed)):
            return reached
        reached.batches.extend(level.batches)
        source = number, recursion.following
        sources = {**read.sources, number: (table, level.packed)}
    return None
