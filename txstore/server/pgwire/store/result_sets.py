"""Holds the rows of a statement until the client has fetched them, and reads further pages from the nodes."""

from __future__ import annotations

import time
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from sys import getsizeof
from typing import NamedTuple

from msgspec.structs import replace

from txstore.errors import BadRequest, ResultsLost, TooLarge
from txstore.protocol.classifier import WRITE
from txstore.protocol.requests import (
    ASK_FOR_PAGES,
    END_OF_SHARD,
    PAGE_ROWS,
    SPOOLED,
    Column,
    PageRequest,
    Reply,
    Result,
    Statement,
)
from txstore.server.pgwire.commands import SqlCommand
from txstore.server.pgwire.wire.messages import Row

NextPage = Callable[[bytes], Awaitable[Result]]
SpoolReader = Callable[[bytes], NextPage]  # takes the first cursor
Fetch = Callable[[Statement], Awaitable[Result]]

CELL_BYTES = 64  # the memory of a value besides its text
COLUMN_BYTES = 250
MAX_LOADED_BYTES = 128 << 20  # of a FETCH that the client suspends
SCROLL_BYTES = 16 << 20  # a SCROLL cursor keeps about this much of its first rows
BATCH_ROWS = 500
KEEP_ALIVE_S = 0.5  # a client that takes longer for one page makes the nodes keep the others


class LaterPage(NamedTuple):
    """A SCROLL cursor reads this page again whenever it needs a row with one of the `indexes`."""

    indexes: range
    read: Callable[[], Awaitable[Result]]


class ResultSet:
    """Holds a result. `columns` is None if the statement returns no rows. `tag` is that of CommandComplete; if it
    `is_counted`, the number of delivered rows belongs at its end. `next_page` reads the pages that follow the first
    `result`, and `on_page` is called after each. `size` estimates the memory that this holds, in bytes. If it
    `can_scroll`, it must `load` first, and can then deliver any row again. `between_batches` may raise to cancel it."""

    def __init__(
        self, tag: str, result: Result | None = None, is_counted: bool = False, next_page: NextPage | None = None
    ) -> None:
        self.columns: list[Column] | None = None if result is None else result.columns
        self.tag, self.is_counted = tag, is_counted
        self.can_scroll: bool | None = False  # None if DECLARE has said neither SCROLL nor NO SCROLL
        self.has_digests = False  # each row ends with a digest of its table's row, which the client does not get
        self._unchanged: set[int] | None = None  # the hashes of the digests whose rows it still delivers
        self._fetched, self._is_after_last = 0, False
        self.on_page: Callable[[], None] = lambda: None
        self.between_batches: Callable[[], None] = lambda: None
        self.keep_alive: Callable[[], Awaitable[object]] | None = None
        self._kept_at = 0.0
        self._set_rows([] if result is None else result.rows)
        self._cursor, self._next_page = b"" if result is None else result.next, next_page
        self._later_pages: list[LaterPage] = []
        self._later_indexes, self._later_rows = range(0), list[Row]()  # the one of them that is in memory

    @classmethod
    def of_texts(cls, tag: str, names: list[str], values: Row) -> ResultSet:
        return cls(tag, Result([Column(name, "TEXT") for name in names], [values]))

    @property
    def is_exhausted(self) -> bool:
        return self._at >= self.total and not self._cursor

    @property
    def cursor(self) -> bytes:
        """Returns the nodes' cursor of the next page, or b""."""
        return self._cursor

    @property
    def position(self) -> int:
        """Returns the position of a cursor (cursors.py)."""
        return self._fetched + self._is_after_last

    @property
    def is_on_a_row(self) -> bool:
        return self._fetched > 0 and not self._is_after_last

    async def unfetched(self) -> AsyncIterator[list[Row]]:
        """Yields the rest of the rows in pages, and does not move."""
        yield self._rows[self._at :]
        cursor = self._cursor
        while cursor and self._next_page is not None:
            page = await self._next_page(cursor)
            cursor = page.next
            yield page.rows

    def hide_digests(self) -> None:
        self.has_digests = True
        self.columns = (self.columns or [])[:-1]

    def skip_changed(self, unchanged: set[int] | None) -> None:
        """Keeps the skipped rows, because a rollback may undo their changes before they are fetched."""
        self.size += CELL_BYTES * (len(unchanged or ()) - len(self._unchanged or ()))
        self._unchanged = unchanged

    def _for_client(self, rows: list[Row]) -> list[Row]:
        if not self.has_digests:
            return rows
        return [row[:-1] for row in rows if self._unchanged is None or hash(row[-1]) in self._unchanged]

    def _set_rows(self, rows: list[Row]) -> None:
        self._rows, self._at, self.size = rows, 0, size_of(rows) + size_of_columns(self.columns or [])
        self.size += CELL_BYTES * len(self._unchanged or ())

    async def batches(self, max_rows: int = 0) -> AsyncIterator[list[Row]]:
        """Yields the next `max_rows` rows, or all."""
        left = max_rows or float("inf")
        while left and not self.is_exhausted:
            if self.keep_alive is not None:
                await self._keep_later_pages()
            if self._at >= self.total:
                self._set_rows(await self._page())
                self.on_page()
            held, rows = await self._page_with(self._at) if self._later_pages else (range(0), self._rows)
            batch = rows[self._at - held.start : self._at - held.start + min(left, BATCH_ROWS)]
            self._at += len(batch)
            batch = self._for_client(batch)
            left -= len(batch)
            self._fetched += len(batch)
            yield batch
            if left and not self.is_exhausted:
                self.between_batches()
        if self.is_exhausted and not self.can_scroll:
            self._set_rows([])

    def part(self, count: int) -> ResultSet:
        """Returns the next `count` rows as the result of FETCH."""

        async def next_page(_: bytes) -> Result:
            nonlocal count
            # The rows come from one page, which limits their bytes.
            max_rows = min(count, BATCH_ROWS, max(1, len(self._rows) - self._at))
            rows = [row async for batch in self.batches(max_rows) for row in batch] if count else []
            count -= len(rows)
            self._is_after_last |= count > 0 and self.is_exhausted
            return Result(rows=rows, next=b"more" if count and not self.is_exhausted else b"")

        return self._fetch(next_page)

    def _fetch(self, next_page: NextPage) -> ResultSet:
        return ResultSet("FETCH", Result(self.columns or [], next=b"more"), is_counted=True, next_page=next_page)

    # -- if it can scroll

    @property
    def total(self) -> int:
        return self._later_pages[-1].indexes.stop if self._later_pages else len(self._rows)

    def seek(self, position: int) -> None:
        self._at = self._fetched = min(position, self.total)
        self._is_after_last = position > self.total

    def at_indexes(self, indexes: range) -> ResultSet:
        """Returns the rows with these indexes as the result of FETCH."""

        async def next_page(_: bytes) -> Result:
            nonlocal indexes
            held, rows = await self._page_with(indexes[0]) if indexes else (range(0), [])
            batch = [rows[at - held.start] for at in indexes[:BATCH_ROWS] if at in held]
            indexes = indexes[len(batch) :]
            return Result(rows=batch, next=b"more" if indexes else b"")

        return self._fetch(next_page)

    async def _page_with(self, index: int) -> tuple[range, list[Row]]:
        """Returns the indexes and the rows of the page that has this row."""
        await self._keep_later_pages()
        if index < len(self._rows):
            return range(len(self._rows)), self._rows
        if index not in self._later_indexes:
            page = next(each for each in self._later_pages if index in each.indexes)
            rows = (await page.read()).rows
            if len(rows) != len(page.indexes):
                raise BadRequest("the rows of this cursor cannot be read again: declare it again", sqlstate="24000")
            self.size += size_of(rows) - size_of(self._later_rows)
            self._later_indexes, self._later_rows = page.indexes, rows
            self.on_page()
        return self._later_indexes, self._later_rows

    # -- pages

    async def load(self) -> None:
        """Reads all pages now. Raises TooLarge."""
        while self._cursor and self._next_page is not None:
            read = partial(self._next_page, self._cursor)
            page = await self._page()
            if self.can_scroll and self.size > SCROLL_BYTES:
                self._later_pages.append(LaterPage(range(self.total, self.total + len(page)), read))
                continue
            self._rows += page
            self.size += size_of(page)
            if self.size > MAX_LOADED_BYTES and not self.can_scroll:
                raise TooLarge(
                    f"the rest of this FETCH has over {MAX_LOADED_BYTES >> 20} MiB: fetch fewer rows at once"
                )
            self.on_page()

    async def _keep_later_pages(self) -> None:
        """A node deletes a result or a snapshot that nobody reads. An error shows when those pages are needed."""
        is_due = time.monotonic() > self._kept_at + KEEP_ALIVE_S
        if is_due and self.keep_alive is not None and (self._cursor or self._later_pages):
            await self.keep_alive()
            self._kept_at = time.monotonic()

    async def _page(self) -> list[Row]:
        assert self._next_page is not None, "a result with a cursor has more pages"
        page = await self._next_page(self._cursor)
        self._cursor, self._next_page = page.next, self._next_page if page.next else None
        return page.rows


def size_of(rows: list[Row]) -> int:
    """A single character outside Latin-1 can make a text four times as large."""
    return sum([getsizeof(each) + 16 for row in rows for each in row]) + CELL_BYTES * len(rows)


def size_of_columns(columns: list[Column]) -> int:
    return COLUMN_BYTES * len(columns)


async def fetch_rows(command: SqlCommand, statement: Statement, fetch: Fetch, spool: SpoolReader) -> ResultSet:
    """A large read of a snapshot is repeated page by page. A node keeps any other large result on its disk."""

    def next_page(after: bytes) -> Awaitable[Result]:
        return fetch(replace(statement, page=PageRequest(PAGE_ROWS, after), in_pages=True))

    try:
        result = await fetch(statement)
    except TooLarge as error:
        if ASK_FOR_PAGES not in error.info.detail:
            raise
        result = await next_page(b"")
    return rows_of(command, result, spool(result.next) if result.next.startswith(SPOOLED) else next_page)


async def fetch_shard_rows(command: SqlCommand, statement: Statement, fetch: Fetch, shard: str) -> ResultSet:
    """Returns the part of a SELECT's result that the rows of one shard give."""

    async def next_page(after: bytes) -> Result:
        page = await fetch(replace(statement, page=PageRequest(PAGE_ROWS, after, shard), may_spool=False))
        return replace(page, next=b"") if page.next == END_OF_SHARD else page

    return rows_of(command, await next_page(b""), next_page)


def results_of(reply: Reply) -> list[Result]:
    if reply.results_lost:
        raise ResultsLost("the statement is committed, but its result was lost", transaction=reply.id)
    return reply.results


def rows_of(command: SqlCommand, result: Result, next_page: NextPage | None = None) -> ResultSet:
    if command.tag == "SELECT":
        return ResultSet(command.tag, result, is_counted=True, next_page=next_page)
    is_dml = command.kind == WRITE and command.tag not in ("DO", "CALL")
    return ResultSet(
        f"{command.tag} {result.row_count}" if is_dml else result.tag or command.tag,
        result if result.columns else None,
        next_page=next_page,
    )
