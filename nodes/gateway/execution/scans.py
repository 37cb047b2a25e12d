"""Decides how the scans of a gathered statement are read, and reads them. Start reading at `gather`.

A *scan* says which rows of one table PostgreSQL's plan may need. The scans are read in rounds, so that the rows of
earlier ones restrict later ones (nodes/sql/gather/scan_order.py). Every read belongs to the statement's transaction, so
the statement is serializable without lock rules of its own.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from itertools import takewhile

import msgspec

from nodes.core.limits import is_overflow
from nodes.gateway.execution.candidates import CandidateFinder
from nodes.gateway.execution.match_reads import finds_few_rows, first_matches
from nodes.gateway.execution.recursive_reads import reachable_rows
from nodes.gateway.execution.row_set import MAX_GATHERED_BYTES, MAX_IN_MEMORY_BYTES, GatheredRows
from nodes.gateway.execution.shard_reads import Fetched, IndexUnusable, RowBatch, TablePages, TableScan, too_many_rows
from nodes.gateway.execution.state import Execution
from nodes.gateway.execution.union_searches import with_unions
from nodes.gateway.failures.restarts import Reason, Restart
from nodes.postgres.execution.messages import GatherResult
from nodes.sql.gather import scan_order
from nodes.sql.gather.ordered_ranges import FirstRows, Window
from nodes.sql.gather.planner import searches_index
from nodes.sql.gather.read_context import ReadContext, context_of
from nodes.sql.gather.reads import ReadPlan
from nodes.sql.gather.steps import CountOwnResults, EstimateScans, PlanRead, TakeTopN
from nodes.sql.locks import WaitPolicy
from nodes.sql.plans.bound import GatherStatement
from nodes.sql.plans.gathered import IndexedTable, Scan, TopN
from txstore.errors import TooLarge

INCOMPLETE_MARGIN = 2  # `_cut` keeps this many times the rows of a LIMIT, if a filter or a join may still discard some
MIN_CUT_RATIO = 4  # it cuts only this many times those rows, because it risks another try

Limits = dict[int, Callable[[PlanRead], None]]
"""Maps the number of a scan to the function that limits its read to the first rows, or to those of one page."""


async def add_unions(execution: Execution) -> GatherStatement:
    """Restricts the scans by the unions of searches that are worth it, and returns the statement with that plan.

    Raises IndexUnusable if only a union could have helped, and the shards can run the statement.
    """
    gathered = execution.gathered
    if not gathered.plan.unions:
        return gathered
    execution.plan = await with_unions(execution.reads, execution.context, gathered)
    if execution.plan is not gathered.plan:
        return msgspec.structs.replace(gathered, plan=execution.plan)
    if execution.bound.fragments and not searches_index(execution.plan):
        raise IndexUnusable
    return gathered


class ScanReader:
    """Reads the scans of an execution's plan. Each `by_scan` maps the numbers of scans to their rows."""

    def __init__(self, execution: Execution) -> None:
        self._execution = execution
        self._reads = execution.reads
        self._candidates = CandidateFinder(execution)
        self._order: list[int] = []  # of the scans whose reads have begun
        self._uncut: Fetched | None = None  # all rows of the scan of a LIMIT, if `_cut` has kept only the first ones

    # -- into memory

    async def gather(self, by_scan: dict[int, Fetched], limits: Limits, leading: int) -> dict[int, Fetched]:
        """Adds the rows of the scans that `by_scan` lacks, round by round, and returns it.

        `leading` is as in `scan_order.by_form`. Raises an overflow if the rows are too many, and IndexUnusable if an
        index is of no use and the shards can run the statement.
        """
        execution = self._execution
        has_union = execution.plan is not execution.gathered.plan
        while planned := await self._next_round(by_scan, limits, leading):
            read_plans: dict[int, ReadPlan] = {}
            for number, read in planned.items():
                rows_or_plan = await self._rows_or_plan(number, read)
                if isinstance(rows_or_plan, ReadPlan):
                    read_plans[number] = rows_or_plan
                else:
                    by_scan[number] = rows_or_plan
            numbers = list(read_plans)
            self._order += [number for number in numbers if number not in self._order]
            plans = list(read_plans.values())
            all_fetched = await self._reads.fetch(plans, may_scan=has_union or not execution.bound.fragments)
            for number, fetched in zip(numbers, all_fetched, strict=True):
                read = planned[number]
                by_scan[number] = await self._cut(number, read, fetched) if read.tries == 1 else fetched
            # It allows twice the bytes here, because rows that several scans have found reach PostgreSQL only once.
            if sum([fetched.size for fetched in by_scan.values()]) > 2 * MAX_GATHERED_BYTES:
                raise too_many_rows([read_plan.table for read_plan in plans])
        return by_scan

    async def _rows_or_plan(self, number: int, read: PlanRead) -> Fetched | ReadPlan:
        """Returns the rows of a scan that needs rounds of its own, or else its read plan for a common round."""
        whole: ReadPlan | None = None
        if (wanted := read.scan.first_matches) is not None:
            read.statistics = self._reads.estimator.of(read.stored.table)
            # Without keys, the first rows take only one read, so no estimate that may be wrong should prevent it.
            whole = await self._read_plan(read) if wanted.column >= 0 else None
            if whole is not None and finds_few_rows(whole):
                return whole
            if (first := await first_matches(self._reads, read)) is not None:
                return first
        if read.scan.recursion and (reached := await reachable_rows(self._reads, number, read)) is not None:
            return reached
        return await self._read_plan(read) if whole is None else whole

    async def _read_plan(self, read: PlanRead) -> ReadPlan:
        read_plan: ReadPlan = await self._reads.compute(read)
        return read_plan

    async def gather_first(self, first_rows: FirstRows, last_try: dict[int, Fetched]) -> dict[int, Fetched]:
        """Works like `gather` for ORDER BY … LIMIT, which needs only the `first_rows` of one scan."""
        plan = self._execution.plan
        top_n = plan.top_n
        assert top_n is not None, "the statement has a LIMIT"
        limited = top_n.scan
        # The scans before the limited one do not depend on it. But SKIP LOCKED reads no snapshot.
        earlier = {} if plan.skip_locked_scans else dict(takewhile(lambda item: item[0] != limited, last_try.items()))
        if last_try and self._uncut is not None:
            earlier[limited] = self._uncut
        limits: Limits = {limited: partial(_limit_to_first, top_n, first_rows)}
        return await self.gather(earlier, limits, -1 if last_try else limited)

    async def _cut(self, number: int, read: PlanRead, fetched: Fetched) -> Fetched:
        """Keeps only the first rows for the first try of a LIMIT, if no index has given the order, and so the scan has
        found far more. The later scans then get fewer keys.
        """
        plan = self._execution.plan
        limit = read.limit * (1 if read.scan.is_complete else INCOMPLETE_MARGIN)
        is_large = 0 < MIN_CUT_RATIO * limit < sum([batch.row_count for batch in fetched.batches])
        if not (is_large and read.order) or fetched.is_truncated or fetched.is_skipping or plan.skip_locked_scans:
            return fetched
        if not any(source == number for scan in plan.scans for source, _ in scan.sources):
            return fetched
        self._uncut = fetched
        window = Window(read.order, read.is_full_order, limit)
        packed, _, is_truncated = await self._reads.compute(
            TakeTopN(read.stored.table, [("", fetched.packed)], window, has_all_rows=True)
        )
        return Fetched([RowBatch("", limit, packed, None)], is_truncated)

    async def count_own_results(self, top_n: TopN, by_scan: dict[int, Fetched], outcome: GatherResult) -> int | None:
        """Works like `ordered_ranges.count_own_results` for any LIMIT."""
        if not (top_n.is_shared or top_n.is_counted) or not outcome.row_count:
            return outcome.row_count
        plan = self._execution.plan
        table = plan.scans[top_n.scan].table
        numbers = [number for number in by_scan if number != top_n.scan and plan.scans[number].table == table]
        others = [piece for number in numbers for piece in by_scan[number].packed]
        own = by_scan[top_n.scan].packed if top_n.is_shared else []
        count: int | None = await self._reads.compute(
            CountOwnResults(plan.tables[table].table, top_n, own, others, bytes(outcome.result))
        )
        return count

    async def gather_page(self, pages: TablePages) -> dict[int, Fetched]:
        """Works like `gather` for the next of the `pages` of a write."""
        paged_scan = self._execution.plan.paged_scan
        return await self.gather({}, {paged_scan: partial(_limit_to_page, pages)}, paged_scan)

    async def _next_round(self, by_scan: dict[int, Fetched], limits: Limits, leading: int) -> dict[int, PlanRead]:
        """Chooses the scans that are read next, and returns the tasks that plan their reads."""
        plan = self._execution.plan
        next_round = scan_order.by_form(plan, by_scan, leading)
        planned = {number: self.locate(number, by_scan) for number in [*next_round.ready, *next_round.rivals]}
        for number, limit in limits.items():
            if number in planned:
                limit(planned[number])
        for number in next_round.rivals:
            planned[number].statistics = self._reads.estimator.of(planned[number].stored.table)
        await self._candidates.narrow(planned, next_round.rivals)
        if not next_round.rivals:
            return planned
        scan_costs = await self._reads.compute(EstimateScans({number: planned[number] for number in next_round.rivals}))
        chosen = {number: planned[number] for number in scan_order.by_cost(plan, next_round, scan_costs)}
        await self._candidates.narrow(chosen, {})
        return chosen

    def locate(self, number: int, by_scan: dict[int, Fetched]) -> PlanRead:
        """Returns the task that plans the read of the scan with this `number`.

        `by_scan` has the rows of earlier scans, whose values restrict this one in a join.
        """
        execution = self._execution
        plan = execution.plan
        scan = plan.scans[number]
        joined = [source for source, _ in scan.sources if source in by_scan]
        sources = {source: (plan.tables[plan.scans[source].table].table, by_scan[source].packed) for source in joined}
        searches = self._reads.searches
        # Under short locks, NOWAIT locks as it reads, so that it waits for no lock of its own search.
        locks_later = searches is not None and not (searches.takes_locks and scan.wait == WaitPolicy.NOWAIT)
        context = context_of(execution.context, scan, locks_later)
        locate = PlanRead(context, plan.tables[scan.table], scan, execution.gathered.values, plan.parameters, sources)
        locate.is_locking = self._reads.estimator.is_locking and not context.at_snapshot
        locate.projection = plan.loaded_columns.get(scan.table, ())
        if scan.first_by is not None:
            locate.limit = scan.first_count
            locate.order = scan.first_by
        if execution.bound.is_explained or scan_order.has_choice(plan, scan):
            locate.statistics = self._reads.estimator.of(locate.stored.table)
        return locate

    async def read_alone(self, read: PlanRead) -> Fetched:
        """Reads one scan in rounds of its own."""
        return (await self._reads.fetch([await self._read_plan(read)]))[0]

    # -- into temporary files

    async def gather_large(self, by_scan: dict[int, Fetched], rows: GatheredRows) -> None:
        """Reads the scans that `by_scan` lacks, with only the columns that the statement uses.

        It adds the rows of small ones to it, where they restrict later scans, and writes those of large ones to the
        files of `rows`.
        """
        plan = self._execution.plan
        # It keeps to the order that the statistics have chosen for the try in memory, as far as that has come.
        order = list(dict.fromkeys(self._order + [number for numbers in plan.rounds for number in numbers]))
        for number in order:
            table = plan.scans[number].table
            if number in by_scan or table in rows.whole:
                continue
            if plan.scans[number].first_by is not None:
                first = await self.read_alone(self.locate(number, {}))
                if first.size <= MAX_IN_MEMORY_BYTES // len(plan.scans):
                    by_scan[number] = first
                    continue
            scan = self._in_pages(msgspec.structs.replace(self.locate(number, by_scan), order=[]))
            page = await scan.next_page()
            if scan.is_done and page.size + sum([fetched.size for fetched in by_scan.values()]) <= MAX_IN_MEMORY_BYTES:
                by_scan[number] = page
            elif [plan.scans[scan_number].table for scan_number in order].count(table) == 1:
                await rows.write_files(table, scan, page)
            else:
                await self.read_whole(table, rows)

    async def read_whole(self, table: int, rows: GatheredRows) -> None:
        """Replaces a table's `rows` with files that have all of it.

        Unless it has `searches`, it reads them under locks that suffice for all the table's scans.
        """
        execution = self._execution
        plan = execution.plan
        scans = [scan for scan in plan.scans if scan.table == table]
        writes = table in plan.written or any(scan.writes for scan in scans)
        wait = WaitPolicy.NOWAIT if any(scan.wait == WaitPolicy.NOWAIT for scan in scans) else WaitPolicy.WAIT
        context = ReadContext(execution.context.statement, execution.context.shards, writes, wait)
        for scan in scans:
            if scan.wait == WaitPolicy.SKIP_LOCKED:
                await execution.marks.hold_for_skipping(plan, scan)
        if (writer := self._reads.access.writer) is not None and writer.session.probes:
            raise Restart(Reason.SEARCH_ABANDONED)  # a search by key must lock no range
        if self._reads.searches is not None:
            context = ReadContext(context.statement, context.shards, at_snapshot=True)
        rows.in_memory[table].clear()
        reader = self._in_pages(PlanRead(context, plan.tables[table], Scan(table), [], []))
        page = await reader.next_page()
        await rows.write_files(table, reader, page)
        rows.whole.add(table)

    def _in_pages(self, read: PlanRead) -> TableScan:
        """Returns a reader of pages that have only the columns which the statement uses."""
        read.projection = self._execution.plan.projections.get(read.scan.table, ())
        return TableScan(self._reads, read, self._execution.context.max_rows)

    # -- after a run

    async def add_missing(self, reads: list[ReadPlan], needed_tables: set[int], rows: GatheredRows) -> bool:
        """Adds what a run has lacked to `rows`: the rows of the `reads`, and all of the tables with the ids in
        `needed_tables`.

        Returns whether any is new, so that PostgreSQL must run the statement again. If `rows` may use files, it reads
        a whole table into these when too many of its rows are concerned. `lock_dependent` must then follow.
        """
        if not rows.directory:
            return await self._add(reads, rows)
        execution = self._execution
        has_more = False
        for table, stored in enumerate(execution.plan.tables):
            plans = [read_plan for read_plan in reads if read_plan.table.id == stored.table.id]
            is_needed = stored.table.id in needed_tables
            if not (plans or is_needed) or table in rows.whole:
                continue
            if is_needed or (has_added := await self._add_if_few(plans, rows)) is None:
                await self.read_whole(table, rows)
                has_more = True
            else:
                has_more = has_more or has_added
        return has_more

    async def _add(self, plans: list[ReadPlan], rows: GatheredRows) -> bool:
        """Adds the rows of the read plans to those in memory. Returns whether any is new."""
        has_added = False
        for read_plan, fetched in zip(plans, await self._reads.fetch(plans), strict=True):
            has_added |= rows.add(rows.position_of(read_plan.table.id), fetched.packed)
        return has_added

    async def _add_if_few(self, plans: list[ReadPlan], rows: GatheredRows) -> bool | None:
        """Works like `_add`, but returns None if the rows do not fit in memory."""
        try:
            has_added = await self._add(plans, rows)
        except TooLarge as error:
            if not is_overflow(error.info):
                raise
            return None
        return has_added if rows.size <= MAX_IN_MEMORY_BYTES else None


def _limit_to_first(top_n: TopN, first_rows: FirstRows, read: PlanRead) -> None:
    read.limit = first_rows.limit
    read.offset = first_rows.skippable
    read.tries = first_rows.tries
    read.order = top_n.order
    read.is_full_order = top_n.is_full_order


def _limit_to_page(pages: TablePages, read: PlanRead) -> None:
    read.limit = pages.rows
    read.after = pages.after
    read.stored = read.stored if pages.is_first_try else IndexedTable(read.stored.table)
