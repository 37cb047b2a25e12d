"""Defines the client's calls for more rows than one request carries. `Calls` inherits them."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager
from os import PathLike
from pathlib import Path
from typing import IO, Any, NamedTuple, cast
from uuid import UUID, uuid4

from txstore.client import arguments, pages
from txstore.client.arguments import Past
from txstore.client.bulk import formats
from txstore.client.bulk.batches import BATCH_ROWS, Batch, batches, is_about_a_row, key_of, located, stopped
from txstore.client.bulk.layout import DESCRIBE, Layout
from txstore.client.bulk.records import Record, from_dict
from txstore.client.session import Interactive
from txstore.client.statements import Params, Rows, statement
from txstore.errors import BadRequest, StoreError
from txstore.protocol.requests import PAGE_ROWS, Reply, Request, Statement, Value

File = str | PathLike[str] | IO[bytes]
Source = File | Iterable[Mapping[str, Any] | Record]
Progress = Callable[[int], object]


class Unloaded(NamedTuple):
    """`ts` is the snapshot's timestamp. As `as_of`, it gives other tables at the same moment."""

    rows: int
    ts: int


class BulkCalls(ABC):
    """Each `timeout` applies to one page or one batch."""

    @abstractmethod
    async def submit(self, request: Request) -> Reply: ...

    @abstractmethod
    def transaction(self, timeout: float | None = None, age: str = "") -> Interactive: ...

    @abstractmethod
    def _request(
        self, statements: list[Statement], timeout: float | None, key: str | UUID = "", as_of: Past = ""
    ) -> Request: ...

    async def page(
        self,
        sql: str,
        params: Params = (),
        cursor: str = "",
        page_rows: int = PAGE_ROWS,
        timeout: float | None = None,
        as_of: Past = "",
        shard: str = "",
    ) -> Rows:
        """Returns a part of a SELECT's result, which may be empty although more follow. Pass its `next` as `cursor`,
        with the same query, until that is "". All pages read the snapshot of the first, or raise SnapshotTooOld.

        With a `shard`, such as "s1", the result is the part that this shard's rows of the paged table give. A query
        that cannot be paged then raises NotSupported.
        """
        request = self._request([statement(sql, params)], timeout, as_of=as_of)
        reply = await self.submit(pages.ask_for_page(request, page_rows, cursor, shard))
        return Rows(reply.results[0], reply.session_token, pages.next_cursor(request, reply, shard))

    async def stream(
        self,
        sql: str,
        params: Params = (),
        page_rows: int = PAGE_ROWS,
        timeout: float | None = None,
        as_of: Past = "",
        shard: str = "",
    ) -> AsyncIterator[list[Value]]:
        """Yields the rows of all pages. It holds nothing on the nodes, so the caller may stop at any time."""
        page = None
        while page is None or page.next:
            page = await self.page(sql, params, "" if page is None else page.next, page_rows, timeout, as_of, shard)
            for row in page:
                yield row

    async def load(
        self,
        table: str,
        source: Source,
        format: str = "",
        skip: int = 0,
        batch_rows: int = BATCH_ROWS,
        progress: Progress | None = None,
        timeout: float | None = None,
        idempotency_key: str | UUID = "",
        is_restore: bool = False,
    ) -> int:
        """Inserts the rows of a file, or dicts, in batches, and returns their number with the `skip` first ones, which
        it leaves out. `progress` gets that number after each batch. With `batch_rows=0`, all rows commit together.

        The `info.detail` of an error has the `line` at fault if there is one. To continue, pass its `committed_rows` as
        `skip`, and its `key` as `idempotency_key`. Only a restore may set `is_restore` (see `Statement`).
        """
        if skip < 0 or batch_rows < 0:
            raise BadRequest("`skip` and `batch_rows` must not be negative; nothing was asked")
        key, committed = UUID(arguments.key(idempotency_key or uuid4())), skip
        with _opened(source, format) as records:
            try:
                layout, _ = await self._layout(table, timeout)
                for batch in batches(layout, records, skip, batch_rows):
                    await self._commit(batch._replace(is_restore=is_restore), key_of(key, committed), timeout)
                    committed += len(batch.records)
                    if progress is not None:
                        progress(committed)
            except StoreError as error:
                raise stopped(error, committed, key) from None
        return committed

    async def unload(
        self,
        table: str,
        target: File,
        format: str = "",
        progress: Progress | None = None,
        timeout: float | None = None,
        as_of: Past = "",
        shard: str = "",
    ) -> Unloaded:
        """Writes a table or a view to a file, as of one snapshot. A path gets its file only once that is complete."""
        format = formats.format_of(format, _name_of(target))
        layout, ts = await self._layout(table, timeout, as_of or arguments.NOW)
        sql, cursor, count = layout.selection(format), "", 0
        with _created(target) as file, closing(formats.writer(format, layout, file)) as writer:
            while True:
                page = await self.page(sql, (), cursor, layout.page_rows, timeout, ts, shard)
                is_written = writer.add(page[:])
                cursor, count = (page.next, count + len(page)) if is_written else ("", 0)
                if progress is not None:
                    progress(count)
                if is_written and not cursor:
                    return Unloaded(count, ts)

    async def _layout(self, table: str, timeout: float | None, as_of: Past = "") -> tuple[Layout, int]:
        """Also returns the timestamp that `as_of` stands for."""
        request = self._request([statement(DESCRIBE, [table])], timeout, as_of=as_of)
        request.read_only = True  # so it is sent again after a lost answer
        reply = await self.submit(request)
        return Layout(table, reply.results[0].rows), reply.ts

    async def _commit(self, batch: Batch, key: UUID, timeout: float | None) -> None:
        try:
            await self.submit(self._request(batch.statements(), timeout, key))
        except StoreError as error:
            if is_about_a_row(error):
                raise await located(error, batch, self.transaction(timeout)) from None
            raise


def _name_of(file: object) -> object:
    return file if isinstance(file, str | PathLike) else getattr(file, "name", "")


@contextmanager
def _opened(source: Source, format: str) -> Iterator[Iterator[Record]]:
    with ExitStack() as files:
        if isinstance(source, str | PathLike) or hasattr(source, "read"):
            format = formats.format_of(format, _name_of(source))
            file = files.enter_context(open(source, "rb")) if isinstance(source, str | PathLike) else source
            yield formats.reader(format, cast(IO[bytes], file))
        else:
            yield (row if isinstance(row, Record) else from_dict(line, row) for line, row in enumerate(source, 1))


@contextmanager
def _created(target: File) -> Iterator[IO[bytes]]:
    if not isinstance(target, str | PathLike):
        yield target
        return
    path = Path(target)
    if path.is_symlink() or (path.exists() and not path.is_file()):  # a link, a device or a pipe must not be replaced
        with path.open("wb") as file:
            yield file
        return
    part = path.with_name(f"{path.name}.part")
    try:
        with part.open("wb") as file:
            yield file
        part.replace(path)
    finally:
        part.unlink(missing_ok=True)
