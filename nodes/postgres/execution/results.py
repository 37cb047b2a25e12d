"""Encodes the rows that PostgreSQL returns for a client's statement.

A result that is too large for one answer is *spooled*: its later pages go to temporary files.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import lru_cache
from itertools import chain
from typing import NamedTuple, Protocol

import msgspec

from nodes.core.limits import MAX_BYTES, overflow
from nodes.postgres.catalog.database import EmbeddedDatabase
from nodes.postgres.client.connection import MAX_WARNINGS, Cells, result_too_large, size_of
from nodes.postgres.client.temp_files import space
from nodes.sql.gather.pages import SpoolCursor
from nodes.sql.plans.bound import GatherStatement
from nodes.sql.values import types
from txstore.errors import TooLarge
from txstore.protocol.json_values import large_as_text
from txstore.protocol.requests import LEFT_OUT, SPOOLED, Column, Result, Value

# These limit a page of a spooled result.
SPOOL_ROWS = 20_000
SPOOL_BYTES = 4 << 20

MAX_UNSPOOLED_CELLS = 1_000_000  # a session decodes a page in one step of the event loop
ROW_CELLS = 4  # a row by itself costs as much as this many cells

_result_parser: Callable[[str], Callable[[str], Value]] = lru_cache(maxsize=256)(types.result_parser)


class ResultTask(Protocol):
    """A task with a result. `GatherInput` explains these fields."""

    gathered: GatherStatement
    columns: tuple[Column, ...]
    prior_result: bytes
    as_json: bool
    as_text: bool
    explains: bool
    spool: SpoolCursor | None


class EncodedResult(NamedTuple):
    """Holds an encoded Result, and the number of rows that its statement has returned or written."""

    result: msgspec.Raw
    row_count: int


class ResultWriter:
    """Writes the result of one task. `spooled_pages` counts its files, also after an error."""

    def __init__(self, database: EmbeddedDatabase, work: ResultTask) -> None:
        self.spooled_pages = 0
        self._database = database
        self._work = work
        self._plan = work.gathered.plan

    def write(self, chunks: Iterator[Cells]) -> EncodedResult:
        """Returns the first page of the running statement's rows, and the number of all. The others go to files."""
        connection = self._database.connection
        spool = self._work.spool
        pages = self._pages(chunks)
        first_page, has_more = next(pages)
        for number, (page, is_followed) in enumerate(pages, 1):
            self.spooled_pages = number
            assert spool is not None, "only a spooled result has several pages"
            try:
                encoded = self._encode(page, len(page), number + 1 if is_followed else 0).result
                space.write(msgspec.structs.replace(spool, page=number).file, bytes(encoded))
            except BaseException:
                connection.close()
                raise
        # The first page of a spooled SELECT counts only its own rows.
        count = len(first_page) if has_more and not self._plan.written else connection.row_count
        first = self._encode(first_page, count, int(has_more))
        return EncodedResult(first.result, first.row_count + connection.row_count - count)

    def _pages(self, chunks: Iterator[Cells]) -> Iterator[tuple[Cells, bool]]:
        """Yields each page, and whether another one follows."""
        connection = self._database.connection
        is_spooled = self._work.spool is not None
        page: Cells = []
        total = 0
        for row in chain.from_iterable(chunks):
            size = size_of(row)
            if is_spooled and page and (len(page) >= SPOOL_ROWS or total + size > SPOOL_BYTES):
                yield page, True
                page = []
                total = 0
            page.append(row)
            total += size
            if total > MAX_BYTES:
                connection.close()
                raise self._too_large()
        yield page, False

    @property
    def _could_spool(self) -> bool:
        return self._work.gathered.may_spool and self._work.spool is None

    def _too_large(self) -> TooLarge:
        """Returns the error for a result that is too large. If the result could be spooled, the error makes the gateway
        try that.
        """
        return overflow(str(result_too_large())) if self._could_spool else result_too_large()

    def _encode(self, returned: Cells, count: int, next_page: int) -> EncodedResult:
        """Encodes one page of the result, after the rows of `prior_result`. `count` is added to its row count.
        `next_page` is the number of the spooled page that follows, or 0.
        """
        work = self._work
        result = (
            msgspec.msgpack.decode(work.prior_result, type=Result) if work.prior_result else Result(list(work.columns))
        )
        if work.explains or work.as_text:
            result.rows += [[None if cell is None else cell.decode() for cell in row] for row in returned]
        else:
            parsers = [_result_parser(column.type) for column in work.columns]
            result.rows += [
                [None if cell is None else parse(cell.decode()) for parse, cell in zip(parsers, row, strict=True)]
                for row in returned
            ]
        result.row_count += count
        width = 1 if work.explains else len(work.columns)
        if self._could_spool and len(result.rows) * (ROW_CELLS + width) > MAX_UNSPOOLED_CELLS:
            raise self._too_large()
        if self._plan.reads_catalogs:
            result.notices = [_left_out_notice(self._database, name) for name in self._database.broken][:MAX_WARNINGS]
        if work.spool is not None and next_page:
            result.next = SPOOLED + msgspec.msgpack.encode(msgspec.structs.replace(work.spool, page=next_page))
        encoded = msgspec.msgpack.encode(large_as_text(result) if work.as_json else result)
        if len(encoded) > 2 * MAX_BYTES or (work.prior_result and len(encoded) > MAX_BYTES):
            raise self._too_large()
        return EncodedResult(msgspec.Raw(encoded), result.row_count)


def _left_out_notice(database: EmbeddedDatabase, name: str) -> dict[str, str]:
    """Returns the warning that a query of the catalogs does not show this broken entry."""
    message = f"{database.describe_broken(name)}, so the catalogs and dumps leave it out"
    return {"severity": "WARNING", "sqlstate": LEFT_OUT, "message": message}
