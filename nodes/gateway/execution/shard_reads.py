"""Carries out the read plans, writes and checks of one gathered statement or schema change.

A *read plan* (nodes/sql/gather/reads.py) says which fragments find some rows of one table, directly or through an
index. `ShardReads` sends these through an access (access.py), and returns the rows as `Fetched`. They stay *packed*:
the rows of one fragment are one value of bytes. `TableScan` and `TablePages` read a large table page by page.

The catalog of this node may be outdated. So the first round also carries a *plan check*, a fragment that a shard
refuses unless the statement's catalog entries still have the versions that it was planned with.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from itertools import islice
from typing import Any, NamedTuple, TypeVar

import msgspec

from nodes.core.limits import MAX_BYTES, may_run_inline, overflow
from nodes.gateway.execution.access import (
    NO_OP,
    CheckingAccess,
    LatestAccess,
    LockingAccess,
    ShardAccess,
    SnapshotAccess,
    TxnSnapshotAccess,
)
from nodes.gateway.execution.read_log import ReadLog
from nodes.gateway.execution.statements import StatementProcessor, decoded, try_inline
from nodes.gateway.failures.errors import table_changed
from nodes.postgres.client.temp_files import ReadTempFile
from nodes.postgres.execution.exclusion import CheckExclusion
from nodes.sql.fragments import Fragment, ShardRows
from nodes.sql.gather import read_fragments, rows
from nodes.sql.gather.constraints import CheckReason, ConstraintCheck
from nodes.sql.gather.costs import Estimator
from nodes.sql.gather.read_context import FragmentsByShard
from nodes.sql.gather.reads import ReadPlan
from nodes.sql.gather.rows import PackedRows
from nodes.sql.gather.steps import IndexLookup, PlanRead, RereadRows, TakeTopN
from nodes.sql.locks import Lock, LockMode, WaitPolicy
from nodes.sql.moving import RowSearch
from nodes.sql.plans.gathered import IndexedTable
from nodes.sql.run_state import RunState
from nodes.sql.schema import CATALOG_TABLE, ForeignKeyDef, TableDef
from nodes.sql.shard_map import ShardMap
from nodes.sql.undo import CountQuery
from txstore.errors import SnapshotTooOld, TooLarge
from txstore.protocol.namespaces import is_overload_marker

CHECKED_BYTES = 32 << 10  # one round checks constraints for about this many bytes of keys
ONE_ROUND_BYTES = 1 << 10  # the event loop can compare this many bytes of keys with the rows that were found
SHRINK_FACTOR = 8  # the factor by which a page gets fewer rows, when it had too many bytes
FIRST_SCAN_ROWS = 2_000  # on each shard, in the first page of a `TableScan`
SCAN_BYTES = 4 << 20  # the size at which its later pages aim
MAX_KEPT_BYTES = 256 << 10  # of a statement's `EarlierReads`
OUT_OF_MEMORY = "53200"  # an SQLSTATE

T = TypeVar("T")
_decode_parts = msgspec.msgpack.Decoder(FragmentsByShard).decode


class RowBatch(NamedTuple):
    """Holds what one fragment has read: the `row_count`, and the rows themselves, `packed`.

    If it reads a page, `last` is a packed row with the key of its last one, after which the next page begins.
    """

    shard: str
    row_count: int
    packed: bytes
    last: bytes | None


class Fetched(NamedTuple):
    """Holds the rows of a read plan.

    It `is_truncated` if a limit may have left some out. If the gateway has cut the shards' rows down to the first ones
    overall, `untruncated` has all that they sent. If it `is_skipping` the rows before an OFFSET, it has left out
    `skipped` of them.
    """

    batches: list[RowBatch]
    is_truncated: bool = False
    untruncated: Sequence[bytes] = ()
    is_skipping: bool = False
    skipped: int = 0

    @property
    def packed(self) -> PackedRows:
        return [batch.packed for batch in self.batches if batch.row_count]

    @property
    def size(self) -> int:
        """Returns the bytes of all rows."""
        return sum([len(batch.packed) for batch in self.batches])

    def resume_keys(self, table: TableDef, limit: int) -> dict[str, list[Any]]:
        """Maps each shard that has filled its `limit`, and so may have more rows, to the key of its last row."""
        lasts = [
            (batch.shard, batch.last) for batch in self.batches if batch.last is not None and batch.row_count >= limit
        ]
        return {shard: list(rows.key_of(table, rows.unpack(table, [last])[0])) for shard, last in lasts}


class EarlierReads:
    """Keeps the answers to a statement's small reads, because each run in PostgreSQL asks again for what it depends on.

    An answer holds until the statement writes or starts over: its rows are either of a snapshot, or locked.
    """

    def __init__(self) -> None:
        self._answers: dict[bytes, Fetched] = {}
        self._size = 0

    def get(self, plan: ReadPlan) -> Fetched | None:
        return self._answers.get(_identity(plan)) if self._answers and _is_repeatable(plan) else None

    def put(self, plan: ReadPlan, fetched: Fetched) -> None:
        if _is_repeatable(plan) and self._size + fetched.size < MAX_KEPT_BYTES:
            identity = _identity(plan)
            self._answers[identity] = fetched
            self._size += len(identity) + fetched.size

    def clear(self) -> None:
        self._answers = {}
        self._size = 0


def _is_repeatable(plan: ReadPlan) -> bool:
    """Returns whether a read finds the same rows again. FOR KEY SHARE lets others change its rows."""
    context = plan.context
    return plan.window is None and context.wait == WaitPolicy.WAIT and context.row_mode != LockMode.KS


def _identity(plan: ReadPlan) -> bytes:
    return msgspec.msgpack.encode((plan.context.at_snapshot, plan.limit, plan.parts))


class TablePages:
    """Tracks a walk through a table in pages of `rows` rows on each shard.

    After a page with too many bytes they have fewer, down to one row of one shard, which always fits. Then they grow
    back. `is_first_try` is True until a page was read or has failed.
    """

    def __init__(self, table: TableDef, shards: Iterable[int], max_rows: int) -> None:
        self.rows = self._max_rows = max_rows
        self.is_first_try = True
        self._table = table
        # This maps each unfinished shard to the last key that was read there, or to [] at its start.
        self._remaining: dict[str, list[Any]] = {f"s{shard}": [] for shard in shards}

    @property
    def after(self) -> dict[str, list[Any]]:
        """Maps the shards of the next page to the keys after which it begins. It is empty at the end."""
        return self._remaining if self.rows > 1 or self.is_first_try else dict(islice(self._remaining.items(), 1))

    def remaining_after(self, page: Fetched) -> dict[str, list[Any]]:
        """Returns the shards that are still unfinished after this page, each with its last key."""
        current = self.after
        not_asked = {shard: key for shard, key in self._remaining.items() if shard not in current}
        return not_asked | page.resume_keys(self._table, self.rows)

    def advance(self, page: Fetched) -> None:
        """Moves past a page that was read, and lets the next one grow."""
        self._remaining = self.remaining_after(page)
        self.rows = min(2 * self.rows, self._max_rows)
        self.is_first_try = False

    def follow_splits(self, shards: ShardMap) -> None:
        """Lets the children of each shard that has split continue after its last key."""
        remaining = self._remaining.items()
        self._remaining = {f"s{child}": key for name, key in remaining for child in shards.live_within(int(name[1:]))}

    def shrink(self, error: TooLarge) -> None:
        """Makes the next try smaller after this error. Raises the error if a smaller page cannot help."""
        if (self.rows == 1 and not self.is_first_try) or error.info.sqlstate not in (TooLarge.sqlstate, OUT_OF_MEMORY):
            raise error
        self.rows = max(1, self.rows // SHRINK_FACTOR)
        self.is_first_try = False


class ShardReads:
    """Runs the rounds of one statement, and has a shard check the (id, version) pairs that it relies on.

    `log` records the reads for EXPLAIN, and is None for all other statements. `touched` has one fragment for each
    table id and shard, for the statistics; it is a write if there was one. `scanned` has the rows by table id that it
    has read without a key, and `searched` the ids that it has read by key.
    """

    def __init__(self, statements: StatementProcessor, access: ShardAccess, user: int, deadline: int) -> None:
        self.statements = statements
        self.access = access
        self.user = user
        self.deadline = deadline
        self.estimator = Estimator(statements.table_statistics, user, access.takes_locks)
        self.log: ReadLog | None = None
        self.searches: ShardAccess | None = None  # serves the plans that are `at_snapshot`
        self.earlier: EarlierReads | None = None  # only for a statement of a transaction
        self.row_count = 0  # how many rows the shards have scanned or returned
        self.lookup_count = 0  # how many rows it has looked up by the entries of an index
        self.rows_by_table: dict[int, int] = {}  # is shared with `RunState.rows_by_table`
        self.matches_by_table: dict[int, int] = {}  # likewise
        self.absent: tuple[str, ...] = ()  # names that no entry may have; they are part of the plan check
        self.grants: list[tuple[str, int, int]] = []  # the entries that give the role its privileges, until confirmed
        self._written: set[int] = set()  # see `will_write`
        self.source = "the gathered rows"  # for EXPLAIN
        self.touched: dict[tuple[int, str], Fragment] = {}
        self.scanned: dict[int, int] = {}
        self.searched: dict[int, None] = {}
        self._rounds = access  # runs all other rounds; checks replace it for a while
        self._entries: tuple[tuple[int, int], ...] = ()  # all (id, version) pairs that it relies on
        self._unvalidated: tuple[tuple[int, int], ...] = ()  # those that no shard has checked yet

    @property
    def snapshot_searches(self) -> TxnSnapshotAccess | None:
        """Returns `searches` if they take no locks."""
        return self.searches if isinstance(self.searches, TxnSnapshotAccess) else None

    async def compute(self, work: Any) -> Any:
        """Runs work for this statement, on the event loop or in a worker (see `StatementProcessor.compute`)."""
        return await self.statements.compute(work, self.user, self.deadline)

    async def read_file(self, name: str, kind: type[T]) -> T:
        """Returns the message that a worker has left in a temporary file."""
        return msgspec.msgpack.decode(await self.compute(ReadTempFile(name)), type=kind)

    def rely_on(self, entries: Sequence[tuple[int, int]]) -> None:
        """Has the next round check these (id, version) pairs too."""
        new = tuple([entry for entry in entries if entry not in self._entries])
        self._entries += new
        self._unvalidated += new

    def rely_on_plan(self, state: RunState) -> None:
        """Has the next round check all that the statement was planned with."""
        bound = state.bound
        self.absent = bound.absent
        if bound.labels.wanted_indexes:
            self.rows_by_table = {wanted.table_id: 0 for wanted in bound.labels.wanted_indexes}
            state.rows_by_table = self.rows_by_table
            state.matches_by_table = self.matches_by_table
        if (gathered := bound.gathered) is not None:
            self.estimator.context = gathered.plan.context if bound.is_explained else None
            self.grants = gathered.grants
            self.rely_on([(id, version) for _, id, version in gathered.entries if id != CATALOG_TABLE])

    def count_matches(self, table_id: int, row_count: int) -> None:
        """Notes that a search has found so many rows of a table. Only the advice on indexes needs that."""
        self.matches_by_table[table_id] = self.matches_by_table.get(table_id, 0) + row_count

    def accesses(self) -> list[tuple[int, Fragment]]:
        """Returns `touched` with the numbers of the shards."""
        return [(int(shard[1:]), fragment) for (_, shard), fragment in self.touched.items()]

    def record(self, is_further_part: bool = False) -> None:
        """Passes what the statement has used to the statistics."""
        statistics = self.statements.statistics
        statistics.record_access(self.accesses())
        statistics.tables.record_reads(self.scanned, self.searched, is_further_part)

    def will_write(self, table: TableDef) -> None:
        """Notes that the statement will write the table, although it first searches a snapshot, which takes no locks.

        The next plan check then takes the table's intention lock (IX), and so waits for every LOCK TABLE that excludes
        writers.
        """
        if table.id not in self._written:
            self._written.add(table.id)
            self._unvalidated += ((table.id, table.version),)

    def start_over(self) -> None:
        """Forgets the earlier rounds, which may have failed, been undone, or used another snapshot."""
        self._unvalidated = self._entries
        if self.earlier is not None:
            self.earlier.clear()
        if self.log is not None:
            self.log.abandon()

    async def validate_plan(self) -> None:
        """Makes sure that a shard has checked the plan, with a round of its own if necessary. Raises StalePlan.

        A plan without entries needs that only if an overload could take over one of its calls.
        """
        if self._unvalidated or (not self._entries and any(map(is_overload_marker, self.absent))):
            await self._with_plan_check({}, self.statements.any_shard())

    async def choose_snapshot(self) -> None:
        """Gives a statement that searches a snapshot its timestamp now, if no read has done that yet."""
        if self.snapshot_searches is not None and (writer := self.access.writer) is not None and not writer.snapshot_ts:
            await self.run({self.statements.any_shard(): [NO_OP]}, at_snapshot=True)

    async def run(self, parts: FragmentsByShard, at_snapshot: bool = False) -> dict[str, list[ShardRows]]:
        """Runs one round, and returns the rows of each shard's fragments. It adds the plan check if that is due.

        With `at_snapshot`, the round reads the statement's snapshot instead of locking.
        """
        for shard, fragments in parts.items():
            for fragment in fragments:
                if fragment.tables and (fragment.writes or (fragment.tables[0][0], shard) not in self.touched):
                    self.touched[fragment.tables[0][0], shard] = fragment
                if fragment.writes and self.earlier is not None:
                    self.earlier.clear()
                if fragment.is_scan:
                    self.scanned.setdefault(fragment.tables[0][0], 0)
                elif fragment.sql and fragment.tables and not fragment.writes:
                    self.searched[fragment.tables[0][0]] = None
        if self._unvalidated:
            shard = next((shard for shard in parts if shard != "s0"), "") or self.statements.any_shard()
            if not at_snapshot:
                return await self._with_plan_check(parts, shard)
            # The snapshot must have all that a holder of LOCK TABLE has written, so the tables are locked first.
            await self._with_plan_check({}, shard)
        access = self.searches if at_snapshot else self._rounds
        assert access is not None, "the statement searches in a snapshot"
        return await self._round(access, parts)

    async def _with_plan_check(self, parts: FragmentsByShard, shard: str) -> dict[str, list[ShardRows]]:
        """Runs a round with the plan check as the first fragment of `shard`. The check's empty answer is left out."""
        check = plan_check(self._unvalidated, self.absent)
        check.locks += [Lock(table, b"", LockMode.IX) for table in sorted(self._written)]
        entries = self._unvalidated
        self._unvalidated = ()
        try:
            answers = await self._round(self._rounds, {**parts, shard: [check, *parts.get(shard, [])]})
        except SnapshotTooOld, TooLarge:
            # The statement may go on in another way, and this error may have hidden another shard's refusal.
            self._unvalidated = entries
            raise
        return {**answers, shard: answers[shard][1:]}

    async def _round(self, access: ShardAccess, parts: FragmentsByShard) -> dict[str, list[ShardRows]]:
        answers = await access.run(with_grants(parts, self.grants), self.deadline)
        if any(parts.values()):
            self.grants = []
        by_shard = {shard: decoded(encoded) for shard, encoded in answers.items()}
        for shard, fragments in parts.items() if self.rows_by_table or self.scanned else ():
            for fragment, answer in zip(fragments, by_shard[shard], strict=False):
                if fragment.is_scan:
                    self.scanned[fragment.tables[0][0]] += answer.scanned
                if fragment.tables and fragment.tables[0][0] in self.rows_by_table:
                    self.rows_by_table[fragment.tables[0][0]] += answer.scanned
        return by_shard

    async def write(self, steps: list[msgspec.Raw], checks: Sequence[ConstraintCheck] = ()) -> list[ConstraintCheck]:
        """Runs the encoded steps of an evaluation, one after the other. The last one is as in `write_and_check`."""
        for step in steps[:-1]:
            await self.run(_decode_parts(step))
        return await self.write_and_check(_decode_parts(steps[-1]), checks) if steps else list(checks)

    async def write_and_check(self, step: FragmentsByShard, checks: Sequence[ConstraintCheck]) -> list[ConstraintCheck]:
        """Runs a step of writes, and returns those of their `checks` that the caller must still run or defer.

        The parents of a few new children are read in the same round, after the writes of each shard. If they all exist,
        they are locked, and these checks are done. It waits for none of them, because a duplicate must fail at once.
        """
        writer = self.access.writer if self.log is None else None
        early = [] if writer is None else [check for check in checks if _may_travel(check, writer)]
        lookups = await self._single_reads(list(map(_skipping_locked, early)))
        if writer is None or not lookups:
            await self.run(step)
            return list(checks)
        parents = read_fragments.together([plan.parts for _, plan in lookups])
        self._rounds = CheckingAccess(writer, parents)
        try:
            answers = await self.run(read_fragments.together([step, parents]))
        finally:
            self._rounds = self.access
        of_parents = {shard: iter(answers[shard][len(step.get(shard, ())) :]) for shard in parents}
        for check, plan in lookups:
            batches = _batches(_answers_to(plan, of_parents))
            self.row_count += sum([batch.row_count for batch in batches])
            if not _is_proved(check, Fetched(batches)):
                return list(checks)
        return [check for check in checks if not any(check is done for done in early)]

    async def fetch(self, plans: Sequence[ReadPlan], may_scan: bool = True) -> list[Fetched]:
        """Returns the rows of each read plan. One with an index takes a second round, for the rows that its entries
        name.

        If no index is of use, it scans the table if it `may_scan`, and raises IndexUnusable otherwise.
        """
        results: dict[int, Fetched] = {}
        pending = dict(enumerate(plans))
        writer = self.access.writer
        # Whoever adds a child locks its parent before its index entry, and the opposite order would deadlock with that.
        if self.searches is not None and (parents := [plan.parents for plan in plans if plan.parents is not None]):
            await self._read(parents)
        while pending:
            if writer is not None and writer.session.is_nonserializable:
                for number in [number for number, plan in pending.items() if _scans_for_children(plan)]:
                    results[number] = await self._scan_for_children(writer, pending.pop(number))
            if not may_scan and any(plan.is_direct for plan in pending.values()):
                raise IndexUnusable
            current = pending
            for plan in current.values():
                if plan.unbuilt is not None:
                    plan.parts = await self.compute(plan.unbuilt)
                    plan.unbuilt = None
            try:
                answers = await self._read(list(current.values()))
            except SnapshotTooOld:  # an index may be younger than the snapshot
                if all(plan.fallback is None for plan in current.values()):
                    raise
                pending = {number: plan.fallback or plan for number, plan in current.items()}
                continue
            pending = {}
            for (number, plan), fetched in zip(current.items(), answers, strict=True):
                if plan.gives_up:
                    self.estimator.report(
                        plan.table, plan.estimated_rows, sum([batch.row_count for batch in fetched.batches])
                    )
                if plan.gives_up and fetched.is_truncated and plan.fallback is not None:
                    pending[number] = msgspec.structs.replace(
                        plan.fallback, finds_children=plan.finds_children, parents=plan.parents
                    )
                elif plan.index is not None and not plan.is_index_only:
                    results[number] = fetched
                    pending[number] = await self._lookup(plan, plan.index, fetched)
                else:  # rows are also missing if a limit has cut the index entries
                    results[number] = (
                        results[number]._replace(batches=fetched.batches, untruncated=())
                        if number in results
                        else fetched
                    )
        return [results[number] for number in range(len(plans))]

    async def _scan_for_children(self, writer: LockingAccess, plan: ReadPlan) -> Fetched:
        """Returns and locks the children of a foreign key that has no index, without locking their table.

        A transaction that adds a child locks its parent until it ends. So once the parents are locked, a new snapshot
        has all children. Others may still delete or move these, so it searches until it finds only locked ones.
        """
        if plan.unbuilt is not None:
            plan.parts = await self.compute(plan.unbuilt)
        if plan.parents is not None and self.searches is None:  # otherwise `fetch` has locked them
            await self._read([plan.parents])
        context = plan.context
        if not context.writes:  # a child that stays is an error, so others may change its other columns
            context = msgspec.structs.replace(context, row_mode=LockMode.KS)
        locked: PackedRows = []
        while (children := await self._read_latest(writer, plan)).packed not in (locked, []):
            locked = children.packed
            parts = await self.compute(RereadRows(context, plan.table, locked))
            await self._read_anew([ReadPlan(context, plan.table, parts, "by key")])
        return children

    async def _read_latest(self, writer: LockingAccess, plan: ReadPlan) -> Fetched:
        """Reads without locks, in a new snapshot and with the transaction's own writes."""
        snapshot = SnapshotAccess(self.statements.reads, self.user)
        snapshot.txn = writer.session.txn  # its waits may be part of a deadlock
        snapshot.expect_several_rounds()
        searches = self.searches
        self.searches = TxnSnapshotAccess(snapshot, writer)
        try:
            return (await self._read_together([plan], at_snapshot=True))[0]
        finally:
            self.searches = searches

    async def _lookup(self, plan: ReadPlan, index: TableDef, entries: Fetched) -> ReadPlan:
        """Returns the read plan of the rows to which the entries of the index point."""
        self.lookup_count += sum([batch.row_count for batch in entries.batches])
        lookup = IndexLookup(plan.context, plan.table, index, entries.packed, plan.projection, plan.residual)
        parts = await self.compute(lookup)
        return ReadPlan(plan.context, plan.table, parts, "by key", estimated_rows=plan.estimated_matches)

    async def _read(self, plans: Sequence[ReadPlan]) -> list[Fetched]:
        """Works like `_read_anew`, but does not repeat the `earlier` reads."""
        earlier = self.earlier
        if earlier is None or self._rounds is not self.access:
            return await self._read_anew(plans)
        known = [earlier.get(plan) for plan in plans]
        missing = [plan for plan, fetched in zip(plans, known, strict=True) if fetched is None]
        answers = await self._read_anew(missing)
        for plan, answer in zip(missing, answers, strict=True):
            earlier.put(plan, answer)
        in_order = iter(answers)
        return [next(in_order) if fetched is None else fetched for fetched in known]

    async def _read_anew(self, plans: Sequence[ReadPlan]) -> list[Fetched]:
        """Runs the fragments of the read plans, in one round if possible.

        SKIP LOCKED reads the latest rows beside searches of the snapshot, which takes a round of its own.
        """
        searches = [plan for plan in plans if plan.context.at_snapshot]
        if len(searches) in (0, len(plans)):
            return await self._read_together(plans, bool(searches))
        latest = iter(await self._read_together([plan for plan in plans if not plan.context.at_snapshot], False))
        searched = iter(await self._read_together(searches, True))
        return [next(searched if plan.context.at_snapshot else latest) for plan in plans]

    async def _read_together(self, plans: Sequence[ReadPlan], at_snapshot: bool) -> list[Fetched]:
        """Runs the fragments of all read plans in one round, and gives each plan its rows.

        Raises an overflow if they are too many.
        """
        parts = read_fragments.together([plan.parts for plan in plans])
        begun = self.statements.clock_us()
        try:
            by_shard = await self.run(parts, at_snapshot) if parts else {}
            answers = {shard: iter(responses) for shard, responses in by_shard.items()}
        except TooLarge as error:
            is_size = error.info.sqlstate in (TooLarge.sqlstate, OUT_OF_MEMORY)
            raise (too_many_rows([read_plan.table for read_plan in plans]) if is_size else error) from None
        results = []
        for plan in plans:
            answered = _answers_to(plan, answers)
            batches = _batches(answered)
            counts = [batch.row_count for batch in batches]
            self.row_count += max(sum(counts), sum([response.scanned for _, response in answered]))
            if self.rows_by_table and plan.index is None:
                self.count_matches(plan.table.id, sum(counts))
            if self.log is not None:
                self.log.add_plan(plan, [response for _, response in answered], self.statements.clock_us() - begun)
            # A fragment without a limit stops after `max_rows` + 1 rows, so it may have left some out.
            if not plan.limit and 0 < plan.context.max_rows < max(counts, default=0):
                raise too_many_rows([plan.table])
            results.append(await self._truncate(plan, batches))
        return results

    async def _truncate(self, plan: ReadPlan, batches: list[RowBatch]) -> Fetched:
        """Keeps only the rows that certainly come first, if the shards have sent their first ones in some order."""
        counts = [(batch.shard, batch.row_count) for batch in batches]
        answers = [(batch.shard, [batch.packed]) for batch in batches]
        total = sum([count for _, count in counts])
        if plan.context.defers_locks:  # each row is a batch of its own
            counts = [("", total)]
            answers = [("", [batch.packed for batch in batches])]
        window = plan.window
        if window is None or not window.order:
            return Fetched(batches, any(0 < plan.limit <= count for _, count in counts))
        fetched = Fetched(batches)
        if (
            not window.offset
            and total <= window.limit
            and all(count < window.share_of(shard)[1] for shard, count in counts)
        ):
            return fetched
        packed, skipped, is_truncated = await self.compute(TakeTopN(plan.index or plan.table, answers, window))
        return Fetched(
            [RowBatch("", window.limit, packed, None)], is_truncated, fetched.packed, window.offset > 0, skipped
        )

    async def check(self, checks: Sequence[ConstraintCheck]) -> None:
        """Raises ConstraintViolation unless all checks hold for the latest rows."""
        if (writer := self.access.writer) is not None:
            self._rounds = LatestAccess(writer)
            checks = writer.without_own_parents(checks)
        try:
            await self._check(checks)
        finally:
            self._rounds = self.access

    async def _check(self, checks: Sequence[ConstraintCheck]) -> None:
        """Runs the checks to their end. Each asks for rows in several steps, and one round reads for many checks."""
        pending = [self._routed(given) for given in checks]
        while pending:
            steps = []
            size = 0
            while pending and size < CHECKED_BYTES:
                size += len(pending[-1].keys)
                steps += [step] if (step := await self.compute(pending.pop())) is not None else []
            for (check, _), fetched in zip(steps, await self.fetch([plan for _, plan in steps]), strict=True):
                pending.append(msgspec.structs.replace(check, read_rows=fetched.packed))
                if check.needs_postgres:
                    await self._check_exclusion(pending.pop())

    def _routed(self, check: ConstraintCheck) -> ConstraintCheck:
        """Returns the check with the current map of the shards, because one may have split since the check was
        deferred.
        """
        if check.context.shards == self.statements.shards:
            return check
        context = msgspec.structs.replace(check.context, shards=self.statements.shards)
        return msgspec.structs.replace(check, context=context)

    async def _check_exclusion(self, check: ConstraintCheck) -> None:
        """Has PostgreSQL compare the rows that the check of an exclusion constraint has found."""
        if check.read_rows and not await self.compute(CheckExclusion(check, self.access.layer)):
            raise table_changed()

    async def pass_in_one_round(self, checks: Sequence[ConstraintCheck]) -> bool:
        """Returns whether one round has shown that all checks hold. False means that they must run in the ordinary way.

        That round also prepares the transaction (before_commit.py), so nothing slow may follow it. It may raise a
        StoreError.
        """
        if (steps := await self._single_reads(checks)) is None:
            return False
        answers = await self.fetch([plan for _, plan in steps])
        return all(_is_proved(check, fetched) for (check, _), fetched in zip(steps, answers, strict=True))

    async def _single_reads(self, checks: Sequence[ConstraintCheck]) -> list[tuple[ConstraintCheck, ReadPlan]] | None:
        """Returns each check with the one read that usually proves it. Returns None unless the checks are few and look
        up parents by their primary key, so that the event loop can judge the rows.
        """
        is_large = sum([len(given.keys) for given in checks]) > ONE_ROUND_BYTES
        if is_large or any(given.reason != CheckReason.NEW_CHILDREN for given in checks):
            return None
        steps = [step for step in [await self.compute(self._routed(given)) for given in checks] if step is not None]
        if any(plan.index is not None or not all(map(may_run_inline, plan.parts.values())) for _, plan in steps):
            return None
        return steps


def _scans_for_children(plan: ReadPlan) -> bool:
    return plan.finds_children and plan.access_path == "scan"


def _is_proved(check: ConstraintCheck, fetched: Fetched) -> bool:
    """Returns whether the event loop can tell from the rows of its single read that the check holds."""
    return bool(try_inline(fetched.size, partial(check.holds_with, fetched.packed)))


def _skipping_locked(check: ConstraintCheck) -> ConstraintCheck:
    context = msgspec.structs.replace(check.context, wait=WaitPolicy.SKIP_LOCKED)
    return msgspec.structs.replace(check, context=context)


def _may_travel(check: ConstraintCheck, writer: LockingAccess) -> bool:
    """Returns whether the check may be a part of its write's round, and would otherwise need one of its own.

    A deferred check must not lock a parent while the transaction waits for its client.
    """
    if check.reason != CheckReason.NEW_CHILDREN or not isinstance(check.constraint.detail, ForeignKeyDef):
        return False
    is_too_early = writer.session.is_interactive and writer.is_deferred(check)
    return not is_too_early and bool(writer.without_own_parents([check]))


def _answers_to(plan: ReadPlan, answers: dict[str, Iterator[ShardRows]]) -> list[tuple[str, ShardRows]]:
    """Takes the answers to a plan's fragments, which come next on their shards."""
    return [(shard, next(answers[shard])) for shard, part in plan.parts.items() for _ in part]


def _batches(answered: list[tuple[str, ShardRows]]) -> list[RowBatch]:
    """Returns the batches of the answers, each of whose rows has the count, the packed rows and the last key."""
    return [RowBatch(shard, *row[:3]) for shard, response in answered for row in response.rows]


class TableScan:
    """Reads all rows that `read` describes, in pages of about SCAN_BYTES and at most `max_rows` on each shard."""

    def __init__(self, reads: ShardReads, read: PlanRead | CountQuery | RowSearch, max_rows: int) -> None:
        self._reads = reads
        self._read = read
        self._pages = TablePages(read.stored.table, (0, *read.context.shards.live), max_rows)
        self._pages.rows = min(max_rows, FIRST_SCAN_ROWS)

    @property
    def is_done(self) -> bool:
        return not self._pages.after

    async def next_page(self) -> Fetched:
        """Reads the next page, with fewer rows if it is too large. Call it until the scan `is_done`."""
        pages = self._pages
        while True:
            # Only the first try may use an index.
            stored = self._read.stored if pages.is_first_try else IndexedTable(self._read.stored.table)
            context = msgspec.structs.replace(self._read.context, shards=self._reads.statements.shards)
            pages.follow_splits(context.shards)
            read = msgspec.structs.replace(
                self._read, context=context, stored=stored, limit=pages.rows, after=pages.after
            )
            try:
                plan: ReadPlan = await self._reads.compute(read)
                (page,) = await self._reads.fetch([plan])
                if page.size > MAX_BYTES:
                    raise too_many_rows([stored.table])
            except TooLarge as error:
                pages.shrink(error)
                continue
            pages.advance(page)
            pages.rows = min(pages.rows, max(1, read.limit * SCAN_BYTES // max(1, page.size)))
            return Fetched(page.batches)


class IndexUnusable(Exception):
    """Signals that the shards should run the statement themselves, because its index finds too many rows, or is younger
    than the snapshot.
    """


def plan_check(entries: Sequence[tuple[int, int]], absent: tuple[str, ...] = ()) -> Fragment:
    """Returns a fragment that a shard refuses unless the entries with these ids have these versions, and no entry has
    one of the `absent` names.
    """
    locks = [Lock(id, b"", LockMode.IS) for id, _ in entries]
    return Fragment(0, "", [], [], locks, writes=False, point=True, dependencies=tuple(entries), absent=absent)


def with_grants(parts: FragmentsByShard, grants: list[tuple[str, int, int]]) -> FragmentsByShard:
    """Returns the parts with the `grants` on each shard's first fragment.

    Every shard must confirm them, because the error of any one could show a value.
    """
    if not grants:
        return parts
    firsts = {shard: msgspec.structs.replace(part[0], grants=grants) for shard, part in parts.items() if part}
    return parts | {shard: [first, *parts[shard][1:]] for shard, first in firsts.items()}


def too_many_rows(tables: list[TableDef]) -> TooLarge:
    """Returns the overflow error, after which a statement may try pages or temporary files."""
    names = ", ".join(dict.fromkeys(table.local_name for table in tables))
    return overflow(f"this step needs too many rows of {names} at once; nothing happened. Split the statement")
