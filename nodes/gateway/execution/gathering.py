"""Runs a gathered statement (docs/architecture/sql.md#gathered-statements). Start reading at `run`.

A statement is *gathered* if the shards cannot run it themselves. The gateway reads the rows that each *scan* of
PostgreSQL's plan needs. A worker process loads them into the embedded PostgreSQL, runs the statement, and returns its
result and the writes that it amounts to.

    gather rows ── PostgreSQL evaluates ── read the rows that its changes concern ── write ── check constraints
                        ^                                │
                        └───── if there are new ones ────┘

Every read belongs to the transaction. So the statement is serializable without lock rules of its own.

The event loop evaluates common statements itself (inline_plans.py), and leaves them to PostgreSQL if that fails.

A statement is tried in memory first. If it *overflows*, because its rows are too many for that, it starts over on the
node's cached tables (table_cache.py), or else through temporary files (`ExternalExecutor`).

SKIP LOCKED is the exception to the locking of reads. Its scans read the free rows without locking them, and PostgreSQL
chooses among them. Those that it has locked are then locked on their shards, before any write. If one is taken or
changed, all begins again.

Below SERIALIZABLE, the scans read a snapshot (isolation.py). The writes lock their rows, and `_lock_marked` locks those
of FOR UPDATE, which PostgreSQL calls a *row mark*. Conflicts, cascades and constraints read under locks at every level.

Tables and scans are identified by their positions in the `GatherPlan`. Rows stay *packed*: all those from one fragment
are one value of bytes, so that the event loop never touches a single row.
"""

from __future__ import annotations

import hmac
from contextlib import AbstractContextManager, nullcontext, suppress
from itertools import takewhile
from typing import Any

import msgspec

from nodes.core.limits import is_overflow
from nodes.core.txn.messages import concurrent_update
from nodes.gateway.authorization.cursors import seal, unseal
from nodes.gateway.execution.access import LockingAccess, SnapshotAccess, TxnSnapshotAccess
from nodes.gateway.execution.candidates import CandidateFinder
from nodes.gateway.execution.effects import earlier_effects, record_effects
from nodes.gateway.execution.inline_plans import run_inline_plan
from nodes.gateway.execution.match_reads import first_matches
from nodes.gateway.execution.sequences import SequenceRanges
from nodes.gateway.execution.services import Services
from nodes.gateway.execution.shard_reads import (
    Fetched,
    IndexUnusable,
    RowBatch,
    ShardReads,
    TablePages,
    TableScan,
    too_many_rows,
)
from nodes.gateway.execution.union_searches import with_unions
from nodes.gateway.failures.errors import StalePlan
from nodes.gateway.failures.restarts import Reason, Restart
from nodes.postgres.client.temp_files import ReadTempFile, WriteTempFile, directory_of
from nodes.postgres.execution.evaluation import EvaluateGathered, GatherResult
from nodes.postgres.execution.external import ChosenRows, EvaluateExternal
from nodes.postgres.execution.restoring import RestoreRows
from nodes.sql.gather import scan_order
from nodes.sql.gather.constraints import ConstraintCheck
from nodes.sql.gather.indexes import detail_of
from nodes.sql.gather.ordered_ranges import LIMIT_GROWTH, FirstRows, after_skipping
from nodes.sql.gather.pages import NextRows, PageCursor, SpoolCursor, read_cursor
from nodes.sql.gather.planner import searches_index
from nodes.sql.gather.reads import ReadContext, ReadPlan, context_of
from nodes.sql.gather.rows import PackedRows
from nodes.sql.gather.steps import ComputeValues, EstimateScans, PlanRead, RereadRows, SameRows
from nodes.sql.interruptions import stopped_statement
from nodes.sql.locks import LockMode, WaitPolicy
from nodes.sql.plan import CLOCKS, BoundStatement, GatherStatement, IndexedTable, Scan, TimeInput
from nodes.sql.text import identifiers_in
from txstore.errors import BadRequest, ConstraintViolation, ExpectationFailed, StoreError, TooLarge
from txstore.protocol.effects import EFFECTS, Effect, compacted
from txstore.protocol.limits import MAX_MESSAGE_BYTES
from txstore.protocol.requests import END_OF_SHARD, MAX_PAGE_ROWS, Result

MAX_GATHERED_BYTES = MAX_MESSAGE_BYTES  # of the rows that PostgreSQL gets at once
PAGE_ROWS = 500  # on each shard, for a write that runs page by page
MAX_IN_MEMORY_BYTES = 8 << 20  # an external evaluation keeps small tables in memory
PAGES_SAVEPOINT = "pages".ljust(64)  # no client can use so long a name
OUT_OF_SPACE = ("53100", "53400")  # disk_full and configuration_limit_exceeded


class _RetrySkipLocked(Exception):
    """Signals that SKIP LOCKED must read again, `growth` times as many rows. Nothing was written."""

    def __init__(self, growth: int) -> None:
        self.growth = growth


class GatherExecutor:
    """Runs one gathered statement, in memory if its rows fit.

    `number` is the statement's place in its request, and `catalog_ts` is as in `StatementProcessor.plan`. The
    subclasses replace single stages: for temporary files, for one page of a result, for a restore, and for code
    (code.py).
    """

    def __init__(
        self,
        gateway: Services,
        reads: ShardReads,
        number: int,
        bound: BoundStatement,
        gathered: GatherStatement,
        catalog_ts: int,
    ) -> None:
        self._gateway = gateway
        self._reads = reads
        self._bound = bound
        self._gathered = gathered
        self._catalog_ts = catalog_ts
        self._plan = gathered.plan
        max_rows = gateway.host.constants.gather_rows if gathered.page is None else 0
        self._context = ReadContext(number, gateway.host.shards, max_rows=max_rows)
        self._ranges: SequenceRanges | None = None  # the values of sequences that the evaluation may use
        self._spools: list[str] = []  # the directories that may hold the later pages of a large result
        self._checks: list[ConstraintCheck] = []  # the checks of constraints, which follow the writes
        self._page_effects: list[Effect] = []  # of the pages that are written
        self._written_pages = 0
        self._has_union = False  # `_plan` has the keys that a union of searches has found
        self._first_rows: FirstRows | None = None  # of the scan that gives the order for a LIMIT
        self._row_marks: dict[int, list[Scan]] = {}  # the scans of a snapshot whose rows need locks, by table
        self._scan_order: list[int] = []  # of the scans whose reads have begun
        self._locked: dict[int, PackedRows] = {}  # what `_lock_marked` has locked last
        self._candidates = CandidateFinder(reads, gathered, catalog_ts)
        self._note_row_marks()

    async def run(self) -> msgspec.Raw:
        """Runs the statement with its writes and checks, and returns the encoded Result.

        Raises StalePlan, IndexUnusable if the shards should run the statement themselves, or the error for the client.
        """
        try:
            outcome = await self._run_and_check()
            if outcome.effects and not self._bound.is_explained:
                outcome.result = record_effects(self._reads.access, self._gathered, outcome.effects, outcome.result)
            if outcome.spooled_pages:
                access = self._reads.access
                if isinstance(access, LockingAccess):
                    access.spools.append(self._spools[-1])
                self._gateway.spool.keep(self._spools.pop(), self._reads.user, outcome.spooled_pages)
            return outcome.result
        finally:
            for directory in self._spools:
                self._gateway.spool.delete(directory)

    async def _run_and_check(self) -> GatherResult:
        """Runs the statement, and then verifies its plan, its constraints and its expected number of rows."""
        failure: StoreError | None = None
        try:
            with self._inherit_priority():
                outcome = await self._run_at_any_size()
        except (BadRequest, ConstraintViolation) as error:
            failure = error
            outcome = GatherResult(error=error.info)
        await self._reads.validate_plan()  # an outdated plan may also have caused the error
        if outcome.error is not None:
            raise failure or StoreError.of(outcome.error)
        access = self._reads.access
        if isinstance(access, LockingAccess):
            await self._reads.check(access.defer(self._checks, self._gathered))
        self._bound.row_count = outcome.row_count
        has_wrong_count = self._bound.expect_rows >= 0 and self._bound.expect_rows != outcome.row_count
        if has_wrong_count and not self._bound.is_explained:
            raise ExpectationFailed.of_rows(self._bound.expect_rows, outcome.row_count)
        return outcome

    async def _run_at_any_size(self) -> GatherResult:
        """Evaluates the statement and writes its changes, in the first way that works: in memory, on the cached tables,
        or through temporary files.

        If the same text has been a large read before (table_cache.py), it tries the cached tables first.
        """
        cache = self._gateway.table_cache
        bound = self._bound
        reads = self._reads
        may_use_cache = self._may_use_cache()
        outcome = await self._on_cached_tables() if may_use_cache and cache.was_large(bound.text) else None
        if outcome is not None:
            return outcome
        is_large = False
        try:
            outcome = await self._in_memory()
            is_large = outcome is None or reads.row_count >= self._gateway.host.constants.table_cache_rows
            if outcome is None and may_use_cache and not cache.was_large(bound.text):
                outcome = await self._on_cached_tables()
            if outcome is None:
                self._checks.clear()
                if may_use_cache:  # the try on the cached tables may have taken another snapshot
                    await self._add_unions()
                outcome = await self._evaluate_externally()
            return outcome
        finally:
            if is_large and may_use_cache:
                cache.record_large_read(bound.text, [stored.table for stored in self._plan.tables], reads.user)

    async def _in_memory(self) -> GatherResult | None:
        """Runs the statement by its inline plan, or else in PostgreSQL without temporary files.

        Returns None after an overflow, which leaves no writes behind. Raises IndexUnusable instead if the shards can
        run the statement.
        """
        access = self._reads.access
        gathered = await self._add_unions()
        result = await run_inline_plan(self._gateway, self._reads, self._context, self._bound, gathered)
        if result is not None:
            self._checks += result.checks
            return result
        try:
            if self._plan.paged_scan < 0 or self._bound.is_explained or not isinstance(access, LockingAccess):
                return await self._run_unpaged()
            with access.atomic(PAGES_SAVEPOINT):
                return await self._in_pages()
        except TooLarge as error:
            if not is_overflow(error.info):
                raise
        if self._bound.fragments:
            raise IndexUnusable
        return None

    async def _add_unions(self) -> GatherStatement:
        """Restricts the scans by the unions of searches that are worth it, and returns the statement with that plan.

        Raises IndexUnusable if only a union could have helped, and the shards can run the statement.
        """
        gathered = self._gathered
        if not gathered.plan.unions:
            return gathered
        self._plan = await with_unions(self._reads, self._context, gathered)
        if self._plan is not gathered.plan:
            self._has_union = True
            return msgspec.structs.replace(gathered, plan=self._plan)
        if self._bound.fragments and not searches_index(self._plan):
            raise IndexUnusable
        return gathered

    async def _evaluate_externally(self) -> GatherResult:
        """Runs the statement through temporary files."""
        while True:
            with suppress(_RetrySkipLocked):
                return await ExternalExecutor(self).run_external({})

    def _may_use_cache(self) -> bool:
        """Returns whether the statement is a plain read of a snapshot, whose plan uses today's catalog."""
        plan = self._plan
        # The cache is read-only, so its input functions cannot be replaced.
        if plan.has_effects or plan.time_input != TimeInput.NONE:
            return False
        if plan.written or plan.sequences or plan.skip_locked_scans or self._catalog_ts or self._bound.catalog >= 0:
            return False
        is_locking = self._bound.is_explained and any(scan.writes for scan in plan.scans)
        return isinstance(self._reads.access, SnapshotAccess) and self._gathered.page is None and not is_locking

    async def _on_cached_tables(self) -> GatherResult | None:
        """Runs the statement on this node's copies of its tables. Returns None if they cannot serve it."""
        cache = self._gateway.table_cache
        reads = self._reads
        if not (copies := cache.copies_for(self._plan)):
            return None
        work = self._work(is_last=True, explains=self._bound.is_explained, prior_result=b"")
        reads.start_over()
        try:
            outcome = await cache.read(copies, reads, work)
        except StoreError as error:
            # Another way may work, unless the statement was cancelled or its time is up.
            if error.info.sqlstate == "57014" or self._gateway.host.now >= reads.deadline:
                raise
            return None
        if outcome is None or (outcome.error is not None and is_overflow(outcome.error)):
            return None
        if outcome.error is not None and outcome.error.sqlstate in OUT_OF_SPACE and self._bound.fragments:
            return None  # the shards may return the result in pages, which need no files
        if outcome.is_stale:
            raise StalePlan(0)
        reads.source = "this node's cached tables"
        reads.matches_by_table.clear()  # a try on the shards may have stopped early
        for stored, row_count in zip(self._plan.tables, outcome.cached_rows_read, strict=False):
            reads.row_count += row_count
            reads.scanned[stored.table.id] = row_count
            if reads.log is not None:
                reads.log.add_cached(stored.table, row_count)
            if stored.table.id in reads.rows_by_table:
                reads.rows_by_table[stored.table.id] += row_count
        return outcome

    def _inherit_priority(self) -> AbstractContextManager[None]:
        """Returns a context in which the statement's sequences have the priority of its transaction (sequences.py)."""
        access = self._reads.access
        ids = [sequence.id for sequence, _ in self._plan.sequences]
        if not ids or not isinstance(access, LockingAccess):
            return nullcontext()
        return self._gateway.sequences.inherit_priority(ids, access)

    async def _run_unpaged(self) -> GatherResult:
        """Gathers all rows at once, evaluates the statement, and writes its changes.

        With ORDER BY … LIMIT it reads only the first rows of one table. A join or a filter may leave too few of them,
        so it reads more of them, until the result is full or the table has no more.
        """
        plan = self._plan
        top_n = plan.top_n
        limited = -1 if top_n is None else top_n.scan
        if top_n is not None:
            wanted, offset = await self._reads.compute(ComputeValues(top_n.limit, self._gathered.values))
            self._first_rows = FirstRows(plan, wanted or 0, offset or 0)
        first_rows = self._first_rows
        scans: dict[int, Fetched] = {}
        while True:
            # The scans before the limited one do not depend on it. But SKIP LOCKED reads no snapshot.
            earlier = {} if plan.skip_locked_scans else dict(takewhile(lambda item: item[0] != limited, scans.items()))
            scans = await self._gather(earlier, -1 if scans else limited)
            try:
                outcome = await self._evaluate(scans, is_last=True)
            except _RetrySkipLocked as retry:
                if first_rows is not None:
                    first_rows.limit *= retry.growth
                continue
            await self._write(outcome)
            if (
                first_rows is None
                or not scans[limited].is_truncated
                or outcome.row_count >= first_rows.wanted
                or outcome.locked
            ):
                return await self._evaluate(scans, is_last=True, explains=True) if self._bound.is_explained else outcome
            first_rows.grow(outcome.row_count, scans[limited].is_skipping)

    async def _in_pages(self) -> GatherResult:
        """Runs a write for one page of rows after the other, so that no process needs memory for all of them."""
        paged_scan = self._plan.paged_scan
        prior_result = b""
        table = self._plan.tables[self._plan.scans[paged_scan].table].table
        pages = TablePages(table, (0, *self._context.shards.live), PAGE_ROWS)
        while True:
            try:
                scans = await self._gather({}, paged_scan, pages)
                is_last = not pages.remaining_after(scans[paged_scan])
                outcome = await self._evaluate(scans, is_last, prior_result=prior_result)
            except TooLarge as error:
                pages.shrink(error)
                continue
            await self._write(outcome)
            pages.advance(scans[paged_scan])
            self._written_pages += 1
            self._page_effects = outcome.effects = compacted(self._page_effects + outcome.effects)
            if not pages.after:
                return outcome
            prior_result = bytes(outcome.result)

    async def _write(self, outcome: GatherResult) -> None:
        """Sends the steps that write an evaluation's changes, also from temporary files, and keeps their checks."""
        await self._reads.write(outcome.steps)
        self._checks += outcome.checks
        for name in outcome.change_files:
            content: bytes = await self._reads.compute(ReadTempFile(name))
            await self._write(msgspec.msgpack.decode(content, type=GatherResult))

    async def _gather(
        self, by_scan: dict[int, Fetched], leading: int, pages: TablePages | None = None
    ) -> dict[int, Fetched]:
        """Adds the rows of the scans that `by_scan` lacks, round by round, and returns it.

        The scan `leading`, unless that is -1, needs only its first rows, or the next of the `pages`.
        """
        while planned := await self._next_round(by_scan, leading, pages):
            for number, read in planned.items():
                if read.scan.first_matches and (first := await first_matches(self._reads, read)) is not None:
                    by_scan[number] = first
            planned = {number: read for number, read in planned.items() if number not in by_scan}
            numbers = list(planned)
            self._scan_order += [number for number in numbers if number not in self._scan_order]
            plans = [await self._reads.compute(read) for read in planned.values()]
            by_scan.update(zip(numbers, await self._fetch_scans(plans), strict=True))
            # It allows twice the bytes here, because rows that several scans have found reach PostgreSQL only once.
            if sum([fetched.size for fetched in by_scan.values()]) > 2 * MAX_GATHERED_BYTES:
                raise too_many_rows([read_plan.table for read_plan in plans])
        return by_scan

    async def _next_round(
        self, by_scan: dict[int, Fetched], leading: int, pages: TablePages | None
    ) -> dict[int, PlanRead]:
        """Chooses the scans that are read next (scan_order.py), and returns the tasks that plan their reads."""
        plan = self._plan
        next_round = scan_order.by_form(plan, by_scan, leading)
        planned = {number: self._locate(number, by_scan) for number in [*next_round.ready, *next_round.rivals]}
        if pages is not None and (paged := planned.get(leading)) is not None:
            paged.limit = pages.rows
            paged.after = pages.after
            paged.stored = paged.stored if pages.is_first_try else IndexedTable(paged.stored.table)
        for number in next_round.rivals:
            planned[number].statistics = self._reads.estimator.of(planned[number].stored.table)
        await self._candidates.narrow(planned, next_round.rivals)
        if not next_round.rivals:
            return planned
        scan_costs = await self._reads.compute(EstimateScans({number: planned[number] for number in next_round.rivals}))
        chosen = {number: planned[number] for number in scan_order.by_cost(plan, next_round, scan_costs)}
        await self._candidates.narrow(chosen, {})
        return chosen

    async def _fetch_scans(self, plans: list[ReadPlan]) -> list[Fetched]:
        """Returns the rows of the read plans.

        Where an index is of no use, it raises IndexUnusable if the shards can run the statement.
        """
        return await self._reads.fetch(plans, may_scan=self._has_union or not self._bound.fragments)

    def _locate(self, number: int, by_scan: dict[int, Fetched]) -> PlanRead:
        """Returns the task that plans the read of the scan with this `number`.

        `by_scan` has the rows of earlier scans, whose values restrict this one in a join.
        """
        plan = self._plan
        scan = self._plan.scans[number]
        # The `source` of an equality is the number of another scan, and a column of its rows.
        joined = [equal.source[0] for equal in scan.equal if equal.source is not None and equal.source[0] in by_scan]
        sources = {source: (plan.tables[plan.scans[source].table].table, by_scan[source].packed) for source in joined}
        context = context_of(self._context, scan, self._reads.searches is not None)
        locate = PlanRead(context, plan.tables[scan.table], scan, self._gathered.values, plan.parameters, sources)
        locate.is_locking = self._reads.estimator.is_locking and not context.at_snapshot
        if scan.first_by is not None:
            locate.limit = scan.first_count
            locate.order = scan.first_by
        if self._first_rows is not None and plan.top_n is not None and number == plan.top_n.scan:
            locate.limit = self._first_rows.limit
            locate.offset = self._first_rows.skippable
            locate.tries = self._first_rows.tries
            locate.order = plan.top_n.order
            locate.is_full_order = plan.top_n.is_full_order
        if self._bound.is_explained or scan_order.has_choice(plan, scan):
            locate.statistics = self._reads.estimator.of(locate.stored.table)
        return locate

    async def _read_scan(self, number: int) -> Fetched:
        """Reads a scan that has a limit, without the help of the others."""
        read_plan: ReadPlan = await self._reads.compute(self._locate(number, {}))
        return (await self._reads.fetch([read_plan]))[0]

    async def _evaluate(
        self, scans: dict[int, Fetched], is_last: bool, explains: bool = False, prior_result: bytes = b""
    ) -> GatherResult:
        """Has PostgreSQL run the statement until it has seen every row that matters, and locks the rows that it has
        locked.

        It writes no row; the caller does that with `_write`. It raises the statement's error. `is_last` says that no
        page follows, and `prior_result` is the encoded Result that this one continues. With `explains`, the result is
        PostgreSQL's plan.
        """
        plan = self._plan
        rows: list[dict[bytes, None]] = [{} for _ in plan.tables]
        for number, fetched in scans.items():
            rows[plan.scans[number].table].update(dict.fromkeys(fetched.packed))
        work = self._work(is_last, explains, prior_result)
        work.scanned = [len(table_rows) for table_rows in rows]
        work.marked_tables = list(self._row_marks)
        if skipped := sum([fetched.skipped for fetched in scans.values()]):
            work.gathered = after_skipping(self._gathered, skipped)
        ranges = await self._sequence_ranges()
        has_files = False
        # It runs again while it lacks values of sequences, or rows that its changes concern.
        while True:
            work.seq_states = ranges.starts
            outcome = await self._compute(work, rows)
            has_files = has_files or outcome.spooled_pages > 0
            # The times of the new rows stay. But among several rows, DO UPDATE could get one from before its lock.
            if outcome.row_count <= 1 or "update" not in identifiers_in(plan.sql):
                work.clock_readings = outcome.clock_readings
            if not plan.tables:
                self._keep_for_restart(outcome.clock_readings)
            if outcome.is_stale:
                raise StalePlan(0)
            if outcome.error is not None and is_overflow(outcome.error):
                raise StoreError.of(outcome.error)
            if plan.sequences and not plan.skip_locked_scans and outcome.error is None:
                # The locks come first, so that statements on the same row draw values in the order in which they run.
                await self._lock_marked(outcome, rows)
            if await ranges.extend_if_exhausted(outcome.seq_states):
                continue
            if outcome.locked or outcome.locked_files:
                await self._lock_chosen(outcome, scans)
            if not await self._add_dependent_rows(outcome, rows):
                break
        if work.spool is not None and not has_files:
            self._spools.pop()  # no run has made the directory, so there is nothing to delete
        is_truncated = plan.top_n is not None and scans.get(plan.top_n.scan, Fetched([])).is_truncated
        if outcome.error is not None and plan.skip_locked_scans and is_truncated:
            raise _RetrySkipLocked(LIMIT_GROWTH)  # the cause may be that a subquery has found too few rows
        await self._lock_marked(outcome, rows)
        return await self._conclude(outcome, ranges)

    def _keep_for_restart(self, clock_readings: list[int]) -> None:
        """Lets the statement read these times again if it restarts, as a write or with an advisory lock."""
        gathered = self._gathered
        gathered.random_seed = msgspec.structs.replace(gathered.random_seed, clock_readings=tuple(clock_readings))

    def _note_row_marks(self) -> None:
        """Notes which scans of a snapshot need locks on their rows afterwards, and which tables will be written.

        The scans of a write with code need these locks too. Code may rely on a row that it does not write in the end,
        because a trigger or a handler prevents that.
        """
        for scan in self._plan.scans if self._reads.searches is not None else ():
            if scan.table in self._plan.written and scan.wait == WaitPolicy.WAIT:
                self._reads.will_write(self._plan.tables[scan.table].table)
            if (scan.has_row_mark or (scan.writes and self._plan.runs_code)) and scan.wait != WaitPolicy.SKIP_LOCKED:
                self._row_marks.setdefault(scan.table, []).append(scan)
                self._locked = {}  # its mode may be stronger

    async def _lock_marked(self, outcome: GatherResult, rows: list[dict[bytes, None]]) -> None:
        """Locks on the shards those rows of a snapshot that PostgreSQL has locked, as for FOR UPDATE. Raises
        `concurrent_update` if one has changed since the snapshot.

        After an error, or with ON CONFLICT, it also locks all searched rows of the tables that the statement writes.
        The error or the conflict may be due to a row that another transaction is just deleting, and PostgreSQL does not
        say which row that is.
        """
        plan = self._plan
        if self._reads.searches is None or stopped_statement(outcome.error) is not None:
            return
        if plan.sets_sequences and (plan.written or self._row_marks) and self._searched_tables():
            raise Restart(Reason.SEARCH_ABANDONED)  # a run in a new snapshot would repeat the setval
        chosen = {
            position: [outcome.touched[position]] if position in outcome.touched else list(rows[position])
            for position in self._row_marks
        }
        if outcome.error is not None or plan.resolves_conflicts:
            searched = self._searched_tables()
            chosen.update({position: list(rows[position]) for position in plan.written if position in searched})
        if chosen == self._locked:
            return
        self._locked = chosen
        read_plans = []
        for position, packed in chosen.items():
            table = plan.tables[position].table
            context = self._locking_context(position)
            parts = await self._reads.compute(RereadRows(context, table, packed))
            read_plans.append(ReadPlan(context, table, parts, "by key"))
        for read_plan, locked in zip(read_plans, await self._reads.fetch(read_plans), strict=True):
            # FOR KEY SHARE allows a row to have changed, but not to be gone. The parameters are the keys' values, so
            # they tell how many rows were asked for.
            if read_plan.context.row_mode == LockMode.KS:
                key_values = sum([len(fragment.params) for part in read_plan.parts.values() for fragment in part])
                if sum([batch.row_count for batch in locked.batches]) < key_values // len(read_plan.table.primary_key):
                    raise concurrent_update()

    def _searched_tables(self) -> set[int]:
        """Returns the tables whose rows the statement has searched, and not just read for SKIP LOCKED."""
        return {scan.table for scan in self._plan.scans if scan.wait != WaitPolicy.SKIP_LOCKED}

    def _locking_context(self, table: int) -> ReadContext:
        """Returns the context that locks a table's rows in the strongest way among its marks."""
        marks = self._row_marks.get(table) or [Scan(table)]
        # From the weakest, the modes are FOR KEY SHARE (KS), FOR SHARE (S), FOR NO KEY UPDATE (NX) and FOR UPDATE (X).
        # A `row_mode` weakens the S of a read to KS, or the X of a write to NX.
        strongest = max(marks, key=lambda scan: (scan.writes, not scan.row_mode))
        wait = WaitPolicy.NOWAIT if any(scan.wait == WaitPolicy.NOWAIT for scan in marks) else WaitPolicy.WAIT
        has_other_keys = any(detail_of(index).is_unique for index in self._plan.tables[table].indexes)
        # KS protects only the primary key, whereas FOR KEY SHARE must protect every unique key.
        if all(scan.is_key_share for scan in marks) and not has_other_keys:
            return msgspec.structs.replace(self._context, wait=wait, row_mode=LockMode.KS)
        return msgspec.structs.replace(self._context, writes=strongest.writes, wait=wait, row_mode=strongest.row_mode)

    async def _conclude(self, outcome: GatherResult, ranges: SequenceRanges) -> GatherResult:
        """Takes the run that counts: notes its effects, stores what setval has done, and raises its error."""
        self._ranges = None
        self._bound.effects = self._page_effects + outcome.effects
        if outcome.error is not None and self._gathered.session and not self._bound.is_explained:
            outcome.error.detail[EFFECTS] = earlier_effects(self._reads.access) + self._page_effects + outcome.effects
        if (stopped := stopped_statement(outcome.error)) is not None:
            stopped.drawn = ranges.blocks()
            # The next run repeats random(), but gets new secrets, such as UUIDs. Code could otherwise learn them in
            # advance, by passing them out in the key of the lock.
            stopped.seed = msgspec.structs.replace(self._gathered.random_seed, for_secrets="")
        else:
            await ranges.store_setval(outcome.seq_states)
        if outcome.error is not None:
            raise StoreError.of(outcome.error)
        return outcome

    async def _sequence_ranges(self) -> SequenceRanges:
        """Returns the values of sequences for the evaluation, and takes them if this is the first call.

        An evaluation that was given up leaves its values to the next one.
        """
        if self._ranges is not None:
            return self._ranges
        reads = self._reads
        sequences = self._gateway.sequences.source_for(self._reads.access)
        self._ranges = ranges = SequenceRanges(sequences, self._gathered, reads.deadline, self._bound.is_explained)
        if self._plan.runs_code:
            ranges.vary_starts(self._gateway.host.rng.random())
        await ranges.begin(reads if self._catalog_ts else None, self._context)
        return ranges

    def _work(self, is_last: bool, explains: bool, prior_result: bytes) -> EvaluateGathered:
        """Returns the task for a worker, still without rows. The parameters are as in `_evaluate`."""
        bound = self._bound
        seed = self._gateway.statements.seed()
        work = EvaluateGathered(
            self._context, self._gathered, bound.columns, [[] for _ in self._plan.tables], [], seed, prior_result
        )
        work.as_json = bound.from_json and is_last and not bound.is_explained
        work.as_text = bound.as_text
        work.random_key = self._random_key(seed)
        work.clock_readings = list(self._gathered.random_seed.clock_readings)
        work.is_dry_run = bound.is_explained
        work.explains = explains
        work.explain_format = bound.explain_format
        work.earlier_effects = earlier_effects(self._reads.access) + self._page_effects
        work.catalog_ts = self._catalog_ts
        work.user = self._reads.user
        if isinstance(access := self._reads.access, (LockingAccess, TxnSnapshotAccess)) and access.catalog is not None:
            work.layer = access.catalog.layer
        if self._may_spool(prior_result) and bound.columns and is_last and not explains:
            work.spool = SpoolCursor(self._gateway.host.node, directory_of(work.user, seed))
            self._spools.append(work.spool.directory)
        return work

    def _random_key(self, fresh: bytes) -> bytes:
        """Returns the secret from which the worker derives the statement's random values.

        It is the same in each repeat of the statement, but not on its next page. No user can get that of another.
        `fresh` fills in the parts of the seed that are still empty.
        """
        gathered = self._gathered
        gathered.random_seed = gathered.random_seed.completed(fresh.hex())
        key = b""
        for purpose, part in zip(("numbers", "secrets"), gathered.random_seed.parts, strict=True):
            message = msgspec.msgpack.encode([purpose, self._reads.user, part, self._written_pages, gathered.page])
            key += hmac.digest(self._gateway.host.signing_secret, message, "sha256")
        return key

    def _may_spool(self, prior_result: bytes) -> bool:
        return self._gathered.may_spool and not prior_result

    async def _compute(self, work: EvaluateGathered, rows: list[dict[bytes, None]]) -> GatherResult:
        """Has a worker evaluate the statement once over these rows."""
        outcome: GatherResult = await self._reads.compute(msgspec.structs.replace(work, rows=self._bounded(rows)))
        return outcome

    async def _lock_chosen(self, outcome: GatherResult, scans: dict[int, Fetched]) -> None:
        """Locks the rows that SKIP LOCKED has chosen.

        Raises _RetrySkipLocked if it has read too few, or if one of them is taken or has changed. A row has
        changed if the bytes that the locking read returns are not among those that were read without locks.
        """
        plan = self._plan
        top_n = self._plan.top_n
        needed = 0 if self._first_rows is None else self._first_rows.wanted + self._first_rows.offset
        # Each entry of `locked` begins with the number of rows that PostgreSQL has locked in that table.
        if top_n and scans[top_n.scan].is_truncated and outcome.locked[plan.scans[top_n.scan].table][0] < needed:
            raise _RetrySkipLocked(LIMIT_GROWTH)
        if self._bound.is_explained:
            return
        seen = {
            plan.scans[number].table: set(unlocked.untruncated or unlocked.packed) for number, unlocked in scans.items()
        }
        fetched = await self._reads.fetch([read_plan for _, read_plan in outcome.locked.values()])
        for (table, (count, _)), locked in zip(outcome.locked.items(), fetched, strict=True):
            if len(seen[table].intersection(locked.packed)) < count:
                raise _RetrySkipLocked(1)

    async def _add_dependent_rows(self, outcome: GatherResult, rows: list[dict[bytes, None]]) -> bool:
        """Reads the other rows that the changes concern, as in a conflict or a cascade, and adds them to `rows`.

        Returns whether any is new, so that PostgreSQL must run the statement again.
        """
        position_by_id = {stored.table.id: position for position, stored in enumerate(self._plan.tables)}
        count_before = sum(map(len, rows))
        for read_plan, fetched in zip(
            outcome.dependent_reads, await self._reads.fetch(outcome.dependent_reads), strict=True
        ):
            rows[position_by_id[read_plan.table.id]].update(dict.fromkeys(fetched.packed))
        return sum(map(len, rows)) > count_before

    def _bounded(self, rows: list[dict[bytes, None]]) -> list[PackedRows]:
        """Returns each table's rows as a list. Raises an overflow if they are too many for one task."""
        sizes = [sum(map(len, table_rows)) for table_rows in rows]
        if sum(sizes) > MAX_GATHERED_BYTES:
            raise too_many_rows([self._plan.tables[sizes.index(max(sizes))].table])
        return [list(table_rows) for table_rows in rows]


class ExternalExecutor(GatherExecutor):
    """Runs the statement of `parent` again, with its large tables in temporary files and only the columns that it uses.

    Files must not repeat a row. So they hold the rows of a table's only scan, or else the whole table."""

    def __init__(self, parent: GatherExecutor) -> None:
        gathered = msgspec.structs.replace(parent._gathered, page=None)
        super().__init__(
            parent._gateway, parent._reads, parent._context.statement, parent._bound, gathered, parent._catalog_ts
        )
        self._plan = parent._plan
        self._checks = parent._checks
        self._spools = parent._spools
        self._ranges = parent._ranges
        self._scan_order = parent._scan_order
        self._directory = directory_of(self._reads.user, self._gateway.statements.seed())
        self._files: list[list[str]] = [[] for _ in self._plan.tables]  # the names of each table's files
        self._complete: set[int] = set()  # the tables whose files have all their rows

    async def run_external(self, scans: dict[int, Fetched], empty_result: bytes = b"") -> GatherResult:
        """Reads the scans, evaluates the statement, writes its changes, and deletes the files.

        For one page of a result, the caller passes the rows of one of the `scans`, and an `empty_result` with the
        cursor that follows the page.
        """
        if self._row_marks:
            self._require_range_locks()
        self._reads.start_over()
        self._reads.source = "the gathered rows, from temporary files"
        try:
            await self._read_scans(scans)
            outcome = await self._evaluate(scans, True, self._bound.is_explained, empty_result)
            await self._write(outcome)
            return outcome
        finally:
            self._gateway.spool.delete(self._directory)

    def _may_spool(self, prior_result: bytes) -> bool:
        return self._gathered.may_spool

    def _require_range_locks(self) -> None:
        """Gives up a search in a snapshot, so that the statement runs again and locks all that it searches.

        Call it if rows in temporary files need locks. They are too many to lock them one by one.
        """
        if self._reads.searches is not None:
            raise Restart(Reason.SEARCH_ABANDONED)

    async def _read_scans(self, by_scan: dict[int, Fetched]) -> None:
        """Reads the scans that `by_scan` lacks.

        It adds the rows of small ones to it, where they restrict later scans, and writes those of large ones to files.
        """
        plan = self._plan
        # It keeps to the order that the statistics have chosen for the try in memory, as far as that has come.
        order = list(dict.fromkeys(self._scan_order + [number for numbers in plan.rounds for number in numbers]))
        for number in order:
            table = plan.scans[number].table
            if number in by_scan or table in self._complete:
                continue
            if plan.scans[number].first_by is not None and (first := await self._first_row(number)) is not None:
                by_scan[number] = first
                continue
            scan = self._scan(msgspec.structs.replace(self._locate(number, by_scan), order=[]))
            page = await scan.next_page()
            if scan.is_done and page.size + sum([fetched.size for fetched in by_scan.values()]) <= MAX_IN_MEMORY_BYTES:
                by_scan[number] = page
            elif [plan.scans[scan_number].table for scan_number in order].count(table) == 1:
                await self._write_to_files(table, scan, page)
            else:
                await self._write_table_to_files(table)

    async def _first_row(self, number: int) -> Fetched | None:
        """Reads a scan that needs only its first rows. Returns None if they are too wide to stay in memory."""
        first = await self._read_scan(number)
        return first if first.size <= MAX_IN_MEMORY_BYTES // len(self._plan.scans) else None

    def _scan(self, read: PlanRead) -> TableScan:
        """Returns a reader of pages that have only the columns which the statement uses."""
        read.projection = self._plan.projections.get(read.scan.table, ())
        return TableScan(self._reads, read, self._context.max_rows)

    async def _write_table_to_files(self, table: int) -> None:
        """Writes all rows of a table to files, under locks that are strong enough for all its scans."""
        plan = self._plan
        scans = [scan for scan in self._plan.scans if scan.table == table]
        writes = table in plan.written or any(scan.writes for scan in scans)
        wait = WaitPolicy.NOWAIT if any(scan.wait == WaitPolicy.NOWAIT for scan in scans) else WaitPolicy.WAIT
        context = ReadContext(self._context.statement, self._context.shards, writes, wait)
        if any(scan.wait == WaitPolicy.SKIP_LOCKED for scan in scans):
            self._require_range_locks()
        if self._reads.searches is not None:
            context = ReadContext(self._context.statement, self._context.shards, at_snapshot=True)
        reader = self._scan(PlanRead(context, plan.tables[table], Scan(table), [], []))
        page = await reader.next_page()
        await self._write_to_files(table, reader, page)
        self._complete.add(table)

    async def _write_to_files(self, table: int, scan: TableScan, page: Fetched) -> None:
        """Replaces the table's files with `page` and the remaining pages of `scan`."""
        files = self._files[table]
        files.clear()
        while True:
            if page.packed:
                files.append(f"{self._directory}/{table}.{len(files)}")
                await self._reads.compute(WriteTempFile(files[-1], page.packed))
            if scan.is_done:
                return
            page = await scan.next_page()

    async def _compute(self, work: EvaluateGathered, rows: list[dict[bytes, None]]) -> GatherResult:
        for table in self._complete:
            rows[table].clear()
        task = EvaluateExternal(msgspec.structs.replace(work, rows=self._bounded(rows)), self._files, self._directory)
        outcome: GatherResult = await self._reads.compute(task)
        return outcome

    async def _lock_chosen(self, outcome: GatherResult, scans: dict[int, Fetched]) -> None:
        """Locks the rows that SKIP LOCKED has chosen, which are in files, or raises _RetrySkipLocked.

        It goes on after a row that has changed, so that fewer can change before the next try.
        """
        has_changed = False
        for name in () if self._bound.is_explained else outcome.locked_files:
            chosen = msgspec.msgpack.decode(await self._reads.compute(ReadTempFile(name)), type=ChosenRows)
            if any(self._plan.tables[table].table.id == chosen.read.table.id for table in self._complete):
                continue  # a large cascade or upsert has locked the whole table
            (locked,) = await self._reads.fetch([chosen.read])
            if not await self._reads.compute(SameRows(chosen.read.table, [chosen.packed], locked.packed)):
                has_changed = True
        if has_changed:
            raise _RetrySkipLocked(1)

    async def _add_dependent_rows(self, outcome: GatherResult, rows: list[dict[bytes, None]]) -> bool:
        """Works as in the base class, but reads a whole table into files if too many of its rows are concerned."""
        has_more = False
        for table, stored in enumerate(self._plan.tables):
            plans = [read_plan for read_plan in outcome.dependent_reads if read_plan.table.id == stored.table.id]
            is_needed = stored.table.id in outcome.needed_tables
            count_before = len(rows[table])
            if not (plans or is_needed):
                continue
            if table in self._complete:
                self._require_range_locks()
            elif is_needed or not await self._add_if_few(plans, table, rows):
                self._require_range_locks()
                rows[table].clear()
                await self._write_table_to_files(table)
                has_more = True
            has_more = has_more or len(rows[table]) > count_before
        return has_more

    async def _add_if_few(self, plans: list[ReadPlan], table: int, rows: list[dict[bytes, None]]) -> bool:
        """Adds the rows of the read plans to those of the table. Returns False if they do not fit in memory."""
        try:
            for fetched in await self._reads.fetch(plans):
                rows[table].update(dict.fromkeys(fetched.packed))
        except TooLarge as error:
            if not is_overflow(error.info):
                raise
            return False
        return sum([len(packed) for table_rows in rows for packed in table_rows]) <= MAX_IN_MEMORY_BYTES


class PageExecutor(GatherExecutor):
    """Runs a SELECT for one page of its result. The page ends with a cursor that names its last row, so any node can
    serve the next one.

    The pages follow the order of one scan, the plan's `stream`. A page that is too large is tried again with fewer
    rows, and the following pages grow back. The smallest page has a single row. It first reads only the sort keys of
    each shard's next row, and then the one row that comes first, so that only one large row is transferred. If even
    that row joins too many others, the page goes through temporary files.
    """

    async def _run_unpaged(self) -> GatherResult:
        return await self._fitting_page(is_external=False)

    async def _evaluate_externally(self) -> GatherResult:
        if self._last or self._shards:
            return await self._fitting_page(is_external=True)
        # This is the first page, so it computes the whole result, and the later pages come from files (spool.py).
        # Otherwise each page might write a table to files again.
        return await ExternalExecutor(self).run_external({})

    async def _fitting_page(self, is_external: bool) -> GatherResult:
        """Reads the request's cursor, and tries smaller and smaller pages until one fits."""
        page = self._gathered.page
        stream = self._plan.stream
        assert page is not None, "the statement asks for a page"
        assert stream is not None, "its result can be split"
        self._stream = stream
        self._table = self._plan.tables[self._plan.scans[stream.scan].table].table
        self._last: list[Any] = []  # the sort keys of the previous page's last row
        self._rows = min(max(page.rows, 1), MAX_PAGE_ROWS)
        named = self._context.shards.live_within(int(page.shard[1:])) if page.shard else []
        self._shards = [f"s{shard}" for shard in named]  # empty unless the request asks for the rows of one shard
        self._may_use_index = True
        if page.after:
            cursor = read_cursor(unseal(self._gateway.host.signing_secret, page.after), self._table, stream.order)
            self._last = cursor.last
            self._rows = min(self._rows, 2 * cursor.rows)
            # now() shows the same time on all pages.
            clocks = [max(cursor.now_us, self._gathered.statement_us), cursor.now_us]
            self._gathered = msgspec.structs.replace(self._gathered, values=self._gathered.values[:-CLOCKS] + clocks)
        while True:
            try:
                return await self._page(is_external)
            except TooLarge:
                if self._is_smallest:
                    raise
                self._rows = max(1, self._rows // LIMIT_GROWTH)
                self._may_use_index = False

    async def _page(self, is_external: bool) -> GatherResult:
        """Runs the statement for the next rows of the stream, and ends its result with the cursor that follows them."""
        stream = self._stream
        scans = (
            {stream.scan: await self._read_scan(stream.scan)} if is_external else await self._gather({}, stream.scan)
        )
        work = NextRows(self._table, scans[stream.scan].packed, stream.order, self._last, self._rows_per_shard)
        packed, last = await self._reads.compute(work)
        scans[stream.scan] = Fetched([RowBatch("", 1, packed, None)])
        # The smallest page has read only the keys so far.
        if self._is_smallest:
            parts = await self._reads.compute(RereadRows(self._context, self._table, [packed]))
            (scans[stream.scan],) = await self._reads.fetch([ReadPlan(self._context, self._table, parts, "by key")])
        cursor = PageCursor(self._table.id, stream.order, last, self._rows, self._gathered.values[-1])
        end = END_OF_SHARD if self._shards else b""
        following = seal(self._gateway.host.signing_secret, msgspec.msgpack.encode(cursor)) if last else end
        empty = Result(list(self._bound.columns), next=following)
        if is_external:
            return await ExternalExecutor(self).run_external(scans, msgspec.msgpack.encode(empty))
        return await self._evaluate(scans, is_last=True, prior_result=msgspec.msgpack.encode(empty))

    @property
    def _is_smallest(self) -> bool:
        """Returns whether the page cannot shrink any further."""
        return self._rows == 1 and not self._may_use_index

    @property
    def _rows_per_shard(self) -> int:
        return max(1, self._rows // len(self._shards or self._context.shards.live))

    def _locate(self, number: int, by_scan: dict[int, Fetched]) -> PlanRead:
        """Works as in the base class, but limits the stream to the rows of this page."""
        locate = super()._locate(number, by_scan)
        if number == self._stream.scan:
            locate.order = self._stream.order
            locate.limit = self._rows_per_shard
            locate.last = self._last
            locate.stored = locate.stored if self._may_use_index else IndexedTable(self._table)
            locate.shards = self._shards
            if self._is_smallest:  # later scans need the columns by which they are joined
                sources = [equal.source for scan in self._plan.scans for equal in scan.equal if equal.source]
                locate.projection = (
                    *(sort_key.column for sort_key in locate.order),
                    *(column for source_scan, column in sources if source_scan == number),
                )
        return locate


class RestoreExecutor(GatherExecutor):
    """Writes the rows of a backup, which need no other rows (nodes/postgres/execution/restoring.py)."""

    async def _run_at_any_size(self) -> GatherResult:
        task = RestoreRows(self._context, self._gathered, self._gateway.statements.seed())
        outcome: GatherResult = await self._reads.compute(task)
        if outcome.is_stale:
            raise StalePlan(0)
        await self._write(outcome)
        outcome.result = msgspec.Raw(msgspec.msgpack.encode(Result(row_count=outcome.row_count)))
        return outcome
