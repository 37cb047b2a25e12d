"""Defines the client's calls for more rows than one request carries (docs/how-to/loading.md). `BaseCluster` inherits
them.

`page` and `stream` read a long result in parts, `unload` writes a table to a file, and `load` inserts the rows of one.
A load commits each batch as one request with a COPY (nodes/gateway/copy_requests.py). If the store refuses a batch, the
load finds the line at fault. It reads a file to its end before it sends the first batch.

*Invariant*: batches commit in the order of the file, each under an idempotency key that follows from the load's key and
the number of rows before it. So the committed rows are always the file's first ones, and a load that is resumed with
the same key commits none of them twice, even if it would end its batches at other rows.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager, suppress
from os import PathLike
from pathlib import Path
from shutil import copyfileobj
from tempfile import TemporaryFile
from typing import IO, Any, NamedTuple, cast
from uuid import UUID, uuid4, uuid5

from msgspec.structs import replace

from txstore.client import arguments, pages
from txstore.client.arguments import AsOf
from txstore.client.bulk import formats
from txstore.client.bulk.batches import BATCH_ROWS, LoadBatch, PendingBatches, batches
from txstore.client.bulk.layout import (
    DESCRIBE,
    MAX_SHEET_ROWS,
    SEARCH_PATH,
    FileFormat,
    TableLayout,
    too_many_for_sheet,
)
from txstore.client.bulk.options import DEFAULT_OPTIONS, LoadOptions
from txstore.client.bulk.records import Record, from_dict
from txstore.client.bulk.spellings import respelled
from txstore.client.bulk.spool import Spool
from txstore.client.pool import UserChannel
from txstore.client.statements import Params, Rows, statement
from txstore.client.transaction import AsyncTransaction
from txstore.errors import BadRequest, KeyReused, StoreError, TxnOutcome
from txstore.protocol.requests import PAGE_ROWS, Reply, Request, Statement, Value

File = str | PathLike[str] | IO[bytes]
Source = File | Iterable[Mapping[str, Any]] | LoadBatch
Progress = Callable[[int], object]

# Such a trigger can leave rows out, and then a batch inserts fewer rows than it has.
_HAS_BEFORE_ROW_TRIGGER = "SELECT FROM pg_trigger WHERE tgrelid = $1::text::regclass AND tgtype & 7 = 7"
_INVALID_SYNTAX = ("22P02", "22007")  # of a value, and of a date or a time
_SPREADSHEET_HINT = " (a spreadsheet writes its cells to CSV as it shows them: save as .xlsx to keep their values)"


def batch_key(key: UUID, rows_before: int) -> UUID:
    """Returns the idempotency key of the batch that follows `rows_before` rows, in the load with this `key`."""
    return uuid5(key, str(rows_before)) if rows_before else key


def is_row_error(error: StoreError) -> bool:
    """Returns whether the values of a row may have caused the error. The sqlstate class 42 blames the statement
    instead.
    """
    return error.info.code in ("bad_request", "not_supported", "constraint") and error.info.sqlstate[:2] != "42"


async def locate_bad_row(error: StoreError, batch: LoadBatch, txn: AsyncTransaction) -> StoreError:
    """Returns the error of the batch's first line that fails, with that `line` in its detail, or `error` if none is
    found.

    It bisects the batch in `txn`, which it always rolls back. Each half that succeeds stays inserted meanwhile, so that
    a conflict between two rows, such as a duplicate key, shows at the later one.
    """
    with suppress(StoreError):
        await txn.begin()
        try:
            await txn.execute("SET CONSTRAINTS ALL IMMEDIATE")
            remaining = batch.rows
            while remaining:
                half = remaining[: (len(remaining) + 1) // 2]
                failure = await _try_batch(batch._replace(rows=half), txn)
                if failure is not None and len(half) == 1:
                    detail = {**failure.info.detail, "line": half[0].line}
                    return StoreError.of(replace(failure.info, transaction=error.info.transaction, detail=detail))
                remaining = remaining[len(half) :] if failure is None else half
        finally:
            with suppress(StoreError):
                await txn.rollback()
    return error


async def _try_batch(batch: LoadBatch, txn: AsyncTransaction) -> StoreError | None:
    """Inserts the batch and returns None, or undoes it and returns the error of a row. Other errors are raised."""
    await txn.savepoint("good")
    try:
        await txn.submit([batch.copy()])
    except StoreError as error:
        if not is_row_error(error):
            raise
        await txn.rollback_to("good")
        return error
    return None


def committed_text(rows: int) -> str:
    """Says that this many of a file's first rows are committed."""
    if rows > 1:
        return f"the first {rows} rows are committed"
    return "the first row is committed" if rows else "no row is committed"


def with_resume_info(error: StoreError, committed: int, key: UUID) -> StoreError:
    """Returns the error with the line at fault, and with what a caller needs to continue."""
    info = error.info
    if isinstance(error, KeyReused):
        message = (
            f"an earlier load with this key had other rows from row {committed + 1} on, so this one has stopped there. "
            "Check what the table has: a new key loads all rows, even those that it has already"
        )
        return StoreError.of(replace(info, message=message, statement=-1, detail={"key": str(key)}))
    line = error.info.detail.get("line")
    prefix = f"line {line}: " if line else ""
    suffix = ", and the next batch may be" if info.outcome == TxnOutcome.UNKNOWN else ""
    detail = {**info.detail, "committed_rows": committed, "key": str(key)}
    detail.pop("position", None)  # it refers to SQL that the caller has not written
    message = f"{prefix}{info.message}; {committed_text(committed)}{suffix}"
    return StoreError.of(replace(info, message=message, statement=-1, detail=detail))


class UnloadResult(NamedTuple):
    """The result of `unload`: the number of `rows` written, and the timestamp `ts` of their snapshot.

    Pass `ts` as `as_of` to read other tables at the same moment.
    """

    rows: int
    ts: int


class BulkMixin(ABC):
    """Adds the calls for long results and for files to the client. Each `timeout` applies to one page or one batch."""

    _channel: UserChannel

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
        """Returns one page of a SELECT's result, as `Rows`. The page may be empty although more follow.

        A page is the query's result for the next rows of one of its tables, the *paged table*. That is the table of the
        ORDER BY, or else the first one that can serve (docs/how-to/loading.md).

        - `cursor` is `""` for the first page. Then pass each page's `next`, with the same query, until that is `""`.
        - `page_rows`, from 1 to 50,000, is how many rows of the paged table make up a page. A filter can make the page
          shorter, and a join longer.
        - `shard`, such as `"s1"`, limits the result to the part that this shard's rows of the paged table give.

        See `query` for `params` and `as_of`. All pages read the snapshot of the first, or raise `SnapshotTooOld`. A
        cursor of another query raises `BadRequest` (24000). With a `shard`, an unknown name raises `NotFound`, and a
        query that cannot be paged raises `NotSupported`.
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
        """Yields the rows of a SELECT's result of any length, each as a list, from one snapshot.

        It fetches them with `page`, which describes the arguments and errors. `timeout` applies to each page. The
        caller may stop at any time: the iterator holds no locks, and whatever a node keeps for it expires.
        """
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
        on_repeat: Progress | None = None,
        options: LoadOptions = DEFAULT_OPTIONS,
        on_read: Progress | None = None,
    ) -> int:
        """Inserts rows into an existing `table`, in batches that commit one after the other. Returns the number of
        rows.

        - `source` is a path, a binary file, or an iterable of dicts.
        - `format` is `"csv"`, `"jsonl"`, `"parquet"` or `"xlsx"`. By default it follows from the file's name.
        - `skip` is how many of the first rows to leave out. They still count in the result.
        - `batch_rows` is the most rows in one transaction. With 0, all rows commit together.
        - `progress` is called after each batch, with the number of rows so far.
        - `timeout` applies to each batch, in seconds.
        - `idempotency_key` is a UUID, from which the batches get their keys. The default is a random one.
        - `on_repeat` is called with the number of rows of each batch that was committed under this key before. These
          rows count in the result too.
        - `options` settle what a file leaves open, such as its encoding, or the order of day and month.
        - `on_read` is called with the number of a file's rows, once it is read and before any batch is sent.

        A file that is ambiguous or malformed stores nothing. Other errors, such as `ConstraintViolation`, leave the
        earlier batches committed. An error's `info.detail` has the `line` at fault if there is one. To continue, pass
        its `committed_rows` as `skip`, and its `key` as `idempotency_key`.
        """
        if skip < 0 or batch_rows < 0:
            raise BadRequest("`skip` and `batch_rows` must not be negative; nothing was asked")
        options.check()
        key = UUID(arguments.key(idempotency_key or uuid4()))
        committed = skip
        with _open_source(source, format) as opened, closing(Spool()) as spool:
            is_csv = (opened.format if isinstance(opened, _OpenFile) else format) == FileFormat.CSV
            try:
                layout = await self._layout(table, timeout)
                load_ts = 0  # the nodes know a load by the commit timestamp of its first batch
                if isinstance(opened, LoadBatch):
                    pending = PendingBatches(iter([opened]))
                    batch_rows = 0
                elif isinstance(opened, _OpenFile):
                    records = formats.reader(opened.format, opened.file, layout, options)
                    for read in batches(layout, records, skip, batch_rows, options.date_order):
                        spool.add(read)
                        await self._channel.env.sleep(0)  # an event loop can do other work
                    if on_read is not None:
                        on_read(skip + spool.row_count)
                    pending = PendingBatches(iter(spool))
                else:  # dicts may come without end
                    records = respelled(opened, layout, options)
                    pending = PendingBatches(batches(layout, records, skip, batch_rows, options.date_order))
                while batch := pending.take():
                    try:
                        reply = await self._commit(batch, batch_key(key, committed), load_ts, timeout, is_csv)
                        load_ts = load_ts or reply.commit_ts
                        is_repeat = reply.repeated
                    except KeyReused as error:
                        is_resized = batch_rows and error.info.detail.get("row_count") not in (None, len(batch.rows))
                        if is_resized:  # an earlier run has ended this batch at another row
                            batch = pending.resized(batch, error.info.detail["row_count"])
                        await self._confirm_committed(error, layout, batch, bool(is_resized), timeout)
                        is_repeat = True
                    if is_repeat and on_repeat is not None:
                        on_repeat(len(batch.rows))
                    committed += len(batch.rows)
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
        """Writes a table or a view to a file, as of one snapshot. Returns the number of `rows`, and the snapshot's
        `ts`.

        - `target` is a path or a binary file. A path gets its file only once that is complete, unless it names a link,
          a device or a pipe.
        - `format` is `"csv"`, `"jsonl"`, `"parquet"` or `"xlsx"`. By default it follows from the file's name.
        - `progress` is called after each page, with the number of rows so far.
        - `timeout` applies to each page, in seconds.

        See `query` for `as_of`, and `page` for `shard`. Raises `NotFound` for an unknown table, `BadRequest` for an
        unknown format, and `SnapshotTooOld` if the snapshot's history is gone.
        """
        format = formats.format_of(format, _name_of(target))
        layout = await self._layout(table, timeout, as_of or arguments.NOW)
        ts = layout.ts
        if format == FileFormat.XLSX and not shard:  # the writer would find this out only after a million rows
            counting = Statement(f"SELECT count(*) FROM {layout.sql_name}")
            reply = await self.submit(self._request([counting], timeout, as_of=ts))
            if reply.results[0].rows[0][0] > MAX_SHEET_ROWS:
                raise too_many_for_sheet()
        cursor = ""
        count = 0
        with _create_target(target) as file, closing(formats.writer(format, layout, file)) as writer:
            while True:
                request = self._request([layout.unload_statement(format)], timeout, as_of=ts)
                reply = await self.submit(pages.page_request(request, layout.page_rows, cursor, shard))
                is_written = writer.add(reply.results[0].rows)
                if is_written:
                    cursor = pages.next_cursor(request, reply, shard)
                    count += reply.results[0].row_count
                else:  # the writer has emptied the file, and needs all rows again
                    cursor = ""
                    count = 0
                if progress is not None:
                    progress(count)
                if is_written and not cursor:
                    return UnloadResult(count, ts)

    async def _layout(self, table: str, timeout: float | None, as_of: AsOf = "") -> TableLayout:
        """Returns the layout at `as_of` of the table that the database's search path finds. Raises NotFound."""

        async def read(statement: Statement, as_of: AsOf = "") -> Reply:
            request = self._request([statement], timeout, as_of=as_of)
            request.read_only = True  # so it is sent again after a lost answer
            return await self.submit(request)

        reply = await read(Statement(SEARCH_PATH, settings=()))
        path = reply.results[0].rows[0][0]
        # With `settings`, it shows the database's order of dates.
        reply = await read(Statement(DESCRIBE, [table, path], settings=(("search_path", "public"),)), as_of)
        return TableLayout(table, reply.results[0].rows, reply.ts)

    async def _commit(self, batch: LoadBatch, key: UUID, load_ts: int, timeout: float | None, is_csv: bool) -> Reply:
        """Commits one batch. If the store refuses a row, the error names its line."""
        try:
            return await self.submit(replace(self._request(batch.statements(), timeout, key), load_ts=load_ts))
        except StoreError as error:
            if not is_row_error(error):
                raise
            info = (await locate_bad_row(error, batch, self.transaction(timeout))).info
            hint = _SPREADSHEET_HINT if is_csv and info.sqlstate in _INVALID_SYNTAX else ""
            raise StoreError.of(replace(info, message=info.message + hint)) from None

    async def _confirm_committed(
        self, error: KeyReused, layout: TableLayout, batch: LoadBatch, is_resized: bool, timeout: float | None
    ) -> None:
        """Raises KeyReused unless the batch is what an earlier run has committed under the key that `error` refuses."""
        if error.info.detail.get("row_count") != len(batch.rows):
            raise error
        if error.info.detail["is_comparable"]:
            await self.submit(self._request(batch.statements(), timeout, error.info.transaction))
        elif is_resized:  # 0.4.0 has committed it, and the number of its rows is all that is known
            look_up = Statement(_HAS_BEFORE_ROW_TRIGGER, [layout.sql_name])
            reply = await self.submit(self._request([look_up], timeout))
            if reply.results[0].rows:
                raise error


def _name_of(file: object) -> object:
    return file if isinstance(file, str | PathLike) else getattr(file, "name", "")


class _OpenFile(NamedTuple):
    """A file to load, with its format."""

    format: FileFormat
    file: IO[bytes]


@contextmanager
def _open_source(source: Source, format: str) -> Iterator[_OpenFile | Iterator[Record] | LoadBatch]:
    """Provides a path or a file with its format, or the records of an iterable. It closes only a file that it has
    opened.

    A `LoadBatch` is a file that the web server has read already.
    """
    with ExitStack() as files:
        if isinstance(source, LoadBatch):
            yield source
        elif isinstance(source, str | PathLike) or hasattr(source, "read"):
            format = formats.format_of(format, _name_of(source))
            file = cast(IO[bytes], source)
            if isinstance(source, str | PathLike):
                file = files.enter_context(open(source, "rb"))
            if format in (FileFormat.PARQUET, FileFormat.XLSX) and not file.seekable():  # their index is at the end
                pipe = file
                file = files.enter_context(TemporaryFile())
                copyfileobj(pipe, file)
            yield _OpenFile(format, file)
        else:
            yield (from_dict(line, row) for line, row in enumerate(source, 1))


@contextmanager
def _create_target(target: File) -> Iterator[IO[bytes]]:
    """Provides the file to write. A path is written as `NAME.part`, and renamed if the block succeeds."""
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
