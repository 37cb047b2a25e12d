"""Runs a SELECT for one page of its result (nodes/sql/gather/pages.py)."""

from __future__ import annotations

from typing import Any

import msgspec

from nodes.gateway.gathering import GROWTH, Gathering
from nodes.gateway.shard_reads import Fetched, Piece
from nodes.postgres.evaluation import Evaluated
from nodes.sql.gather.pages import Cursor, NextRows, read_cursor
from nodes.sql.gather.reads import Reading
from nodes.sql.gather.steps import Again, Locate
from nodes.sql.plan import Stored
from txstore.errors import TooLarge
from txstore.protocol.requests import MAX_PAGE_ROWS, SHARD_ENDS, Result


class Paging(Gathering):
    """A page that is too large is tried again with fewer rows, and the following pages grow back. The smallest one
    finds its row by the keys of each shard's next row, so that only one wide row moves."""

    async def _at_once(self) -> Evaluated:
        page, stream = self._call.page, self._plan.stream
        assert page is not None, "the statement asks for a page"
        assert stream is not None, "its result can be split"
        self._stream, self._table = stream, self._plan.tables[self._plan.scans[stream.scan].table].table
        self._last: list[Any] = []
        self._rows = min(max(page.rows, 1), MAX_PAGE_ROWS)
        self._shard, self._may_use_index = page.shard, True
        if page.after:
            cursor = read_cursor(page.after, self._table, stream.order)
            self._last, self._rows = cursor.last, min(self._rows, 2 * cursor.rows)
            self._call = msgspec.structs.replace(self._call, values=[*self._call.values[:-1], cursor.now_us])
        while True:
            try:
                return await self._page()
            except TooLarge:
                if self._is_smallest:
                    raise
                self._rows, self._may_use_index = max(1, self._rows // GROWTH), False

    async def _page(self) -> Evaluated:
        stream, scans = self._stream, await self._gather(-1, 0)
        work = NextRows(self._table, scans[stream.scan].packed, stream.order, self._last, self._on_each_shard)
        packed, last = await self._reads.compute(work)
        scans[stream.scan] = Fetched([Piece("", 1, packed, None)])
        if self._is_smallest:
            parts = await self._reads.compute(Again(self._asker, self._table, [packed]))
            (scans[stream.scan],) = await self._reads.fetch([Reading(self._asker, self._table, parts, "by key")])
        cursor = Cursor(self._table.id, stream.order, last, self._rows, self._call.values[-1])
        end = SHARD_ENDS if self._shard else b""
        empty = Result(list(self._bound.columns), next=msgspec.msgpack.encode(cursor) if last else end)
        return await self._evaluate(scans, is_last=True, earlier=msgspec.msgpack.encode(empty))

    @property
    def _is_smallest(self) -> bool:
        return self._rows == 1 and not self._may_use_index

    @property
    def _on_each_shard(self) -> int:
        return self._rows if self._shard else max(1, self._rows // self._asker.shards)

    def _locate(self, at: int, found: dict[int, Fetched]) -> Locate:
        locate = super()._locate(at, found)
        if at == self._stream.scan:
            locate.order, locate.limit, locate.last = self._stream.order, self._on_each_shard, self._last
            locate.stored = locate.stored if self._may_use_index else Stored(self._table)
            locate.shard = self._shard
            if self._is_smallest:  # later scans need the columns by which they are joined
                sources = [each.source for scan in self._plan.scans for each in scan.equal if each.source]
                locate.only = (*(each.column for each in locate.order), *(each[1] for each in sources if each[0] == at))
        return locate
