"""Has PostgreSQL evaluate a statement with known scans (docs/architecture/sql.md#gathered-statements).

The gateway reads the rows of each scan (scans.py). A worker process loads them into the embedded PostgreSQL, runs the
statement, and returns its result and the writes that it amounts to.

    gather rows ── PostgreSQL evaluates ── read the rows that its changes concern ── write
                        ^                                │
                        └───── if there are new ones ────┘

The rows are `in_memory`, `on_cached_tables` or `in_files` (row_set.py). executor.py tries these ways in turn.
"""

from __future__ import annotations

from functools import partial

import msgspec

from nodes.core.limits import is_overflow
from nodes.core.txn.messages import concurrent_update, is_concurrent_update
from nodes.gateway.execution.dependent_locks import lock_dependent
from nodes.gateway.execution.foreign_rows import ForeignRows, may_be_false
from nodes.gateway.execution.postgres_runs import WHOLE, Part, PostgresRuns
from nodes.gateway.execution.result_pages import ResultPage
from nodes.gateway.execution.row_marks import lock_chosen
from nodes.gateway.execution.row_set import GatheredRows, may_use_cache
from nodes.gateway.execution.scans import ScanReader
from nodes.gateway.execution.shard_reads import Fetched, TablePages
from nodes.gateway.execution.state import Execution
from nodes.gateway.execution.statements import try_inline
from nodes.gateway.execution.supply_loop import evaluate
from nodes.postgres.execution.evaluation import EvaluateGathered
from nodes.postgres.execution.external import ChosenRows, EvaluateExternal
from nodes.postgres.execution.messages import GatherResult
from nodes.sql.gather.conflicts import expected_reads
from nodes.sql.gather.ordered_ranges import LIMIT_GROWTH, FirstRows, after_skipping
from nodes.sql.gather.reads import ReadPlan
from nodes.sql.gather.rows import PackedRows
from nodes.sql.gather.scan_order import names_one_row
from nodes.sql.gather.steps import ComputeValues, NewRows, RereadRows
from nodes.sql.locks import LockMode
from nodes.sql.plans.gathered import GatherPlan
from nodes.sql.text import identifiers_in
from nodes.sql.time_budget import length_of
from txstore.errors import BadRequest, Conflict, ConstraintViolation, StoreError, TooLarge
from txstore.protocol.effects import compacted

PAGE_ROWS = 500  # on each shard, for a write that runs page by page
PAGES_SAVEPOINT = "pages".ljust(64)  # no client can use so long a name
PAGE_SAVEPOINT = "page".ljust(64)

_split_rows = msgspec.json.Decoder(list[msgspec.Raw]).decode  # splits packed rows without decoding their values


class _RetrySkipLocked(Exception):
    """Signals that SKIP LOCKED must read again, `growth` times as many rows. Nothing was written."""

    def __init__(self, growth: int) -> None:
        self.growth = growth


async def on_cached_tables(execution: Execution) -> GatherResult | None:
    """Runs the statement on this node's copies of its tables. Returns None if they cannot serve it."""
    rows = GatheredRows(execution)
    if not rows.find_copies():
        return None
    return await rows.run_on_copies(PostgresRuns(execution, rows, execution.bound.is_explained).work)


def _may_need_pages(plan: GatherPlan) -> bool:
    """Returns whether a write can run page by page, over more than one row."""
    if plan.paged_scan < 0:
        return False
    scan = plan.scans[plan.paged_scan]
    return not names_one_row(plan.tables[scan.table].table, scan)


class Gathering:
    """Reads a statement's rows, has PostgreSQL evaluate it on them, and writes its changes."""

    def __init__(self, execution: Execution) -> None:
        page = execution.gathered.page
        self._execution = execution
        self._page = None if page is None else ResultPage(execution, page)
        self._reader = ScanReader(execution)
        self._loaded_rows = 0  # by all evaluations in memory

    async def in_memory(self) -> GatherResult | None:
        """Runs the statement without temporary files. Returns None after an overflow, which leaves no writes behind."""
        execution = self._execution
        access = execution.reads.access
        try:
            if self._page is not None:
                return await self._for_page(self._page, in_files=False)
            if not _may_need_pages(execution.plan) or execution.bound.is_explained or not access.takes_locks:
                outcome = await self._at_once()
                self._tell_cache()
                return outcome
            with access.atomic(PAGES_SAVEPOINT):
                return await self._write_in_pages()
        except TooLarge as error:
            if not is_overflow(error.info):
                raise
        execution.checks.clear()
        return None

    def _tell_cache(self) -> None:
        execution = self._execution
        if may_use_cache(execution):
            tables = [stored.table for stored in execution.plan.tables]
            # A row costs about as much if it is looked up, and then fails the filter.
            row_count = max(self._loaded_rows, execution.reads.lookup_count)
            execution.gateway.table_cache.record_gathered(execution.bound.text, tables, execution.reads.user, row_count)

    async def in_files(self) -> GatherResult:
        """Runs the statement with its large tables in temporary files.

        For the first page, it computes the whole result, and the later pages come from files (spool.py). Otherwise each
        page might write a table to files again.
        """
        self._execution.allow_files()
        if self._page is not None and not self._page.begins_result:
            return await self._for_page(self._page, in_files=True)
        while True:
            try:
                return await self._through_files({}, WHOLE)
            except _RetrySkipLocked:
                pass

    async def _at_once(self) -> GatherResult:
        """Gathers all rows at once, evaluates the statement, and writes its changes.

        With ORDER BY … LIMIT it reads only the first rows of one table. A join or a filter may leave too few of them,
        so it reads more of them, until the result is full or the table has no more.
        """
        execution = self._execution
        top_n = execution.plan.top_n
        first_rows: FirstRows | None = None
        if top_n is not None:
            wanted, offset = await execution.reads.compute(ComputeValues(top_n.limit, execution.gathered.values))
            first_rows = FirstRows(execution.plan, wanted or 0, offset or 0)
        scans: dict[int, Fetched] = {}
        while True:
            if first_rows is None:
                scans = await self._reader.gather({}, {}, -1)
            else:
                scans = await self._reader.gather_first(first_rows, scans)
            try:
                outcome = await self._evaluation(scans, WHOLE).run(first_rows)
            except _RetrySkipLocked as retry:
                if first_rows is not None:
                    first_rows.limit *= retry.growth
                continue
            except BadRequest, ConstraintViolation:
                if top_n is None or first_rows is None or not (top_n.is_shared and scans[top_n.scan].is_truncated):
                    raise
                first_rows.grow(None, False)  # the cause may be another scan's row, whose partners are missing
                continue
            await execution.write(outcome)
            if top_n is None or first_rows is None or not scans[top_n.scan].is_truncated or outcome.locked:
                break
            row_count = await self._reader.count_own_results(top_n, scans, outcome)
            if row_count is not None and row_count >= first_rows.wanted:
                break
            first_rows.grow(row_count, scans[top_n.scan].is_skipping)
        if execution.bound.is_explained:
            return await self._evaluation(scans, WHOLE, explains=True).run(first_rows)
        return outcome

    async def _write_in_pages(self) -> GatherResult:
        """Runs a write for one page of rows after the other, so that no process needs memory for all of them."""
        execution = self._execution
        plan = execution.plan
        table = plan.tables[plan.scans[plan.paged_scan].table].table
        pages = TablePages(table, (0, *execution.context.shards.live), PAGE_ROWS)
        part = WHOLE
        while True:
            try:
                scans = await self._reader.gather_page(pages)
                is_last = not pages.remaining_after(scans[plan.paged_scan])
                outcome = await self._evaluation(scans, part._replace(is_last=is_last)).run()
            except TooLarge as error:
                pages.shrink(error)
                continue
            outcome = await self._write_page(outcome, scans[plan.paged_scan], part._replace(is_last=is_last))
            pages.advance(scans[plan.paged_scan])
            outcome.effects = compacted(part.effects + outcome.effects)
            if not pages.after:
                return outcome
            part = Part(bytes(outcome.result), False, part.written_pages + 1, outcome.effects)

    async def _write_page(self, outcome: GatherResult, page: Fetched, part: Part) -> GatherResult:
        """Writes the `outcome` of one page, and returns the outcome that counts.

        If another transaction has changed one of its rows, READ COMMITTED would begin the whole statement anew, and so
        might never finish a table that is in use. So if a statement scans only the table that it writes, a later page
        is evaluated again instead, as in PostgreSQL. The source of an INSERT must keep to one snapshot.
        """
        execution = self._execution
        writer = execution.reads.access.writer
        scans = execution.plan.scans
        scans_only_target = len(scans) == 1 and scans[0].table in execution.plan.written
        may_repeat = scans_only_target and part.written_pages > 0
        if not may_repeat or writer is None or writer.snapshot is None or writer.repeatable_ts:
            await execution.write(outcome)
            return outcome
        try:
            with writer.atomic(PAGE_SAVEPOINT):
                await execution.write(outcome)
            return outcome
        except Conflict as error:
            if not is_concurrent_update(error.info):
                raise
        with writer.without_snapshot():
            outcome = await self._on_latest_versions(outcome, page, part)
            await execution.write(outcome)
        return outcome

    async def _on_latest_versions(self, outcome: GatherResult, page: Fetched, part: Part) -> GatherResult:
        """Locks the rows that `outcome` changes, and evaluates the page again with their latest versions.

        All other rows stay as in the snapshot, so one that has failed the filter there is neither locked nor changed.
        A volatile filter may still choose further rows, which are then treated likewise. Raises `concurrent_update`
        if a row is gone, because it may have got another key.
        """
        execution = self._execution
        reads = execution.reads
        table = execution.plan.tables[execution.plan.scans[0].table].table
        context = msgspec.structs.replace(execution.context, writes=True, row_mode=LockMode.NX)
        while True:
            parts = await reads.compute(RereadRows(context, table, page.packed, (), outcome.steps, is_written=True))
            (latest,) = await reads.fetch([ReadPlan(context, table, parts, "by key")])
            fragments = [fragment for of_shard in parts.values() for fragment in of_shard]
            key_count = len({key for fragment in fragments for key in fragment.locked_keys(table.id)})
            if sum([batch.row_count for batch in latest.batches]) < key_count:
                raise concurrent_update()
            if not await reads.compute(NewRows(table, page.packed, latest.packed)):
                return outcome
            page = Fetched(page.batches + latest.batches)  # the later version of a row counts
            outcome = await self._evaluation({0: page}, part).run()

    async def _for_page(self, page: ResultPage, in_files: bool) -> GatherResult:
        """Runs a SELECT for smaller and smaller pages of its result, until one fits."""
        page.start_over()
        while True:
            try:
                scans, empty_result = await page.read(self._reader, only_stream=in_files)
                part = Part(empty_result, True, 0, [])
                return await (self._through_files(scans, part) if in_files else self._evaluation(scans, part).run())
            except TooLarge as error:
                page.shrink(error)

    async def _through_files(self, scans: dict[int, Fetched], part: Part) -> GatherResult:
        """Reads the scans that `scans` lacks, evaluates the statement, writes its changes, and deletes the files."""
        execution = self._execution
        rows = GatheredRows(execution, may_use_files=True)
        execution.marks.start_over()
        execution.reads.start_over()
        execution.reads.source = "the gathered rows, from temporary files"
        try:
            await self._reader.gather_large(scans, rows)
            runs = PostgresRuns(execution, rows, execution.bound.is_explained, part)
            outcome = await _Evaluation(execution, self._reader, runs, rows, scans).run()
            await execution.write(outcome)
            return outcome
        finally:
            rows.delete_files()

    def _evaluation(self, scans: dict[int, Fetched], part: Part, explains: bool = False) -> _Evaluation:
        """Returns an evaluation in memory."""
        execution = self._execution
        rows = GatheredRows(execution)
        self._loaded_rows += sum([batch.row_count for fetched in scans.values() for batch in fetched.batches])
        return _Evaluation(execution, self._reader, PostgresRuns(execution, rows, explains, part), rows, scans)


class _Evaluation:
    """One evaluation over the rows of the `scans`, which it adds to `rows`. It supplies what its runs lack."""

    def __init__(
        self,
        execution: Execution,
        reader: ScanReader,
        runs: PostgresRuns,
        rows: GatheredRows,
        scans: dict[int, Fetched],
    ) -> None:
        self._execution = execution
        self._reader = reader
        self._runs = runs
        self._rows = rows
        self._scans = scans
        self._needed = 0  # the rows that SKIP LOCKED must lock to fill its LIMIT
        self._foreign: ForeignRows | None = None  # after an error
        for number, fetched in scans.items():
            rows.add(execution.plan.scans[number].table, fetched.packed)
        runs.work.scanned = [len(table_rows) for table_rows in rows.in_memory]
        if skipped := sum([fetched.skipped for fetched in scans.values()]):
            runs.work.gathered = after_skipping(execution.gathered, skipped)

    async def run(self, first_rows: FirstRows | None = None) -> GatherResult:
        """Has PostgreSQL run the statement until it has seen every row that matters, and locks the rows that it has
        locked.

        It writes no row, and it raises the statement's error or _RetrySkipLocked.
        """
        execution = self._execution
        if first_rows is not None:
            self._needed = first_rows.wanted + first_rows.offset
        await self._add_conflicting_rows()
        outcome: GatherResult = await evaluate(execution.reads, await self._task(), self._supply)
        if outcome.error is not None and execution.plan.skip_locked_scans and self._truncated_table() >= 0:
            raise _RetrySkipLocked(LIMIT_GROWTH)  # the cause may be that a subquery has found too few rows
        await self._runs.lock_marked(outcome)
        await self._runs.conclude(outcome)
        return outcome

    async def _add_conflicting_rows(self) -> None:
        """Reads the rows that ON CONFLICT may find, as far as the event loop can compute their keys."""
        execution = self._execution
        keys = execution.plan.inserted_keys
        if keys is None or execution.bound.is_explained or self._rows.directory:
            return
        values = execution.gathered.values
        plan_reads = partial(expected_reads, execution.context, execution.plan, keys, values)
        if read_plans := try_inline(length_of(values), plan_reads):
            await self._reader.add_missing(read_plans, set(), self._rows)

    async def _task(self) -> EvaluateGathered | EvaluateExternal:
        work = self._runs.work
        work.context = self._execution.context
        work.marked_tables = list(self._execution.marks.by_table)
        work.seq_states = (await self._execution.sequence_ranges()).starts
        return self._rows.task(work)

    async def _supply(self, outcome: GatherResult) -> EvaluateGathered | EvaluateExternal | None:
        """Gets the values of sequences that a run has lacked, or else the rows that its changes concern."""
        execution = self._execution
        plan = execution.plan
        # The times of the new rows stay. But among several rows, DO UPDATE could get one from before its lock.
        if outcome.row_count <= 1 or "update" not in identifiers_in(plan.sql):
            self._runs.work.clock_readings = outcome.clock_readings
        if not plan.tables:
            self._runs.keep_for_restart(outcome.clock_readings)
        if outcome.error is not None and is_overflow(outcome.error):
            raise StoreError.of(outcome.error)
        if plan.sequences and not plan.skip_locked_scans and outcome.error is None:
            # The locks come first, so that statements on the same row draw values in the order in which they run.
            await self._runs.lock_marked(outcome)
        ranges = await execution.sequence_ranges()
        needs_another = await ranges.extend_if_exhausted(outcome.seq_states)
        if not needs_another:
            if outcome.locked or outcome.locked_files:
                await self._lock_chosen(outcome)
            needs_another = await self._add_dependent_rows(outcome)
        if not needs_another and may_be_false(outcome.error):
            needs_another = await self._doubt_error(outcome)
        self._runs.note_files(outcome, is_last=not needs_another)
        return await self._task() if needs_another else None

    async def _add_dependent_rows(self, outcome: GatherResult) -> bool:
        """Reads the rows that the changes of a run concern, and returns whether another run must follow."""
        execution = self._execution
        first = [read for read in outcome.dependent_reads if not read.finds_violations]
        last = [read for read in outcome.dependent_reads if read.finds_violations]
        needs_another = await self._reader.add_missing(first, outcome.needed_tables, self._rows)
        if last and not needs_another:
            needs_another = await self._add_violating_rows(last)
        await lock_dependent(execution.reads, outcome, self._rows, has_all_rows=not needs_another)
        return needs_another

    async def _add_violating_rows(self, reads: list[ReadPlan]) -> bool:
        """Carries out reads that have `ReadPlan.finds_violations`, and returns whether another run must follow.

        REPEATABLE READ must not show a run the rows that are newer than its snapshot. If it meets one, the next run
        leaves the comparison to checks, which follow its writes. The reads keep their locks even so.
        """
        execution = self._execution
        try:
            return await self._reader.add_missing(reads, set(), self._rows)
        except Conflict as error:
            writer = execution.reads.access.writer
            if writer is None or not (writer.repeatable_ts and is_concurrent_update(error.info)):
                raise
        execution.reads.start_over()
        execution.context = msgspec.structs.replace(execution.context, compares_after_writes=True)
        return True

    async def _doubt_error(self, outcome: GatherResult) -> bool:
        """Returns whether another run may avoid the error of this one, and prepares it."""
        plan = self._execution.plan
        if self._foreign is None:
            self._foreign = ForeignRows(self._execution, self._reader, self._rows)
            self._foreign.add_scans()
        # Further rows of these tables would count as part of the LIMIT or of the page.
        closed = {plan.scans[number].table for number in plan.limited_scans}
        if plan.top_n is not None and self._execution.gathered.page is None and self._truncated_table() < 0:
            closed.discard(plan.scans[plan.top_n.scan].table)
        has_added = await self._reader.add_missing(await self._foreign.partner_reads(closed), set(), self._rows)
        return self._foreign.use_indexes(outcome.error, self._runs.work) or has_added

    def _truncated_table(self) -> int:
        """Returns the table of which a LIMIT has left out rows, or -1."""
        plan = self._execution.plan
        if plan.top_n is None or plan.top_n.scan not in self._scans or not self._scans[plan.top_n.scan].is_truncated:
            return -1
        return plan.scans[plan.top_n.scan].table

    async def _lock_chosen(self, outcome: GatherResult) -> None:
        """Locks the rows that SKIP LOCKED has chosen.

        Raises _RetrySkipLocked if it has read too few, or if one of them is taken or has changed. It first goes through
        all files, so that fewer rows can change before the next try.
        """
        execution = self._execution
        # Each entry of `locked` begins with the number of rows that PostgreSQL has locked in that table.
        if outcome.locked and (table := self._truncated_table()) >= 0 and outcome.locked[table][0] < self._needed:
            raise _RetrySkipLocked(LIMIT_GROWTH)
        if execution.bound.is_explained:
            return
        has_all = True
        if outcome.locked:
            offered = {
                execution.plan.scans[number].table: list(unlocked.untruncated or unlocked.packed)
                for number, unlocked in self._scans.items()
            }
            counts = [count for count, _ in outcome.locked.values()]
            plans = [read_plan for _, read_plan in outcome.locked.values()]
            has_all = await self._lock_all(plans, [offered[position] for position in outcome.locked], counts)
        for name in outcome.locked_files:
            chosen = await execution.reads.read_file(name, ChosenRows)
            # Such a table is locked, or has marks (`ScanReader.read_whole`).
            if self._rows.position_of(chosen.read.table.id) in self._rows.whole:
                continue
            if not await self._lock_all([chosen.read], [[chosen.packed]], [len(_split_rows(chosen.packed))]):
                has_all = False
        if not has_all:
            raise _RetrySkipLocked(1)

    async def _lock_all(self, chosen: list[ReadPlan], offered: list[PackedRows], counts: list[int]) -> bool:
        """Returns whether `lock_chosen` has got as many rows as `counts` says, and none has changed."""
        reads = self._execution.reads
        locked = await lock_chosen(reads, chosen, offered, reads.fetch)
        return not locked.has_changed and all(got >= count for got, count in zip(locked.counts, counts, strict=True))
