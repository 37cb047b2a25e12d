"""Reads the rows for one page of a SELECT's result. The page ends with a cursor that names its last row, so any node
can serve the next one.

The pages follow the order of one scan, the plan's `stream`. A page that is too large is tried again with fewer rows,
and the following pages grow back. The smallest page has a single row. It first reads only the sort keys of each shard's
next row, and then the one row that comes first, so that only one large row is transferred.
"""

from __future__ import annotations

from typing import Any

import msgspec

from nodes.gateway.authorization.cursors import seal, unseal
from nodes.gateway.execution.scans import ScanReader
from nodes.gateway.execution.shard_reads import Fetched, RowBatch
from nodes.gateway.execution.state import Execution
from nodes.sql.gather.ordered_ranges import LIMIT_GROWTH
from nodes.sql.gather.pages import NextRows, PageCursor, read_cursor
from nodes.sql.gather.reads import ReadPlan
from nodes.sql.gather.steps import PlanRead, RereadRows
from nodes.sql.plans.gathered import IndexedTable
from nodes.sql.plans.pushdown import CLOCKS
from txstore.errors import TooLarge
from txstore.protocol.requests import END_OF_SHARD, MAX_PAGE_ROWS, PageRequest, Result


class ResultPage:
    """The page that a request asks for. It sets the execution's clocks to those of the first page."""

    def __init__(self, execution: Execution, page: PageRequest) -> None:
        plan = execution.plan
        stream = plan.stream
        assert stream is not None, "the result can be split"
        self._execution = execution
        self._context = execution.context
        self._stream = stream
        self._table = plan.tables[plan.scans[stream.scan].table].table
        self._last: list[Any] = []  # the sort keys of the previous page's last row
        self._max_rows = min(max(page.rows, 1), MAX_PAGE_ROWS)
        named = self._context.shards.live_within(int(page.shard[1:])) if page.shard else []
        self._shards = [f"s{shard}" for shard in named]  # empty unless the request asks for the rows of one shard
        if page.after:
            cursor = read_cursor(unseal(execution.gateway.host.signing_secret, page.after), self._table, stream.order)
            self._last = cursor.last
            self._max_rows = min(self._max_rows, 2 * cursor.rows)
            # now() shows the same time on all pages.
            gathered = execution.gathered
            clocks = [max(cursor.now_us, gathered.statement_us), cursor.now_us]
            execution.gathered = msgspec.structs.replace(gathered, values=gathered.values[:-CLOCKS] + clocks)
        self._rows = self._max_rows
        self._may_use_index = True

    @property
    def begins_result(self) -> bool:
        """Returns whether it is the first page of the whole result."""
        return not (self._last or self._shards)

    def shrink(self, error: TooLarge) -> None:
        """Makes the next try smaller after this error. Raises the error if the page is the smallest."""
        if self._is_smallest:
            raise error
        self._rows = max(1, self._rows // LIMIT_GROWTH)
        self._may_use_index = False

    def start_over(self) -> None:
        """Gives the next try the full size again."""
        self._rows = self._max_rows
        self._may_use_index = True

    async def read(self, reader: ScanReader, only_stream: bool) -> tuple[dict[int, Fetched], bytes]:
        """Reads the next rows of the stream, and the other scans unless `only_stream`.

        Returns the rows of each scan, and an encoded Result without rows, whose cursor follows this page.
        """
        execution = self._execution
        reads = execution.reads
        stream = self._stream
        if only_stream:
            read = reader.locate(stream.scan, {})
            self._limit(read)
            scans = {stream.scan: await reader.read_alone(read)}
        else:
            scans = await reader.gather({}, {stream.scan: self._limit}, stream.scan)
        work = NextRows(self._table, scans[stream.scan].packed, stream.order, self._last, self._rows_per_shard)
        packed, last = await reads.compute(work)
        scans[stream.scan] = Fetched([RowBatch("", 1, packed, None)])
        # The smallest page has read only the keys so far.
        if self._is_smallest:
            parts = await reads.compute(RereadRows(self._context, self._table, [packed]))
            (scans[stream.scan],) = await reads.fetch([ReadPlan(self._context, self._table, parts, "by key")])
        cursor = PageCursor(self._table.id, stream.order, last, self._rows, execution.gathered.values[-1])
        end = END_OF_SHARD if self._shards else b""
        following = seal(execution.gateway.host.signing_secret, msgspec.msgpack.encode(cursor)) if last else end
        return scans, msgspec.msgpack.encode(Result(list(execution.bound.columns), next=following))

    @property
    def _is_smallest(self) -> bool:
        return self._rows == 1 and not self._may_use_index

    @property
    def _rows_per_shard(self) -> int:
        return max(1, self._rows // len(self._shards or self._context.shards.live))

    def _limit(self, read: PlanRead) -> None:
        """Limits the read of the stream to the rows of this page."""
        read.context = msgspec.structs.replace(read.context, max_rows=self._context.max_rows)
        read.order = self._stream.order
        read.limit = self._rows_per_shard
        read.last = self._last
        read.stored = read.stored if self._may_use_index else IndexedTable(self._table)
        read.shards = self._shards
        read.projection = ()  # `RowFilter.max_bytes` takes one for a sign that the page cannot become smaller
        if self._is_smallest:  # later scans need the columns by which they are joined
            sources = [source for scan in self._execution.plan.scans for source in scan.sources]
            read.projection = (
                *(sort_key.column for sort_key in read.order),
                *(column for source_scan, column in sources if source_scan == self._stream.scan),
            )
