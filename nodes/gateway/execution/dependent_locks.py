"""Takes the locks of the conflicts and the children that a large statement has found in a snapshot.

A run's *dependent reads* look for these rows under locks (nodes/sql/gather/changes.py). If they are too many, the
statement gets the whole table from its snapshot instead, in temporary files. It then only has to make sure that these
reads would have found no other rows:

| a read of | is replaced by |
|---|---|
| conflicts | its locks alone. A shard reports if anything under them has changed since the snapshot |
| children | the locks of their parents, which hold off new children. Their table must not have changed before that |

Otherwise READ COMMITTED runs the statement again. It then has all these locks from before its snapshot.
"""

from __future__ import annotations

from msgspec.structs import replace

from nodes.core.txn.messages import concurrent_update
from nodes.gateway.execution.access import NO_OP, SnapshotAccess
from nodes.gateway.execution.row_marks import meets_change
from nodes.gateway.execution.row_set import GatheredRows
from nodes.gateway.execution.shard_reads import ShardReads
from nodes.postgres.execution.messages import GatherResult
from nodes.sql.gather.reads import ReadPlan


async def lock_dependent(reads: ShardReads, outcome: GatherResult, rows: GatheredRows, has_all_rows: bool) -> None:
    """Stands in for the dependent reads of those tables that `rows` has whole, if they are from a snapshot.

    Only a run that `has_all_rows` gets the locks of `ReadPlan.finds_violations`. Raises `concurrent_update` if these
    reads might have found other rows.
    """
    searches = reads.snapshot_searches
    if searches is None or not rows.whole:
        return
    ts = searches.locking.snapshot_ts
    child_tables: set[int] = set()
    is_outdated = False
    for name in ["", *outcome.change_files]:
        part = await reads.read_file(name, GatherResult) if name else outcome
        for read in part.dependent_reads:
            if rows.position_of(read.table.id) not in rows.whole or (read.finds_violations and not has_all_rows):
                continue
            if read.parents is not None:
                child_tables.add(read.table.id)
            is_outdated |= await meets_change(_lock(reads, read.parents or read, ts))
    if is_outdated:
        raise concurrent_update()
    # The snapshot of REPEATABLE READ is also older than the locks of an earlier run.
    if child_tables and (searches.has_gained_locks or searches.locking.repeatable_ts):
        await searches.refresh(SnapshotAccess(reads.statements.reads, reads.user), reads.deadline, child_tables)


async def _lock(reads: ShardReads, read: ReadPlan, ts: int) -> None:
    """Takes the locks of a read without running it, and has their rows compared with the snapshot `ts`."""
    step = {
        shard: [replace(NO_OP, tables=part.tables, locks=part.locks, unchanged_since=ts) for part in fragments]
        for shard, fragments in read.parts.items()
    }
    await reads.run(step)
