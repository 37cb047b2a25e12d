"""Defines the client's calls for more rows than one request carries. `BaseCluster` inherits them.

A load commits each batch of records as one transaction, and finds the line that the store has refused.

*Invariant*: batches commit in the order of the file, each under an idempotency key that follows from the load's key and
the number of rows before it. So the committed rows are always the file's first ones, and none is committed twice.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager, suppress
from itertools import chain, islice
from os import PathLike
from pathlib import Path
from typing import IO, Any, NamedTuple, cast
from uuid import UUID, uuid4, uuid5

from msgspec import Raw, json
from msgspec.structs import replace

from txstore.client import arguments, pages
from txstore.client.arguments import AsOf
from txstore.client.bulk import formats
from txstore.client.bulk.layout import DESCRIBE, TableLayout
from txstore.client.bulk.records import Record, from_dict
from txstore.client.statements import Params, Rows, statement
from txstore.client.transaction import AsyncTransaction
from txstore.errors import UNKNOWN, BadRequest, StoreError
from txstore.protocol.requests import PAGE_ROWS, Reply, Request, Statement, Value

BATCH_ROWS = 5_000
BATCH_BYTES = 1 << 20

_decode_rows = json.Decoder(list[dict[str, Raw]]).decode
File = str | PathLike[str] | IO[bytes]
Source = File | Iterable[Mapping[str, Any] | Record]
Progress = Callable[[int], object]


class LoadBatch(NamedTuple):
    """`texts` are those of `TableLayout.insert_sql`. Those after the first need only the `serial_columns` columns."""

    texts: list[str]
    records: list[Record]
    serial_columns: Collection[str] = ()

    def statements(self) -> list[Statement]:
        rows = serial_columns = b"[%b]" % b",".join([record.text for record in self.records])
        if len(rows) > 2 * BATCH_BYTES and len(self.texts) > 1:  # a request has no room for a long row twice
            serial_columns = json.encode(
                [{name: row.get(name) for name in self.serial_columns} for row in _decode_rows(rows)]
            )
        return [Statement(text, [(serial_columns if at else rows).decode()]) for at, text in enumerate(self.texts)]


def batches(layout: TableLayout, records: Iterator[Record], skip: int, max_rows: int) -> Iterator[LoadBatch]:
    """The first record decides which columns get their defaults. If `max_rows` is 0, there is only one batch."""
    first = next(records, None)
    if first is None:
        return
    texts = layout.insert_sql(first.names)
    batch = list[Record]()
    size = 0
    serial_columns = [column.name for column in layout.columns if column.sequence]
    for record in islice(_check_columns(layout, first, records), skip, None):
        if max_rows and batch and size + len(record.text) > BATCH_BYTES:
            yield LoadBatch(texts, batch, serial_columns)
            batch = []
            size = 0
        batch.append(record)
        size += len(record.text)
        if len(batch) == max_rows:
            yield LoadBatch(texts, batch, serial_columns)
            batch = []
            size = 0
    if batch:
        yield LoadBatch(texts, batch, serial_columns)


def _check_columns(layout: TableLayout, first: Record, others: Iterable[Record]) -> Iterator[Record]:
    """Raises BadRequest for a value that the INSERT would ignore."""
    loaded = {column.name for column in layout.loaded(first.names)}
    checked: Collection[str] = ()
    for record in chain([first], others):
        if record.names != checked and not loaded.issuperset(record.names):
            name = next(name for name in record.names if name not in loaded)
            message = f"the table {layout.name} has no column {name!r:.80}"
            if any(column.name == name for column in layout.columns):
                message = f"the first row leaves the column {name!r} to its default, so all other rows must do that too"
            raise BadRequest(message, sqlstate="42703", detail={"line": record.line})
        checked = record.names
        yield record


def batch_key(key: UUID, rows_before: int) -> UUID:
    return uuid5(key, str(rows_before)) if rows_before else key


def is_row_error(error: StoreError) -> bool:
    return error.info.code in ("bad_request", "not_supported", "constraint") and error.info.sqlstate[:2] != "42"


async def locate_bad_row(error: StoreError, batch: LoadBatch, txn: AsyncTransaction) -> StoreError:
    """Returns the error of the batch's first line that fails, or `error` if that cannot be found. It bisects the batch
    in a transaction that keeps each good half, and that never commits."""
    with suppress(StoreError):
        await txn.begin()
        try:
            await txn.execute("SET CONSTRAINTS ALL IMMEDIATE")
            left = batch.records
            while left:
                half = left[: (len(left) + 1) // 2]
                failure = await _try_batch(LoadBatch(batch.texts[:1], half), txn)
                if failure is not None and len(half) == 1:
                    detail = {**failure.info.detail, "line": half[0].line}
                    return StoreError.of(replace(failure.info, transaction=error.info.transaction, detail=detail))
                left = left[len(half) :] if failure is None else half
        finally:
            with suppress(StoreError):
                await txn.rollback()
    return error


async def _try_batch(batch: LoadBatch, txn: AsyncTransaction) -> StoreError | None:
    await txn.savepoint("good")
    try:
        await txn.submit(batch.statements())
    except StoreError as error:
        if not is_row_error(error):
            raise
        await txn.rollback_to("good")
        return error
    return None


def with_resume_info(error: StoreError, committed: int, key: UUID) -> StoreError:
    """Returns the error with the line at fault, and with what a caller needs to continue."""
    info = error.info
    line = error.info.detail.get("line")
    prefix = f"line {line}: " if line else ""
    suffix = ", and the next batch may be" if info.outcome == UNKNOWN else ""
    rows = f"the first {committed} rows are committed" if committed else "no row is committed"
    detail = {**info.detail, "committed_rows": committed, "key": str(key)}
    detail.pop("position", None)
    return StoreError.of(replace(info, message=f"{prefix}{info.message}; {rows}{suffix}", statement=-1, detail=detail))


class UnloadResult(NamedTuple):
    """`ts` is the snapshot's timestamp. As `as_of`, it gives other tables at the same moment."""

    rows: int
    ts: int


class BulkMixin(ABC):
    """Each `timeout` applies to one page or one batch."""

    @abstractmethod
    async def submit(self, request: Request) -> Reply: ...

    @abstractmethod
    def transaction(self, timeout: float | None = None, priority: str = "") -> AsyncTransaction: ...

    @abstractmethod
    def _request(
        self, statements: list[Statement], timeout: float | None, key: str | UUID = "", as_of: AsOf = ""
    ) -> Request: ...

    async def page(
        self,
        sql: str,
        params: Params = (),
        cursor: str = "",
        page_rows: int = PAGE_ROWS,
        timeout: float | None = None,
        as_of: AsOf = "",
        shard: str = "",
    ) -> Rows:
        """Returns a part of a SELECT's result, which may be empty although more follow. Pass its `next` as `cursor`,
        with the same query, until that is "". All pages read the snapshot of the first, or raise SnapshotTooOld.

        With a `shard`, such as "s1", the result is the part that this shard's rows of the paged table give. A query
        that cannot be paged then raises NotSupported.
        """
        request = self._request([statement(sql, params)], timeout, as_of=as_of)
        reply = await self.submit(pages.page_request(request, page_rows, cursor, shard))
        return Rows(reply.results[0], reply.session_token, pages.next_cursor(request, reply, shard))

    async def stream(
        self,
        sql: str,
        params: Params = (),
        page_rows: int = PAGE_ROWS,
        timeout: float | None = None,
        as_of: AsOf = "",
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
    ) -> int:
        """Inserts the rows of a file, or dicts, in batches, and returns their number with the `skip` first ones, which
        it leaves out. `progress` gets that number after each batch. With `batch_rows=0`, all rows commit together.

        The `info.detail` of an error has the `line` at fault if there is one. To continue, pass its `committed_rows` as
        `skip`, and its `key` as `idempotency_key`.
        """
        if skip < 0 or batch_rows < 0:
            raise BadRequest("`skip` and `batch_rows` must not be negative; nothing was asked")
        key = UUID(arguments.key(idempotency_key or uuid4()))
        committed = skip
        with _open_source(source, format) as records:
            try:
                layout, _ = await self._layout(table, timeout)
                load_ts = 0
                for batch in batches(layout, records, skip, batch_rows):
                    reply = await self._commit(batch, batch_key(key, committed), load_ts, timeout)
                    load_ts = load_ts or reply.commit_ts
                    committed += len(batch.records)
                    if progress is not None:
                        progress(committed)
            except StoreError as error:
                raise with_resume_info(error, committed, key) from None
        return committed

    async def unload(
        self,
        table: str,
        target: File,
        format: str = "",
        progress: Progress | None = None,
        timeout: float | None = None,
        as_of: AsOf = "",
        shard: str = "",
    ) -> UnloadResult:
        """Writes a table or a view to a file, as of one snapshot. A path gets its file only once that is complete."""
        format = formats.format_of(format, _name_of(target))
        layout, ts = await self._layout(table, timeout, as_of or arguments.NOW)
        sql = layout.select_sql(format)
        cursor = ""
        count = 0
        with _create_target(target) as file, closing(formats.writer(format, layout, file)) as writer:
            while True:
                page = await self.page(sql, (), cursor, layout.page_rows, timeout, ts, shard)
                is_written = writer.add(page[:])
                cursor, count = (page.next, count + len(page)) if is_written else ("", 0)
                if progress is not None:
                    progress(count)
                if is_written and not cursor:
                    return UnloadResult(count, ts)

    async def _layout(self, table: str, timeout: float | None, as_of: AsOf = "") -> tuple[TableLayout, int]:
        """Also returns the timestamp that `as_of` stands for."""
        request = self._request([statement(DESCRIBE, [table])], timeout, as_of=as_of)
        request.read_only = True  # so it is sent again after a lost answer
        reply = await self.submit(request)
        return TableLayout(table, reply.results[0].rows), reply.ts

    async def _commit(self, batch: LoadBatch, key: UUID, load_ts: int, timeout: float | None) -> Reply:
        try:
            return await self.submit(replace(self._request(batch.statements(), timeout, key), load_ts=load_ts))
        except StoreError as error:
            if is_row_error(error):
                raise await locate_bad_row(error, batch, self.transaction(timeout)) from None
            raise


def _name_of(file: object) -> object:
    return file if isinstance(file, str | PathLike) else getattr(file, "name", "")


@contextmanager
def _open_source(source: Source, format: str) -> Iterator[Iterator[Record]]:
    with ExitStack() as files:
        if isinstance(source, str | PathLike) or hasattr(source, "read"):
            format = formats.format_of(format, _name_of(source))
            file = files.enter_context(open(source, "rb")) if isinstance(source, str | PathLike) else source
            yield formats.reader(format, cast(IO[bytes], file))
        else:
            yield (row if isinstance(row, Record) else from_dict(line, row) for line, row in enumerate(source, 1))


@contextmanager
def _create_target(target: File) -> Iterator[IO[bytes]]:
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
