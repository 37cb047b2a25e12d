"""Defines the `ReadContext`, which says for whom and under which locks a gathered statement reads its rows."""

from __future__ import annotations

import msgspec

from nodes.sql.fragments import Fragment
from nodes.sql.locks import LockMode, WaitPolicy
from nodes.sql.plans.gathered import Scan
from nodes.sql.shard_map import ShardMap

FragmentsByShard = dict[str, list[Fragment]]  # by the name of the shard, such as "s1"


class ReadContext(msgspec.Struct, array_like=True, frozen=True):
    """Says for which statement rows are read, from which user shards, and how they are locked."""

    statement: int
    shards: ShardMap
    writes: bool = False
    wait: WaitPolicy = WaitPolicy.WAIT
    defers_locks: bool = False  # see `RowLocks`
    max_rows: int = 0  # a fragment without a limit stops after one more row than this, unless it is 0
    row_mode: LockMode = LockMode.NONE  # KS or NX, if a row needs less than S or X
    at_snapshot: bool = False  # a statement that locks other rows reads these without locks
    is_short: bool = False  # the statement relies on these rows only until it ends (`Lock.is_short`)
    is_optional: bool = False  # it only needs to know that they exist (`Lock.is_optional`)
    may_lock_unchanged: bool = False  # ON CONFLICT DO UPDATE may lock these rows, and yet leave them as they are
    compares_after_writes: bool = False  # checks replace the reads that have `ReadPlan.finds_violations`

    @property
    def mode(self) -> LockMode:
        """Returns the mode of a lock on a full key."""
        return self.row_mode or (LockMode.X if self.writes else LockMode.S)


def context_of(base: ReadContext, scan: Scan, in_snapshot: bool) -> ReadContext:
    """Returns `base` with the locks that a scan needs. A statement that searches `in_snapshot` takes them later."""
    skips_locked = scan.wait == WaitPolicy.SKIP_LOCKED
    if in_snapshot and not skips_locked:
        return msgspec.structs.replace(base, at_snapshot=True)
    return ReadContext(base.statement, base.shards, scan.writes, scan.wait, skips_locked, base.max_rows, scan.row_mode)
