"""Holds the rows of a statement until the client has fetched them, and reads further pages.

The store returns a large result in *pages*. Each has the `next` bytes with which to ask for the following page, which
this module calls the `cursor`. The client gets the rows of a page in smaller *batches*. An SQL cursor is a `ResultSet`
too (statements/cursors.py).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from sys import getsizeof
from typing import NamedTuple

from nodes.gateway.sessions.store.unfetched import NO_USAGE, Usage
from nodes.pgwire.commands import SqlCommand
from nodes.pgwire.messages import Row
from txstore.errors import BadRequest, ResultsLost, TooLarge
from txstore.protocol.classifier import CommandKind
from txstore.protocol.effects import Effect
from txstore.protocol.requests import Column, Reply, Result

NextPage = Callable[[bytes], Awaitable[Result]]  # returns the page at a cursor

CELL_BYTES = 64  # the memory of a value besides its text
COLUMN_BYTES = 250  # the memory of a column's description
MAX_LOADED_BYTES = 128 << 20  # of a FETCH that the client suspends
SCROLL_BYTES = 16 << 20  # a SCROLL cursor keeps about this much of its first rows
MAX_FETCHED_KEYS = 100_000
BATCH_ROWS = 500
_NO_INDEXES = range(0)


class LaterPage(NamedTuple):
    """A page that a SCROLL cursor does not keep. It calls `read` again whenever it needs a row with one of the
    `indexes`.
    """

    indexes: range
    read: Callable[[], Awaitable[Result]]


def key_of(row: Row) -> int:
    """Returns the hash of a row's first value, by which it is recognized after a change of the others."""
    return hash(repr(row[:1]))


class ResultSet:
    """The result of one statement, and how far the client has fetched it.

    `columns` is None if the statement returns no rows. `tag` is that of CommandComplete. If the result `is_counted`,
    the number of delivered rows belongs at the end of the tag.

    `next_page` reads the pages that follow the first `result`, and `on_page` is called after each. `size` estimates the
    memory that this holds, in bytes. If it `can_scroll`, it must `load` first, and can then deliver any row again.
    """

    def __init__(
        self, tag: str, result: Result | None = None, is_counted: bool = False, next_page: NextPage | None = None
    ) -> None:
        self.columns: list[Column] | None = None if result is None else result.columns
        self.tag = tag
        self.is_counted = is_counted
        self.can_scroll: bool | None = False  # None if DECLARE has said neither SCROLL nor NO SCROLL
        self.has_digests = False  # each row ends with a digest of its table's row, which the client does not get
        self._unchanged: set[int] | None = None  # the hashes of the digests whose rows it still delivers
        self._fetched = 0  # the number of rows that were delivered, or the position that `seek` has set
        self._is_after_last = False
        self.on_page: Callable[[], None] = _do_nothing
        self.effects: Sequence[Effect] = () if result is None else result.effects  # what its statement has done
        self.is_materialized = False  # PostgreSQL too has all these effects before it returns the first row
        self._may_act_after_last = False  # rows that it leaves out after its last one may have effects, or come in
        self.fetched_keys: set[int] | None = (
            None  # has `key_of` each delivered row, if a write may bring further ones in
        )
        self.usage = NO_USAGE
        self.on_fetch: Callable[[bool], None] | None = None  # gets `has_run_to_end` after each fetch
        self.is_cancellable = False  # an interrupt may end the sending; not so for a write, which may have committed
        self.keep_alive: Callable[[], Awaitable[object]] | None = None  # see `_keep_later_pages`
        self._column_bytes = 0 if result is None else size_of_columns(result.columns)
        self._set_rows([] if result is None else result.rows)
        self._cursor = b"" if result is None else result.next
        self._next_page = next_page
        self._later_pages: list[LaterPage] = []
        # These two describe the one later page that is in memory.
        self._later_indexes = _NO_INDEXES
        self._later_rows: list[Row] = []

    @classmethod
    def of_texts(cls, tag: str, names: list[str], values: Row) -> ResultSet:
        """Returns a result with one row of `values`, whose columns have these `names` and the type TEXT."""
        return cls(tag, Result([Column(name, "TEXT") for name in names], [values]))

    @property
    def is_exhausted(self) -> bool:
        return self._at >= self.total and not self._cursor

    @property
    def has_run_to_end(self) -> bool:
        """Returns whether PostgreSQL would have had all effects of the statement by now."""
        is_at_end = self._is_after_last if self._may_act_after_last else self.is_exhausted
        return is_at_end or (self.is_materialized and self._fetched > 0)

    @property
    def is_complete(self) -> bool:
        """Returns whether the client has no reason to ask for further rows."""
        return self.is_exhausted and (not self._may_act_after_last or self.has_run_to_end)

    def set_usage(self, usage: Usage) -> None:
        self.usage = usage
        self._may_act_after_last = usage.filters_by_calls and bool(self.effects or usage.read)
        self.fetched_keys = set() if usage.filters_by_calls and usage.read else None

    def pass_last_row(self) -> None:
        """Notes that the client has asked for more rows than there were."""
        self._is_after_last = True

    @property
    def cursor(self) -> bytes:
        """Returns the nodes' cursor of the next page, or b""."""
        return self._cursor

    @property
    def position(self) -> int:
        """Returns the position of an SQL cursor, as statements/cursors.py defines it."""
        return self._fetched + self._is_after_last

    @property
    def is_on_a_row(self) -> bool:
        return self._fetched > 0 and not self._is_after_last

    def unfetched(self) -> tuple[list[Row], NextPage | None]:
        """Returns the rest of this page, and what reads the later ones from `cursor` on. It does not move."""
        return self._rows[self._at :], self._next_page

    def hide_digests(self) -> None:
        """Declares that the last column has digests, and is not for the client."""
        self.has_digests = True
        self.columns = (self.columns or [])[:-1]

    def skip_changed(self, unchanged: set[int] | None) -> None:
        """Makes it deliver only the rows whose digests have their hashes in `unchanged`, or all rows if that is None.

        It keeps the skipped rows, because a rollback may undo their changes before they are fetched.
        statements/cursors.py explains the digests.
        """
        self.size += CELL_BYTES * (len(unchanged or ()) - len(self._unchanged or ()))
        self._unchanged = unchanged

    def _for_client(self, rows: list[Row]) -> list[Row]:
        if not self.has_digests:
            return rows
        delivered = [row[:-1] for row in rows if self._unchanged is None or hash(row[-1]) in self._unchanged]
        if len(delivered) < len(rows):
            self.on_fetch = None
        return delivered

    def _set_rows(self, rows: list[Row]) -> None:
        self._rows = rows
        self._at = 0  # the index of the next row to deliver
        self.total = len(rows)  # a loaded SCROLL cursor also counts the rows of its later pages
        self.size = self._column_bytes + CELL_BYTES * len(self._unchanged or ()) + (size_of(rows) if rows else 0)

    async def next_batch(self, max_rows: int = BATCH_ROWS) -> list[Row]:
        """Returns up to `max_rows` of the next rows, and never more than BATCH_ROWS.

        An empty batch does not mean the end, because a page may be empty, or all its rows skipped. Ask `is_exhausted`.
        """
        if self.keep_alive is not None:
            await self._keep_later_pages()
        if self._at >= self.total and self._cursor:
            self._set_rows(await self._page())
            self.on_page()
        rows = self._rows
        start = self._at
        if self._later_pages and not self.is_exhausted:
            page_indexes, rows = await self._page_with(start)
            start -= page_indexes.start
        batch = rows[start : start + min(max_rows, BATCH_ROWS)]
        self._at += len(batch)
        batch = self._for_client(batch)
        self._fetched += len(batch)
        if self.fetched_keys is not None and len(self.fetched_keys) < MAX_FETCHED_KEYS:
            self.fetched_keys.update(map(key_of, batch))
        return batch

    async def all_rows(self) -> list[Row]:
        rows: list[Row] = []
        while not self.is_exhausted:
            rows += await self.next_batch()
        return rows

    def release(self) -> None:
        """Frees the rows, if the client cannot ask for them any more."""
        if self.on_fetch is not None:
            self.on_fetch(self.has_run_to_end)
        if self.is_exhausted and not self.can_scroll:
            self._set_rows([])

    def part(self, count: int) -> ResultSet:
        """Returns the next `count` rows as the result of FETCH. This result moves on only as those are read."""

        async def next_page(_: bytes) -> Result:
            nonlocal count
            rows = await self.next_batch(count) if count else []
            count -= len(rows)
            self._is_after_last |= count > 0 and self.is_exhausted
            self.release()
            return Result(rows=rows, next=b"more" if count and not self.is_exhausted else b"")

        return self._fetch(next_page)

    def _fetch(self, next_page: NextPage) -> ResultSet:
        """Returns a result whose rows all come from `next_page`. Its cursor is a dummy, which only says that more
        follow.
        """
        return ResultSet("FETCH", Result(self.columns or [], next=b"more"), is_counted=True, next_page=next_page)

    # -- if it can scroll

    def seek(self, position: int) -> None:
        """Moves a SCROLL cursor to a position from 0 to `total` + 1."""
        self._at = self._fetched = min(position, self.total)
        self._is_after_last = position > self.total
        self.release()

    def at_indexes(self, indexes: range) -> ResultSet:
        """Returns the rows with these indexes as the result of FETCH."""

        async def next_page(_: bytes) -> Result:
            nonlocal indexes
            page_indexes, rows = await self._page_with(indexes[0]) if indexes else (range(0), [])
            batch = [rows[index - page_indexes.start] for index in indexes[:BATCH_ROWS] if index in page_indexes]
            indexes = indexes[len(batch) :]
            return Result(rows=batch, next=b"more" if indexes else b"")

        return self._fetch(next_page)

    async def _page_with(self, index: int) -> tuple[range, list[Row]]:
        """Returns the indexes and the rows of the page that has this row."""
        await self._keep_later_pages()
        if index < len(self._rows):
            return range(len(self._rows)), self._rows
        if index not in self._later_indexes:
            page = next(later_page for later_page in self._later_pages if index in later_page.indexes)
            rows = (await page.read()).rows
            if len(rows) != len(page.indexes):
                raise BadRequest("the rows of this cursor cannot be read again: declare it again", sqlstate="24000")
            self.size += size_of(rows) - size_of(self._later_rows)
            self._later_indexes = page.indexes
            self._later_rows = rows
            self.on_page()
        return self._later_indexes, self._later_rows

    # -- pages

    async def load(self) -> None:
        """Reads all pages that are left, and keeps their rows. Raises TooLarge beyond MAX_LOADED_BYTES.

        A SCROLL cursor has no such limit. Beyond SCROLL_BYTES, it drops each page that it has read, and notes it as a
        `LaterPage`.
        """
        while self._cursor and self._next_page is not None:
            read = partial(self._next_page, self._cursor)
            page = await self._page()
            self.total += len(page)
            if self.can_scroll and self.size > SCROLL_BYTES:
                self._later_pages.append(LaterPage(range(self.total - len(page), self.total), read))
                continue
            self._rows += page
            self.size += size_of(page)
            if self.size > MAX_LOADED_BYTES and not self.can_scroll:
                raise TooLarge(
                    f"the rest of this FETCH has over {MAX_LOADED_BYTES >> 20} MiB: fetch fewer rows at once"
                )
            self.on_page()

    async def _keep_later_pages(self) -> None:
        """Tells the nodes that the later pages are still needed, because they delete a result or a snapshot that nobody
        reads.

        This raises no error. If the pages are gone, reading them does.
        """
        if self.keep_alive is not None and (self._cursor or self._later_pages):
            await self.keep_alive()

    async def _page(self) -> list[Row]:
        """Reads the page at the cursor, moves the cursor on, and returns the rows."""
        assert self._next_page is not None, "a result with a cursor has more pages"
        page = await self._next_page(self._cursor)
        self._cursor = page.next
        if not page.next:
            self._next_page = None
        return page.rows


def _do_nothing() -> None:
    pass


def size_of(rows: list[Row], cell_bytes: int = CELL_BYTES) -> int:
    """Returns the memory of the rows in bytes, if each value takes `cell_bytes` besides its text.

    A long text is measured, because a single character outside Latin-1 can make it four times as large.
    """
    size = 0
    for row in rows:
        size += cell_bytes * (len(row) + 1)
        for text in row:
            if text is not None:
                size += len(text) if len(text) < CELL_BYTES else getsizeof(text)
    return size


def size_of_columns(columns: Sequence[Column]) -> int:
    size = COLUMN_BYTES * len(columns)
    for column in columns:
        if column.fields:
            size += size_of_columns(column.fields)
    return size


def results_of(reply: Reply) -> list[Result]:
    """Returns the results of a reply. Raises ResultsLost if only its commit is known."""
    if reply.results_lost:
        raise ResultsLost("the statement is committed, but its result was lost", transaction=reply.id)
    return reply.results


def rows_of(command: SqlCommand, result: Result, next_page: NextPage | None = None) -> ResultSet:
    """Returns the result set for a command's result, with the tag that PostgreSQL would send."""
    if command.tag == "SELECT":
        return ResultSet(command.tag, result, is_counted=True, next_page=next_page)
    is_dml = command.kind == CommandKind.WRITE and command.tag not in ("DO", "CALL", "EXPLAIN")
    return ResultSet(
        f"{command.tag} {result.row_count}" if is_dml else result.tag or command.tag,
        result if result.columns else None,
        next_page=next_page,
    )
