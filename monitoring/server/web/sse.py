"""Streams a table's changes as server-sent events (docs/how-to/feeds.md, and the HTML standard's "Server-sent events").

Each event is one page of the table's change feed. A *tail* reads the newest pages of a table once, for all its streams.
While a stream is behind the tail, it asks Django for pages like any other caller. It also does so to have its token
and its rights checked again: now and then, and at once if its watch asks for that (monitoring/server/api/watches.py).

*Invariants*: a stream holds no thread while it waits, and buffers little for a slow reader. In a tail, the event under
a position is the page that begins there, so every stream at that position can use it. A stream takes no such
event across a change of privileges: it asks Django for that time, so that the nodes check its own user.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from datetime import timedelta
from functools import lru_cache
from typing import Any, NamedTuple
from urllib.parse import parse_qsl, urlencode

import msgspec
from django.contrib.auth.models import User

from monitoring.server import store
from monitoring.server.api.watches import Watch, watches
from monitoring.server.web.connections import HttpConnection
from monitoring.server.web.jobs import authorization_of
from monitoring.server.web.responses import RawResponse, problem
from monitoring.viewers import visibility_of
from txstore.client.blocking import read_feed
from txstore.client.feeds import MIN_POLL_S
from txstore.config.environment import WebLimits
from txstore.config.http import PRIVILEGES_TS, SHARED_FEED
from txstore.errors import BadRequest, StoreError, TooManyRequests
from txstore.protocol import ids
from txstore.protocol.feed import Changes, page_to_json
from txstore.protocol.json_numbers import encode_json
from txstore.protocol.requests import DEFAULT_DATABASE
from txstore.protocol.visibility import EVERYTHING, Visibility

# A tail keeps at most this much.
MAX_BUFFERED_EVENTS = 1_000
MAX_BUFFERED_BYTES = 4 << 20
SLEEP_FACTOR = 9  # a tail rests this many times as long as a page took, so it uses at most a tenth of a CPU
SLEEP_PER_STREAM_S = 0.0003  # and at least this long for each stream, several times what sending an event takes


class ServerSentEvent(NamedTuple):
    """Holds a page as the `data` of a server-sent event, and those of the page's fields that a stream needs.

    The next page begins at `position`, and is ready if this one `has_more`. All commits up to the timestamp `resolved`
    have been delivered with it. The table's privileges have last changed at `privileges_ts`.
    """

    data: bytes
    position: str
    resolved: int
    has_more: bool
    privileges_ts: int

    @classmethod
    def of(cls, json: bytes, privileges_ts: int) -> ServerSentEvent:
        """Returns the event for a page in JSON. Its id is the position, with which a client can reconnect."""
        page = _decode(json)
        event = b"id: %s\ndata: %s\n\n" % (page.position.encode(), json)
        return cls(event, page.position, page.resolved, page.has_more, privileges_ts)

    @classmethod
    def of_response(cls, response: RawResponse) -> ServerSentEvent:
        return cls.of(response.body, int(dict(response.headers)[PRIVILEGES_TS.encode()]))

    def has_same_privileges(self, following: ServerSentEvent) -> bool:
        """Returns whether the privileges that allowed this page have lasted from its end through the following one."""
        return following.privileges_ts <= self.privileges_ts <= self.resolved


class _Page(msgspec.Struct):
    """The fields of a page's JSON that a stream needs, so that its changes need not be decoded."""

    position: str
    resolved: int
    has_more: bool


_decode = msgspec.json.Decoder(_Page, strict=False).decode


class FeedName(NamedTuple):
    """Names a tail: the table `name` in a `database`, and the user for whom it is read.

    `reader` is 0 for the tail that all users share who may read every table. A user who relies on a grant is the only
    reader of its tail, so that a REVOKE ends its streams at once.
    """

    database: str
    name: str
    reader: int


class FeedTail:
    """Follows a table for all of its streams, and keeps its latest pages as events.

    It reads in a thread of its own, on behalf of `user`, from the end of the event `last` on. After an error it
    `is_closed`, and each stream then meets that error in a request of its own. Only the event loop changes its
    attributes.
    """

    def __init__(self, table: FeedName, user: int, last: ServerSentEvent) -> None:
        self.events: dict[str, ServerSentEvent] = {}  # by the position at which they begin
        self.resolved = last.resolved
        self.streams = 0
        self.is_closed = False
        self._bytes = 0
        self._advanced = asyncio.Event()
        arguments = (asyncio.get_running_loop(), table, user, last.position)
        threading.Thread(target=self._follow, args=arguments, name="follows a table", daemon=True).start()

    async def wait(self) -> None:
        """Returns after the next event, or when the tail has ended."""
        await self._advanced.wait()

    def end(self) -> None:
        self.is_closed = True
        self._wake()

    def _wake(self) -> None:
        self._advanced.set()
        self._advanced.clear()

    def _add(self, position: str, event: ServerSentEvent) -> None:
        """Adds the event that begins at `position`, and drops the oldest ones beyond the limits."""
        self.events[position] = event
        self.resolved = event.resolved
        self._bytes += len(event.data)
        while len(self.events) > 1 and (len(self.events) > MAX_BUFFERED_EVENTS or self._bytes > MAX_BUFFERED_BYTES):
            self._bytes -= len(self.events.pop(next(iter(self.events))).data)
        self._wake()

    def _follow(self, loop: asyncio.AbstractEventLoop, table: FeedName, user: int, position: str) -> None:
        """Reads pages in the tail's thread, until the tail is closed or an error closes it."""
        with suppress(StoreError, RuntimeError):  # a RuntimeError means that the server has closed its loop
            try:
                pages = read_feed(
                    lambda: store.cluster().on_behalf_of(user).in_database(table.database),
                    table.name,
                    position,
                    retries=False,
                )
                while not self.is_closed:
                    position = self._read(loop, pages, position)
            finally:
                loop.call_soon_threadsafe(self.end)

    def _read(self, loop: asyncio.AbstractEventLoop, pages: Iterator[Changes], position: str) -> str:
        """Reads the page at `position`, passes it to the event loop, and rests. Returns the next position."""
        start = time.thread_time()
        page = next(pages)
        if page.position != position:
            event = ServerSentEvent.of(encode_json(page_to_json(page)), page.privileges_ts)
            loop.call_soon_threadsafe(self._add, position, event)
        time.sleep(max(MIN_POLL_S, SLEEP_PER_STREAM_S * self.streams, SLEEP_FACTOR * (time.thread_time() - start)))
        return page.position


PATH = "/api/v1/changes/"
HEADERS = [(b"content-type", b"text/event-stream"), (b"cache-control", b"no-store"), (b"x-accel-buffering", b"no")]
CHECK_EVERY_S = 30.0  # a stream's token and rights are checked this often
RETRY_S = 1.0
STALL_S = 0.5  # a reader that takes longer for a chunk counts as slow
MAX_TAIL_LAG = timedelta(seconds=15)  # a stream does not wait for a tail that is further behind
MAX_TABLES_PER_USER = 16
MAX_REQUESTS_PER_USER = 4  # this many of a user's streams may ask Django at once
CHUNK_BYTES = 64 << 10

Handler = Callable[[Any], Awaitable[RawResponse | None]]
"""Has Django answer a request, which is given as an ASGI scope. It returns None if the caller has disconnected."""


def is_stream_request(scope: Any, headers: dict[bytes, bytes]) -> bool:
    is_feed = scope["path"].startswith(PATH) and scope["method"] == "GET"
    return bool(is_feed and b"text/event-stream" in headers.get(b"accept", b""))


def resumed(scope: Any, headers: dict[bytes, bytes]) -> Any:
    """Returns the request for a stream's first page.

    A client that reconnects sends the position of its last event as `Last-Event-ID`, which replaces the parameter
    `after`.
    """
    last = headers.get(b"last-event-id", b"").decode("latin1")
    return _with_query(scope, {**_query(scope), "after": last}) if last else scope


def _query(scope: Any) -> dict[str, str]:
    return dict(parse_qsl(scope["query_string"].decode("latin1"), keep_blank_values=True))


def _database_of(scope: Any) -> str:
    return _query(scope).get("dbname", DEFAULT_DATABASE)


def _feed_of(scope: Any, user: int, first: RawResponse) -> FeedName:
    """Returns the name of the stream's tail. Django's answer `first` says whether the user may share it with others."""
    is_shared = (SHARED_FEED.encode(), b"true") in first.headers
    return FeedName(_database_of(scope), scope["path"].removeprefix(PATH), 0 if is_shared else user)


def _may_share(user: User, database: str) -> bool:
    """Returns whether the user may still read every table of the database."""
    return _cached_visibility(user, int(time.monotonic())).shows(database)


@lru_cache(maxsize=1_000)
def _cached_visibility(user: User, second: int) -> Visibility:
    """Asks once in each `second` for all streams of the user. They outlast an outage, in which no pages come either."""
    return visibility_of(user, RETRY_S, unanswered=EVERYTHING)


def _with_query(scope: Any, query: dict[str, Any]) -> Any:
    return {**scope, "query_string": urlencode(query).encode()}


class _UserStreams:
    """Counts one user's streams by their tables, and lets only a few of them ask Django at once."""

    def __init__(self) -> None:
        self.tables: Counter[FeedName] = Counter()
        self.requests = asyncio.Semaphore(MAX_REQUESTS_PER_USER)


class EventStreams:
    """Runs all streams of the web server, and keeps their tails.

    A user's streams may take a quarter of the server's connections, and all streams a half.
    """

    def __init__(self, limits: WebLimits) -> None:
        self._limits = limits
        self._tails: dict[FeedName, FeedTail] = {}
        self._users: dict[int, _UserStreams] = {}

    def rejection(self, scope: Any, user: int, first: RawResponse) -> RawResponse | None:
        """Returns the error that keeps a stream from beginning, or None. After None, call `serve` at once.

        `first` is Django's answer with the first page.
        """
        if "until" in _query(scope):
            return problem(BadRequest('A stream has no end, so it does not take "until".').info)
        table = _feed_of(scope, user, first)
        tables = self._users.get(user, _UserStreams()).tables
        limit = self._limits.connections // 4
        if tables.total() >= limit or sum(usage.tables.total() for usage in self._users.values()) >= 2 * limit:
            return problem(TooManyRequests(f"A user may have {limit} streams, and all users {2 * limit}.").info, 1)
        if table not in tables and len(tables) >= MAX_TABLES_PER_USER:
            return problem(TooManyRequests(f"A user may stream {MAX_TABLES_PER_USER} tables at once.").info, 1)
        return None

    async def serve(
        self, scope: Any, user: int, first: RawResponse, handler: Handler, send: Callable[..., Any]
    ) -> None:
        """Sends the first page and all later ones, until the caller disconnects or an error ends the stream."""
        table = _feed_of(scope, user, first)
        usage = self._users.setdefault(user, _UserStreams())
        stream = _Stream(scope, self._limits, usage.requests, handler, send, ServerSentEvent.of_response(first))
        del first  # it may have megabytes
        usage.tables[table] += 1
        self._count(table)
        # The nodes check the grant of a table's only `reader` for each page. A shared tail needs a watch for that.
        watches[stream] = Watch(
            authorization_of(scope),
            stream.doubt_access,
            lambda caller: bool(table.reader) or _may_share(caller, table.database),
        )
        try:
            await stream.run(lambda last: self._tail(table, user, last))
        finally:
            watches.pop(stream, None)
            usage.tables -= Counter([table])
            if not usage.tables:
                del self._users[user]
            self._count(table)

    def _count(self, table: FeedName) -> None:
        """Tells the table's tail how many streams it has, and ends it with the last one."""
        if (tail := self._tails.get(table)) is not None:
            tail.streams = sum(usage.tables[table] for usage in self._users.values())
            if not tail.streams:
                self._tails.pop(table).end()

    def _tail(self, table: FeedName, user: int, last: ServerSentEvent) -> FeedTail | None:
        """Returns the table's tail, or None if there is none or it has just failed.

        A stream that has caught up starts a missing tail, at its `last` event. One that is still behind does not, so
        that a tail begins near the present.
        """
        if table in self._tails and self._tails[table].is_closed:
            del self._tails[table]
            return None
        if table not in self._tails and not last.has_more:
            self._tails[table] = FeedTail(table, user, last)
            self._count(table)
        return self._tails.get(table)


class _StreamClosed(Exception):
    """The caller has disconnected, the server is stopping, or an error was sent."""


class _Stream:
    """One client's stream of events.

    While it does not ask Django, it is the connection's `job` (`connections.PendingRequest`). `_last` is its current
    event, whose data is dropped once it is sent.
    """

    def __init__(
        self,
        scope: Any,
        limits: WebLimits,
        requests: asyncio.Semaphore,
        handler: Handler,
        send: Callable[..., Any],
        first: ServerSentEvent,
    ) -> None:
        self._scope = scope
        self._limits = limits
        self._requests = requests
        self._handler = handler
        self._send = send
        self._connection: HttpConnection = scope["state"]["connection"]
        self._last = first
        self._checked_at = time.monotonic()  # when Django last accepted the caller
        self._is_doubted = False
        self._sending_since = 0.0  # 0 unless a chunk is being sent

    async def run(self, tail_for: Callable[[ServerSentEvent], FeedTail | None]) -> None:
        """Sends events until the stream is closed. `tail_for` returns the tail to follow after an event, or None."""
        self._connection.is_streaming = True
        self._connection.begin(self)
        await self._send({"type": "http.response.start", "status": 200, "headers": HEADERS})
        with suppress(_StreamClosed):
            while True:
                await self._write(self._last.data)
                self._last = self._last._replace(data=b"")
                await self._advance(tail_for(self._last))
        self._connection.is_streaming = False
        self._connection.job = None
        if self._connection.transport.is_closing():
            self._connection.mark_disconnected(self._scope)
        else:
            await self._send({"type": "http.response.body", "body": b""})
            self._connection.transport.close()

    def doubt_access(self) -> None:
        """Ends the stream before its next event. Any thread may call this."""
        self._is_doubted = True

    async def _advance(self, tail: FeedTail | None) -> None:
        """Moves on to the next event, or waits a little."""
        last = self._last
        if self._connection.transport.is_closing():
            raise _StreamClosed
        if self._is_doubted:
            # Django's refusal tells the reader why. Without one, it may connect again with its present rights.
            await self._read_page(until=last.resolved)
            raise _StreamClosed
        if time.monotonic() > self._checked_at + CHECK_EVERY_S:
            # This page ends where it begins. It is asked for only so that Django checks the caller's rights again.
            await self._read_page(until=last.resolved)
        elif tail is None:
            await self._read_page()
        elif last.position in tail.events and last.has_same_privileges(tail.events[last.position]):
            self._last = tail.events[last.position]
        elif last.resolved < tail.resolved:
            # It is behind, or needs a check. It reads no further than the tail has, so that it can join the tail there.
            await self._read_page(until=tail.resolved)
        elif ids.time_at(last.resolved) - ids.time_at(tail.resolved) > MAX_TAIL_LAG:
            # The tail is far behind this stream, which therefore polls by itself.
            await asyncio.sleep(0 if last.has_more else RETRY_S)
            await self._read_page()
        else:
            await tail.wait()

    async def _read_page(self, **query: int) -> None:
        """Asks Django for the next page, and makes it the current event if it advances the position.

        A temporary error is sent as a comment, and any other ends the stream.
        """
        async with self._requests:
            dbname = _database_of(self._scope)
            scope = _with_query(self._scope, {"dbname": dbname, "after": self._last.position, **query})
            response = None if self._connection.transport.is_closing() else await self._handler(scope)
        if response is None:
            raise _StreamClosed
        self._connection.begin(self)
        if response.status in (429, 503):
            await self._write(b": the changes are unavailable at the moment\n\n")
            await asyncio.sleep(RETRY_S)
        elif response.status != 200:
            await self._write(b"event: error\ndata: %s\n\n" % response.body)
            raise _StreamClosed
        else:
            self._checked_at = time.monotonic()
            event = ServerSentEvent.of_response(response)
            self._last = self._last if event.position == self._last.position else event

    async def _write(self, data: bytes) -> None:
        """Sends the data in chunks, and lets other connections run between them."""
        for start in range(0, len(data), CHUNK_BYTES):
            if self._connection.transport.is_closing():
                raise _StreamClosed
            self._sending_since = time.monotonic()
            await self._send(
                {"type": "http.response.body", "body": data[start : start + CHUNK_BYTES], "more_body": True}
            )
            await asyncio.sleep(0)
        self._sending_since = 0.0
        self._connection.body_bytes = 0

    def check(self, now: float) -> None:
        """Enforces the limits for a slow reader. The connection calls this once a second.

        After STALL_S, the current event counts against the server's memory limit. After `idle_s`, the stream is ended.
        """
        if self._sending_since and now > self._sending_since + STALL_S:
            self._connection.body_bytes = len(self._last.data)
        if self._sending_since and now > self._sending_since + self._limits.idle_s:
            self._connection.end()

    def abandon(self) -> None:
        """Does nothing, because the stream sees the closed connection when the tail next wakes it."""
