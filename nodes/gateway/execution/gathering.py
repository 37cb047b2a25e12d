"""Runs a gathered statement (docs/architecture/8-sql.md). Start reading at `run`.

    gather rows ── PostgreSQL evaluates ── read the rows that its changes concern ── write ── check constraints
                        ^                                │
                        └───── if there are new ones ────┘

Every read belongs to the transaction. So the statement is serializable without lock rules of its own.

SKIP LOCKED is the exception. Its scans only peek at the rows that are free, and PostgreSQL chooses among them. Those
that it has locked are then locked on their shards, before any write. If one is taken or changed, all begins again.
"""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from typing import Any

import msgspec

from nodes.gateway.base.errors import StalePlan
from nodes.gateway.execution.access import LockingAccess
from nodes.gateway.execution.sequences import SequenceRanges
from nodes.gateway.execution.services import Services
from nodes.gateway.execution.shard_reads import Fetched, RowBatch, ShardReads, TablePages, too_many_rows
from nodes.postgres.evaluation import EvaluateGathered, GatherResult
from nodes.sql.gather.constraints import ConstraintCheck
from nodes.sql.gather.pages import NextRows, PageCursor, read_cursor
from nodes.sql.gather.reads import ReadContext, ReadPlan
from nodes.sql.gather.rows import PackedRows
from nodes.sql.gather.steps import ComputeValues, PlanRead, RereadRows
from nodes.sql.plan import BoundStatement, GatherStatement, IndexedTable, TopN
from nodes.sql.schema import SKIP_LOCKED
from txstore.errors import BadRequest, ConstraintViolation, ExpectationFailed, StoreError, TooLarge
from txstore.protocol.limits import MAX_MESSAGE_BYTES
from txstore.protocol.requests import END_OF_SHARD, MAX_PAGE_ROWS, Result

MAX_GATHERED_BYTES = MAX_MESSAGE_BYTES  # of the rows that PostgreSQL gets at once
PAGE_ROWS = 500  # on each shard
GROWTH = 8  # the factor by which a LIMIT reads more, when its first rows were not enough


class _RetrySkipLocked(Exception):
    """SKIP LOCKED must peek again, at `growth` times as many rows. Nothing was written."""

    def __init__(self, growth: int) -> None:
        self.growth = growth


class GatherExecutor:
    """`number` is the statement's place in its request, and `catalog_ts` is as in `StatementProcessor.plan`."""

    def __init__(
        self,
        gateway: Services,
        reads: ShardReads,
        number: int,
        bound: BoundStatement,
        gathered: GatherStatement,
        catalog_ts: int,
    ) -> None:
        self._gateway, self._reads, self._bound, self._gathered, self._catalog_ts = (
            gateway,
            reads,
            bound,
            gathered,
            catalog_ts,
        )
        self._plan = gathered.plan
        self._context = ReadContext(number, gateway.host.shards)
        self._checks: list[ConstraintCheck] = []
        self._needed = 0  # the rows that LIMIT and OFFSET take together

    async def run(self) -> msgspec.Raw:
        """Returns the encoded Result. Raises StalePlan, IndexUnusable if the shards should run the statement
        themselves, or the error for the client."""
        is_paged = self._plan.paged_scan >= 0 and not self._bound.is_explained
        try:
            with self._inherit_priority():
                found = await (self._in_pages() if is_paged else self._run_unpaged())
        except (BadRequest, ConstraintViolation) as error:
            found = GatherResult(error=error.info)
        await self._reads.validate_plan()  # an outdated plan may also have caused the error
        if found.error is not None:
            raise StoreError.of(found.error)
        access = self._reads.access
        if isinstance(access, LockingAccess):
            await self._reads.check(access.defer(self._checks))
        self._bound.row_count = found.row_count
        if 0 <= self._bound.expect_rows != found.row_count and not self._bound.is_explained:
            raise ExpectationFailed.of_rows(self._bound.expect_rows, found.row_count)
        return found.result

    def _inherit_priority(self) -> AbstractContextManager[None]:
        access, ids = self._reads.access, [sequence.id for sequence, _ in self._plan.sequences]
        if not ids or not isinstance(access, LockingAccess):
            return nullcontext()
        return self._gateway.sequences.inherit_priority(ids, access.session.priority)

    async def _run_unpaged(self) -> GatherResult:
        """With ORDER BY … LIMIT it tries the first rows of one table, and then more until they are enough."""
        top_n = self._plan.top_n
        wanted, limit = (0, 0) if top_n is None else await self._limits(top_n)
        while True:
            scans = await self._gather(top_n.scan if top_n and limit else -1, limit)
            try:
                found = await self._evaluate(scans, is_last=True)
            except _RetrySkipLocked as retry:
                limit *= retry.growth
                continue
            await self._write(found)
            if top_n is None or not scans[top_n.scan].is_truncated or found.row_count >= wanted or found.locked:
                return await self._evaluate(scans, is_last=True, explains=True) if self._bound.is_explained else found
            limit *= GROWTH

    async def _limits(self, top_n: TopN) -> tuple[int, int]:
        """Returns how many rows the statement wants, and how many to read at first. 0 means all."""
        wanted, offset = [
            value or 0 for value in await self._reads.compute(ComputeValues(top_n.limit, self._gathered.values))
        ]
        self._needed = wanted + offset
        return (
            wanted,
            wanted + offset + 1 if 0 < wanted < MAX_GATHERED_BYTES and 0 <= offset < MAX_GATHERED_BYTES else 0,
        )

    async def _in_pages(self) -> GatherResult:
        """Runs a write for one page of rows after the other, so that no process needs memory for all of them."""
        paged_scan, prior_result = self._plan.paged_scan, b""
        table = self._plan.tables[self._plan.scans[paged_scan].table].table
        pages = TablePages(table, range(self._context.shards + 1), PAGE_ROWS)
        while True:
            try:
                scans = await self._gather(paged_scan, pages.rows, pages)
                found = await self._evaluate(
                    scans, not pages.remaining_after(scans[paged_scan]), prior_result=prior_result
                )
            except TooLarge as error:
                pages.shrink(error)
                continue
            await self._write(found)
            pages.advance(scans[paged_scan])
            if not pages.after:
                return found
            prior_result = bytes(found.result)

    async def _write(self, found: GatherResult) -> None:
        await self._reads.write(found.steps)
        self._checks += found.checks

    async def _gather(self, limited: int, limit: int, pages: TablePages | None = None) -> dict[int, Fetched]:
        """Returns the rows of each scan. The scan `limited` gets only `limit` rows: the first ones, or a page."""
        plan, found = self._plan, dict[int, Fetched]()
        for scans in plan.rounds:
            plans = []
            for at in scans:
                locate = self._locate(at, found)
                if at == limited and pages is not None:
                    locate.limit, locate.after = limit, pages.after
                    locate.stored = locate.stored if pages.is_first_try else IndexedTable(locate.stored.table)
                elif at == limited and plan.top_n is not None:
                    locate.limit, locate.order, locate.is_full_order = limit, plan.top_n.order, plan.top_n.is_full_order
                plans.append(await self._reads.compute(locate))
            found.update(zip(scans, await self._reads.fetch(plans, may_scan=not self._bound.fragments), strict=True))
        return found

    def _locate(self, at: int, found: dict[int, Fetched]) -> PlanRead:
        plan, scan = self._plan, self._plan.scans[at]
        numbers = [each.source[0] for each in scan.equal if each.source is not None and each.source[0] in found]
        sources = {each: (plan.tables[plan.scans[each].table].table, found[each].packed) for each in numbers}
        context = ReadContext(
            self._context.statement, self._context.shards, scan.writes, scan.wait, scan.wait == SKIP_LOCKED
        )
        return PlanRead(context, plan.tables[scan.table], scan, self._gathered.values, plan.parameters, sources)

    async def _evaluate(
        self, scans: dict[int, Fetched], is_last: bool, explains: bool = False, prior_result: bytes = b""
    ) -> GatherResult:
        """Has PostgreSQL run the statement until it has seen every row that matters. It writes no row."""
        plan, bound, reads = self._plan, self._bound, self._reads
        rows: list[dict[bytes, None]] = [{} for _ in plan.tables]
        for at, fetched in scans.items():
            rows[plan.scans[at].table].update(dict.fromkeys(fetched.packed))
        scanned = [len(table_rows) for table_rows in rows]
        ranges = SequenceRanges(self._gateway.sequences, self._gathered, reads.deadline, is_dry_run=bound.is_explained)
        await ranges.begin(reads if self._catalog_ts else None, self._context)
        seed, as_json = self._gateway.statements.seed(), bound.from_json and is_last and not bound.is_explained
        while True:
            work = EvaluateGathered(
                self._context,
                self._gathered,
                bound.columns,
                self._bounded(rows),
                ranges.starts,
                seed,
                prior_result,
                as_json,
                bound.is_explained,
                explains,
                self._catalog_ts,
                bound.as_text,
                bound.is_qualified,
                reads.user,
                scanned,
            )
            found: GatherResult = await reads.compute(work)
            if found.is_stale:
                raise StalePlan(0)
            if await ranges.extend_if_exhausted(found.seq_states):
                continue
            if found.locked:
                await self._lock_chosen(found, scans)
            if not await self._add_dependent_rows(found, rows):
                break
        if found.error is not None and plan.skip_locked_scans and plan.top_n and scans[plan.top_n.scan].is_truncated:
            raise _RetrySkipLocked(GROWTH)  # the cause may be that a subquery has found too few rows
        await ranges.store_setval(found.seq_states)
        if found.error is not None:
            raise StoreError.of(found.error)
        return found

    async def _lock_chosen(self, found: GatherResult, scans: dict[int, Fetched]) -> None:
        """Locks the rows that SKIP LOCKED has chosen, or raises _RetrySkipLocked."""
        plan, top_n = self._plan, self._plan.top_n
        if top_n and scans[top_n.scan].is_truncated and found.locked[plan.scans[top_n.scan].table][0] < self._needed:
            raise _RetrySkipLocked(GROWTH)
        if self._bound.is_explained:
            return
        seen = {plan.scans[at].table: set(each.untruncated or each.packed) for at, each in scans.items()}
        fetched = await self._reads.fetch([read_plan for _, read_plan in found.locked.values()])
        for (table, (count, _)), locked in zip(found.locked.items(), fetched, strict=True):
            if len(seen[table].intersection(locked.packed)) < count:
                raise _RetrySkipLocked(1)

    async def _add_dependent_rows(self, found: GatherResult, rows: list[dict[bytes, None]]) -> bool:
        """Returns whether PostgreSQL has missed rows that the changes concern."""
        numbers, count = {stored.table.id: at for at, stored in enumerate(self._plan.tables)}, sum(map(len, rows))
        for read_plan, fetched in zip(
            found.dependent_reads, await self._reads.fetch(found.dependent_reads), strict=True
        ):
            rows[numbers[read_plan.table.id]].update(dict.fromkeys(fetched.packed))
        return sum(map(len, rows)) > count

    def _bounded(self, rows: list[dict[bytes, None]]) -> list[PackedRows]:
        sizes = [sum(map(len, table_rows)) for table_rows in rows]
        if sum(sizes) > MAX_GATHERED_BYTES:
            raise too_many_rows([self._plan.tables[sizes.index(max(sizes))].table])
        return [list(table_rows) for table_rows in rows]


class PageExecutor(GatherExecutor):
    """Runs a SELECT for one page of its result.

    A page that is too large is tried again with fewer rows, and the following pages grow back. The smallest one
    finds its row by the keys of each shard's next row, so that only one wide row moves."""

    async def _run_unpaged(self) -> GatherResult:
        page, stream = self._gathered.page, self._plan.stream
        assert page is not None, "the statement asks for a page"
        assert stream is not None, "its result can be split"
        self._stream, self._table = stream, self._plan.tables[self._plan.scans[stream.scan].table].table
        self._last: list[Any] = []
        self._rows = min(max(page.rows, 1), MAX_PAGE_ROWS)
        self._shard, self._may_use_index = page.shard, True
        if page.after:
            cursor = read_cursor(page.after, self._table, stream.order)
            self._last, self._rows = cursor.last, min(self._rows, 2 * cursor.rows)
            self._gathered = msgspec.structs.replace(
                self._gathered, values=[*self._gathered.values[:-1], cursor.now_us]
            )
        while True:
            try:
                return await self._page()
            except TooLarge:
                if self._is_smallest:
                    raise
                self._rows, self._may_use_index = max(1, self._rows // GROWTH), False

    async def _page(self) -> GatherResult:
        stream, scans = self._stream, await self._gather(-1, 0)
        work = NextRows(self._table, scans[stream.scan].packed, stream.order, self._last, self._rows_per_shard)
        packed, last = await self._reads.compute(work)
        scans[stream.scan] = Fetched([RowBatch("", 1, packed, None)])
        if self._is_smallest:
            parts = await self._reads.compute(RereadRows(self._context, self._table, [packed]))
            (scans[stream.scan],) = await self._reads.fetch([ReadPlan(self._context, self._table, parts, "by key")])
        cursor = PageCursor(self._table.id, stream.order, last, self._rows, self._gathered.values[-1])
        end = END_OF_SHARD if self._shard else b""
        empty = Result(list(self._bound.columns), next=msgspec.msgpack.encode(cursor) if last else end)
        return await self._evaluate(scans, is_last=True, prior_result=msgspec.msgpack.encode(empty))

    @property
    def _is_smallest(self) -> bool:
        return self._rows == 1 and not self._may_use_index

    @property
    def _rows_per_shard(self) -> int:
        return self._rows if self._shard else max(1, self._rows // self._context.shards)

    def _locate(self, at: int, found: dict[int, Fetched]) -> PlanRead:
        locate = super()._locate(at, found)
        if at == self._stream.scan:
            locate.order, locate.limit, locate.last = self._stream.order, self._rows_per_shard, self._last
            locate.stored = locate.stored if self._may_use_index else IndexedTable(self._table)
            locate.shard = self._shard
            if self._is_smallest:  # later scans need the columns by which they are joined
                sources = [each.source for scan in self._plan.scans for each in scan.equal if each.source]
                locate.projection = (
                    *(each.column for each in locate.order),
                    *(each[1] for each in sources if each[0] == at),
                )
        return locate
