"""Reads a result page by page, and loads and unloads a table's rows as files (docs/how-to/loading.md).

*Invariant*: a request handles one page or one transaction. So the server keeps nothing between requests, and the
outcome of an error applies to the whole request, as at every other endpoint.
"""

import io
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Annotated
from urllib.parse import urlencode
from weakref import WeakValueDictionary

from msgspec import Meta, Struct

from monitoring.server import store
from monitoring.server.api import choices, examples, fields
from monitoring.server.api.base import ApiRequest, StoreView, endpoint
from monitoring.server.api.endpoints.transactions import AsOf, Params, Result, Sql, Statement
from monitoring.server.api.fields import Count, File, Input, Timestamp, doc, matching
from monitoring.server.api.permissions import TABLE_PERMISSIONS
from monitoring.server.api.validation import LARGE_BODY_BYTES
from monitoring.server.roles.admission import Action
from txstore.client import pages
from txstore.client.arguments import NOW
from txstore.client.blocking import table_layout
from txstore.client.bulk import formats, sandbox
from txstore.client.bulk.batches import LoadBatch
from txstore.client.bulk.layout import MEDIA_TYPES, PAGE_ROWS, FileFormat, TableLayout
from txstore.client.bulk.options import DateOrder, DecimalMark, EmptyRows, JsonStrings, LoadOptions
from txstore.errors import TooManyRequests
from txstore.protocol import requests
from txstore.protocol.json_values import result_to_json

FORMAT_OF = {kind: format for format, kind in MEDIA_TYPES.items()}
MAX_INLINE_LINES = 1_000  # the web server itself parses a short text file with up to this many lines
READERS = 2  # other files are parsed in separate processes (txstore/client/bulk/sandbox.py), this many at once
WAIT_S = 10.0  # a request waits this long for its turn

TableName = Annotated[fields.Name, Meta(title="table")]
Cursor = Annotated[str, matching(pages.CURSOR, "the cursor of an earlier page"), Meta(max_length=100_000)]

_readers = threading.BoundedSemaphore(READERS)
_user_slots: WeakValueDictionary[int, threading.Semaphore] = WeakValueDictionary()  # by user
_lock = threading.Lock()


class Query(Input):
    """One SELECT. To get the next page, send the same `sql` and `params` with the reply's `next` as `cursor`."""

    sql: Sql
    params: Params = []
    cursor: Cursor | None = None
    page_rows: Annotated[int, Meta(ge=1, le=requests.MAX_PAGE_ROWS)] = requests.PAGE_ROWS
    as_of: AsOf = ""
    timeout_ms: fields.TimeoutMs = fields.DEFAULT_TIMEOUT_MS


class ResultPage(Struct):
    """A part of the result at the snapshot `ts`. It may be empty although more follow."""

    result: Result
    ts: Timestamp | None
    next: Annotated[Cursor | None, doc("The cursor of the next page; null on the last one.")]


class QueriesView(StoreView):
    """Reads the result of a SELECT, page by page."""

    required_permissions = {"POST": Action.READ_SOME}

    @endpoint("query", "Read one page of a SELECT's result", errors=(409,), examples=examples.QUERIES)
    def post(self, request: ApiRequest, query: fields.DatabaseQuery, body: Query) -> ResultPage:
        read = requests.Request([Statement(body.sql, body.params).checked(0)], body.timeout_ms, as_of=body.as_of)
        cluster = store.on_behalf_of(request.user, query.dbname)
        reply = cluster.submit(pages.page_request(read, body.page_rows, body.cursor or ""))
        result = result_to_json(reply.results[0])
        cursor = pages.next_cursor(read, reply)
        return ResultPage(result, fields.timestamp(reply.ts), cursor or None)


class Rows(File):
    """Rows of a table, as /docs/loading describes them."""

    media_types = tuple(FORMAT_OF)
    described_headers = {
        "Link": 'The address of the next page, with rel="next". The last page has none.',
        "Snapshot": "The timestamp of the snapshot. As `as_of`, it gives other tables at the same moment.",
    }


class UnloadQuery(fields.DatabaseQuery):
    """Asks for one page of a table's rows, in one of the file formats."""

    format: choices.FileFormat = FileFormat.CSV
    page_rows: Annotated[int, Meta(ge=1, le=PAGE_ROWS)] = PAGE_ROWS
    cursor: Cursor = ""
    as_of: AsOf = ""
    timeout_ms: fields.TimeoutMs = fields.DEFAULT_TIMEOUT_MS


class LoadQuery(fields.DatabaseQuery):
    """The options for loading a file, as /docs/loading describes them."""

    encoding: Annotated[str, matching("[A-Za-z0-9_-]+", "the name of an encoding"), fields.SHORT] = "utf-8"
    date_order: DateOrder = ""
    decimal: DecimalMark = ""
    null: Annotated[str, fields.SHORT] | None = None
    empty_rows: EmptyRows = ""
    json_strings: JsonStrings = ""
    sheet: Annotated[str, fields.SHORT] = ""
    timeout_ms: fields.TimeoutMs = 30_000


class Loaded(Struct):
    """All rows of the file are committed."""

    row_count: Count


class RowsView(StoreView):
    """Unloads a table's rows to files, and loads them from a file."""

    required_permissions = TABLE_PERMISSIONS

    @endpoint("unload", "Get one page of a table's rows as a file", errors=(409, 413))
    def get(self, request: ApiRequest, name: TableName, query: UnloadQuery) -> Rows:
        cluster = store.on_behalf_of(request.user, query.dbname)
        file = io.BytesIO()
        # The columns and the rows are read at one snapshot, which a cursor keeps for the later pages.
        snapshot = pages.snapshot_of(query.cursor) or query.as_of or NOW
        layout = table_layout(cluster, name, query.timeout_ms / 1000, snapshot)
        format = FileFormat(query.format)
        read = requests.Request([layout.unload_statement(format)], query.timeout_ms, as_of=str(layout.ts))
        reply = cluster.submit(pages.page_request(read, min(query.page_rows, layout.page_rows), query.cursor))
        with closing(formats.writer(format, layout, file)) as writer:
            writer.add(reply.results[0].rows)
        headers = {"Snapshot": str(reply.session_token)}
        if cursor := pages.next_cursor(read, reply):
            next_query = urlencode({**request.query_params.dict(), "cursor": cursor})
            headers["Link"] = f'<{request.get_full_path().partition("?")[0]}?{next_query}>; rel="next"'
        return Rows(MEDIA_TYPES[format], file.getvalue(), headers)

    @endpoint("load", "Insert the rows of a file in one transaction", errors=(409, 422, 504))
    def post(self, request: ApiRequest, name: TableName, query: LoadQuery, body: Rows, key: str) -> Loaded:
        cluster = store.on_behalf_of(request.user, query.dbname)
        seconds = query.timeout_ms / 1000
        options = LoadOptions(**{option: getattr(query, option) for option in LoadOptions.__struct_fields__})
        options.check()
        layout = table_layout(cluster, name, seconds)
        format = FORMAT_OF[body.media_type]
        batch = _read(request.user.pk, layout, format, body.data, options)
        return Loaded(0 if batch is None else cluster.load(name, batch, format, timeout=seconds, idempotency_key=key))


def _read(user: int, layout: TableLayout, format: FileFormat, data: bytes, options: LoadOptions) -> LoadBatch | None:
    """Parses an uploaded file. Raises TooManyRequests if it needs a sandbox, and none becomes free in time.

    A user queues for a sandbox with one request at a time, so that others get their turns.
    """
    # Some of Python's other encodings, such as punycode, take long even for a short text.
    is_plain_text = format in (FileFormat.CSV, FileFormat.JSON_LINES) and options.encoding == "utf-8"
    if is_plain_text and len(data) <= LARGE_BODY_BYTES and len(data.splitlines()) <= MAX_INLINE_LINES:
        return sandbox.read_in_process(layout, format, data, options)
    with _lock:
        user_slot = _user_slots.setdefault(user, threading.Semaphore())
    with _acquired(user_slot), _acquired(_readers):
        return sandbox.read_in_sandbox(layout, format, data, options)


@contextmanager
def _acquired(semaphore: threading.Semaphore) -> Iterator[None]:
    """Holds the semaphore during the block. Raises TooManyRequests if it is not free within WAIT_S."""
    if not semaphore.acquire(timeout=WAIT_S):
        raise TooManyRequests("Too many files are waiting to be read. Nothing happened.")
    try:
        yield
    finally:
        semaphore.release()
