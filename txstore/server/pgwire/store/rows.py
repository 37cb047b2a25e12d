"""Holds the rows of a statement until the client has fetched them."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from sys import getsizeof

from txstore.errors import TooLarge
from txstore.protocol.requests import Column, Result

Row = list[str | None]
NextPage = Callable[[bytes], Awaitable[Result]]

CELL_BYTES = 64  # the memory of a value besides its text
COLUMN_BYTES = 250
MOST_LOADED_BYTES = 128 << 20
ROWS_AT_ONCE = 500


class Rows:
    """`columns` is None if the statement returns no rows. `tag` is that of CommandComplete; if it `is_counted`, the
    number of delivered rows belongs at its end. `next_page` reads the pages that follow the first `result`,
    and `on_page` is called after each. `size` estimates the memory that this holds, in bytes. If it `can_scroll`, it
    keeps the rows that it has delivered, and must `load` them all first. `between_batches` may raise to cancel it."""

    def __init__(
        self, tag: str, result: Result | None = None, is_counted: bool = False, next_page: NextPage | None = None
    ) -> None:
        self.columns: list[Column] | None = None if result is None else result.columns
        self.tag, self.is_counted = tag, is_counted
        self.can_scroll: bool | None = False  # None if DECLARE has said neither SCROLL nor NO SCROLL
        self._passed, self._is_beyond = 0, False
        self.on_page: Callable[[], None] = lambda: None
        self.between_batches: Callable[[], None] = lambda: None
        self._hold([] if result is None else result.rows)
        self._cursor, self._next_page = b"" if result is None else result.next, next_page

    @classmethod
    def of_texts(cls, tag: str, names: list[str], values: Row) -> Rows:
        return cls(tag, Result([Column(name, "TEXT") for name in names], [values]))

    @property
    def is_over(self) -> bool:
        return self._at >= len(self._rows) and not self._cursor

    @property
    def position(self) -> int:
        """Returns the position of a cursor (cursors.py)."""
        return self._passed + self._is_beyond

    @property
    def is_on_a_row(self) -> bool:
        return self._passed > 0 and not self._is_beyond

    @property
    def unfetched(self) -> list[Row]:
        """Returns the rest of the rows, after `load`."""
        return self._rows[self._at :]

    def _hold(self, rows: list[Row]) -> None:
        self._rows, self._at, self.size = rows, 0, size_of(rows) + size_of_columns(self.columns or [])

    async def batches(self, most: int = 0) -> AsyncIterator[list[Row]]:
        """Yields the next `most` rows, or all."""
        left = most or float("inf")
        while left and not self.is_over:
            if self._at >= len(self._rows):
                self._hold(await self._page())
                self.on_page()
            batch = self._rows[self._at : self._at + min(left, ROWS_AT_ONCE)]
            self._at, left = self._at + len(batch), left - len(batch)
            self._passed += len(batch)
            yield batch
            if left and not self.is_over:
                self.between_batches()
        if self.is_over and not self.can_scroll:
            self._hold([])

    def part(self, count: int) -> Rows:
        """Returns the next `count` rows as the result of FETCH."""

        async def next_page(_: bytes) -> Result:
            nonlocal count
            most = min(count, ROWS_AT_ONCE, max(1, len(self._rows) - self._at))  # of one page, which limits their bytes
            rows = [row async for batch in self.batches(most) for row in batch] if count else []
            count -= len(rows)
            self._is_beyond |= count > 0 and self.is_over
            return Result(rows=rows, next=b"more" if count and not self.is_over else b"")

        return self._fetch(next_page)

    def _fetch(self, next_page: NextPage) -> Rows:
        return Rows("FETCH", Result(self.columns or [], next=b"more"), is_counted=True, next_page=next_page)

    # -- if it can scroll

    @property
    def total(self) -> int:
        return len(self._rows)

    def seek(self, position: int) -> None:
        self._at = self._passed = min(position, self.total)
        self._is_beyond = position > self.total

    def at_places(self, places: range) -> Rows:
        """Returns the rows with these indexes as the result of FETCH."""

        async def next_page(_: bytes) -> Result:
            nonlocal places
            some, places = places[:ROWS_AT_ONCE], places[ROWS_AT_ONCE:]
            return Result(rows=[self._rows[at] for at in some], next=b"more" if places else b"")

        return self._fetch(next_page)

    # -- pages

    async def load(self) -> None:
        """Reads all pages now, so that they do not show what the transaction changes later. Raises TooLarge."""
        while self._cursor:
            page = await self._page()
            self._rows += page
            self.size += size_of(page)
            if self.size > MOST_LOADED_BYTES:
                words = f"this cursor has over {MOST_LOADED_BYTES >> 20} MiB"
                raise TooLarge(f"{words}: declare it after BEGIN READ ONLY, and without SCROLL")
            self.on_page()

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
