"""Locks on the shards the rows that PostgreSQL has locked, if they were read without locks.

Below SERIALIZABLE, a statement's scans read a snapshot (isolation.py). Its writes lock their rows, and `RowMarks` locks
those of FOR UPDATE, which PostgreSQL calls a *row mark*. Conflicts, cascades and constraints read under locks at every
level. Those of conflicts are short, so a row that ON CONFLICT DO UPDATE locks without changing it needs a mark too.

At every level, the scans of SKIP LOCKED read the free rows without locking them, and PostgreSQL chooses among them.
`lock_chosen` then locks these, before any write.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from enum import Enum, auto
from itertools import chain
from typing import NamedTuple

import msgspec

from nodes.core.txn.messages import concurrent_update, is_concurrent_update
from nodes.gateway.execution.access import NO_OP
from nodes.gateway.execution.shard_reads import Fetched, ShardReads
from nodes.gateway.failures.restarts import Reason, Restart
from nodes.postgres.execution.messages import GatherResult
from nodes.sql.gather.indexes import key_columns
from nodes.sql.gather.read_context import FragmentsByShard, ReadContext
from nodes.sql.gather.reads import ReadPlan
from nodes.sql.gather.rows import PackedRows
from nodes.sql.gather.steps import NewRows, RereadRows
from nodes.sql.interruptions import stopped_statement
from nodes.sql.locks import Lock, LockMode, RowLocks, WaitPolicy
from nodes.sql.plans.gathered import GatherPlan, Scan
from nodes.sql.schema import TableDef
from txstore.errors import Conflict

Fetch = Callable[[list[ReadPlan]], Awaitable[Sequence[Fetched | None]]]


class _Hold(Enum):
    """Says why a statement locks some rows, and so for how long."""

    LASTING = auto()
    RELEASED = auto()  # a failed EXCEPTION block has locked them: it waits for their holders, but keeps no lock
    SEARCHED = auto()  # they may be conflicts: it waits only for their writers, and keeps no lock


class _Rows(NamedTuple):
    """Holds `packed` rows of the `table` at this position that need a lock."""

    table: int
    packed: PackedRows
    hold: _Hold


class RowMarks:
    """The row marks of a statement that searches a snapshot. `by_table` has the scans whose rows need locks."""

    def __init__(self, reads: ShardReads) -> None:
        self.by_table: dict[int, list[Scan]] = {}
        self._reads = reads
        self._searched: set[int] = set()  # the tables that it has searched, and not just read for SKIP LOCKED
        self._already_locked: set[int] = set()  # the tables that only `note_short` has marked
        self._held_tables: set[Lock] = set()  # see `hold_table`
        self._locked: list[_Rows] = []  # what `lock` has locked last

    def note(self, plan: GatherPlan) -> None:
        """Notes which of the plan's scans need locks on their rows afterwards, and which tables will be written.

        The scans of a write with code need these locks too. Code may rely on a row that it does not write in the end,
        because a trigger or a handler prevents that.
        """
        for scan in plan.scans if self._reads.searches is not None else ():
            if scan.wait == WaitPolicy.SKIP_LOCKED:
                continue
            self._searched.add(scan.table)
            if scan.table in plan.written and scan.wait == WaitPolicy.WAIT:
                self._reads.will_write(plan.tables[scan.table].table)
            if scan.has_row_mark or (scan.writes and plan.runs_code):
                self.by_table.setdefault(scan.table, []).append(scan)
                self._already_locked.discard(scan.table)
                self._locked = []  # its mode may be stronger
        # Code marks a table only once it has met a conflict there.
        if plan.resolves_conflicts and not plan.skips_conflicts and not plan.runs_code:
            for table in plan.written:
                self.note_short(conflict_scan(table))

    def note_short(self, scan: Scan) -> bool:
        """Notes a scan whose rows have short locks, which must last if PostgreSQL still holds them in the end. Returns
        whether its table was not marked before.
        """
        writer = self._reads.access.writer
        if writer is None or not writer.session.is_nonserializable:
            return False
        is_new = scan.table not in self.by_table
        if is_new:
            self._already_locked.add(scan.table)
        marks = self.by_table.setdefault(scan.table, [])
        if scan not in marks:
            marks.append(scan)
            self._locked = []
        return is_new

    async def hold_table(self, plan: GatherPlan, scan: Scan, is_short: bool = True) -> None:
        """Locks the whole table of a scan that has taken no locks, by default until the statement ends. Raises
        `concurrent_update` if the table has changed since the snapshot.
        """
        writer = self._reads.access.writer
        table = plan.tables[scan.table].table
        lock = Lock(table.id, b"", LockMode.SIX if scan.writes else LockMode.S, is_short)
        if writer is not None and self._reads.searches is not None and lock not in self._held_tables:
            await lock_table(self._reads, table, lock, scan.wait == WaitPolicy.NOWAIT, writer.snapshot_ts)
            self._held_tables.add(lock)

    async def hold_for_skipping(self, plan: GatherPlan, scan: Scan) -> bool:
        """Prepares SKIP LOCKED for a run that gets the whole table, which cannot tell the free rows from the others. So
        it waits until all are free, and marks those that it chooses. Returns whether the table was not marked before.
        """
        await self.hold_table(plan, scan)
        return self._reads.searches is not None and self.note_short(scan)

    async def hold_rows(self, plan: GatherPlan, context: ReadContext, scan: Scan, packed: PackedRows) -> None:
        """Locks the rows that a scan has found without locks until the statement ends, as that scan asks."""
        await self._lock_rows(plan, context, [_Rows(scan.table, packed, _Hold.RELEASED)], {}, [], [scan])

    def require_range_locks(self) -> None:
        """Gives up a search in a snapshot, so that the statement runs again and locks all that it searches.

        Call it if a run cannot tell which rows need locks.
        """
        if self._reads.searches is not None:
            raise Restart(Reason.SEARCH_ABANDONED)

    def start_over(self) -> None:
        """Forgets what it has locked, because those steps may have been undone."""
        self._locked = []

    async def lock(
        self, plan: GatherPlan, context: ReadContext, outcome: GatherResult, rows: list[dict[bytes, None]]
    ) -> None:
        """Locks those of the `rows` that PostgreSQL has locked. Raises `concurrent_update` if one has changed since the
        snapshot.

        After an error, or with ON CONFLICT DO NOTHING, it also locks all searched rows of the written tables. The
        error or the conflict may be due to a row that another transaction is just deleting, and PostgreSQL does not
        say which row that is.
        """
        reads = self._reads
        if (reads.searches is None and not self.by_table) or stopped_statement(outcome.error) is not None:
            return
        wanted = self._touched_in(outcome)
        wanted += [_Rows(at, list(rows[at]), _Hold.LASTING) for at in self.by_table if at not in outcome.touched]
        if outcome.error is not None or plan.may_do_nothing:
            hold = _Hold.SEARCHED if outcome.error is None else _Hold.LASTING
            wanted += [_Rows(at, list(rows[at]), hold) for at in plan.written if at in self._searched]
        if wanted != self._locked or self._already_locked:
            self._locked = wanted
            await self._lock_rows(plan, context, wanted, {}, outcome.steps)
        is_outdated = False
        for name in outcome.touched_files:
            part = await reads.read_file(name, GatherResult)
            locking = self._lock_rows(plan, context, self._touched_in(part), plan.projections, [])
            is_outdated |= await meets_change(locking)
        if is_outdated:
            raise concurrent_update()

    def _touched_in(self, outcome: GatherResult) -> list[_Rows]:
        by_hold = (_Hold.RELEASED, outcome.released), (_Hold.LASTING, outcome.touched)
        return [_Rows(at, [packed[at]], hold) for hold, packed in by_hold for at in self.by_table if at in packed]

    async def _lock_rows(
        self,
        plan: GatherPlan,
        context: ReadContext,
        wanted: list[_Rows],
        projections: dict[int, tuple[int, ...]],
        steps: list[msgspec.Raw],
        marks: Sequence[Scan] = (),
    ) -> None:
        """Locks the `wanted` rows, and reads only the columns of their table's projection, if it has one.

        It leaves out those that have short locks, and that the `steps` will write. Any `marks` replace those of the
        rows' table.
        """
        reads = self._reads
        read_plans = []
        for position, packed, hold in wanted:
            table = plan.tables[position].table
            locking = _locking_context(context, marks or self.by_table.get(position) or [Scan(position)])
            locking = msgspec.structs.replace(locking, is_short=hold is not _Hold.LASTING)
            reread = RereadRows(locking, table, packed, projections.get(position, ()))
            reread.steps = steps if position in self._already_locked and hold is _Hold.LASTING else []
            parts: FragmentsByShard = await reads.compute(reread)
            if hold is _Hold.RELEASED:
                for fragment in chain.from_iterable(parts.values()):
                    fragment.rows = RowLocks(locking.mode, locking.wait, 0)  # a shard spares such a read no wait
            read_plans.append(ReadPlan(locking, table, parts, "by key"))
        for (position, packed, _), read_plan, locked in zip(
            wanted, read_plans, await reads.fetch(read_plans), strict=True
        ):
            # FOR KEY SHARE allows a row to have changed, but not to be gone or to have other keys. The parameters are
            # the keys' values, so they tell how many rows were asked for.
            if read_plan.context.row_mode == LockMode.KS:
                key_values = sum([len(fragment.params) for part in read_plan.parts.values() for fragment in part])
                if sum([batch.row_count for batch in locked.batches]) < key_values // len(read_plan.table.primary_key):
                    raise concurrent_update()
                if unique := _used_key_columns(plan, position):
                    table = read_plan.table
                    compared = NewRows(table, packed, locked.packed, [*table.primary_key, *unique])
                    if await reads.compute(compared):
                        raise concurrent_update()


def _locking_context(context: ReadContext, marks: Sequence[Scan]) -> ReadContext:
    """Returns the context that locks a table's rows in the strongest way among its marks."""
    # From the weakest, the modes are FOR KEY SHARE (KS), FOR SHARE (S), FOR NO KEY UPDATE (NX) and FOR UPDATE (X).
    # A `row_mode` weakens the S of a read to KS, or the X of a write to NX.
    strongest = max(marks, key=lambda scan: (scan.writes, not scan.row_mode))
    wait = WaitPolicy.NOWAIT if any(scan.wait == WaitPolicy.NOWAIT for scan in marks) else WaitPolicy.WAIT
    if all(scan.is_key_share for scan in marks):
        return msgspec.structs.replace(context, wait=wait, row_mode=LockMode.KS)
    return msgspec.structs.replace(context, writes=strongest.writes, wait=wait, row_mode=strongest.row_mode)


async def lock_table(reads: ShardReads, table: TableDef, lock: Lock, is_nowait: bool, unchanged_since: int = 0) -> None:
    """Takes a lock on the whole table. Raises `concurrent_update` unless that is `unchanged_since` this snapshot.

    It locks the first shard before the others. Otherwise two requests could each get some of the shards, and deadlock.
    """
    fragment = msgspec.structs.replace(NO_OP, tables=[(table.id, table.version)], locks=[lock])
    fragment.unchanged_since = unchanged_since
    fragment.rows = RowLocks(lock.mode, WaitPolicy.NOWAIT, 0) if is_nowait else None
    shards = reads.statements.shards.names
    is_outdated = False
    for names in filter(None, [shards[:1], shards[1:]]):
        is_outdated |= await meets_change(reads.access.run({name: [fragment] for name in names}, reads.deadline))
    if is_outdated:
        raise concurrent_update()


def conflict_scan(table: int) -> Scan:
    """Returns the scan that stands for the rows which ON CONFLICT DO UPDATE locks in the table at this position."""
    return Scan(table, writes=True, row_mode=LockMode.NX)


async def meets_change(locking: Awaitable[object]) -> bool:
    """Awaits a step that only locks, and returns whether a row has changed since the snapshot.

    Its locks stay even then. So a large statement takes all of them before it starts over, and then none of its rows
    can change again.
    """
    try:
        await locking
    except Conflict as error:
        if not is_concurrent_update(error.info):
            raise
        return True
    return False


def _used_key_columns(plan: GatherPlan, table: int) -> list[int]:
    """Returns the positions of the columns of a table's unique indexes that the statement reads."""
    columns = [column for index in plan.tables[table].indexes for column in key_columns(index)]
    used = plan.projections.get(table)
    return [column for column in columns if not used or column in used]


class Locked(NamedTuple):
    """Holds the `counts` of rows that each read of `lock_chosen` has locked, and whether any of them `has_changed`."""

    counts: list[int]
    has_changed: bool


async def lock_chosen(reads: ShardReads, chosen: list[ReadPlan], offered: list[PackedRows], fetch: Fetch) -> Locked:
    """Locks the rows that SKIP LOCKED has chosen, except those that others have taken meanwhile.

    For each of the `chosen` reads, `offered` has the rows from which PostgreSQL chose. A locked row has changed if it
    is not among these. `fetch` carries out the reads, and returns None for one whose rows it cannot show.
    """
    counts = list[int]()
    has_changed = False
    for plan, unlocked, locked in zip(chosen, offered, await fetch(chosen), strict=True):
        counts.append(0 if locked is None else sum([batch.row_count for batch in locked.batches]))
        if locked is None:
            has_changed = True
        elif not has_changed and not set(unlocked).issuperset(locked.packed):  # the same rows may be packed differently
            has_changed = await reads.compute(NewRows(plan.table, unlocked, locked.packed))
    return Locked(counts, has_changed)
