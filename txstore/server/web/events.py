"""Streams a table's changes as server-sent events (docs/feeds.md, and the HTML standard's "Server-sent events").

A stream takes its events from the table's tail, which all streams share. While it is behind the tail, it asks Django
for pages like any other caller. It also does so now and then to have its token and its rights checked again.

*Invariants*: a stream holds no thread while it waits, and buffers little for a slow reader.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from datetime import timedelta
from typing import Any
from urllib.parse import parse_qsl, urlencode

from txstore.errors import BadRequest, TooManyRequests
from txstore.protocol import ids
from txstore.server.web.answers import Answer, problem
from txstore.server.web.connections import Connection
from txstore.server.web.limits import Limits
from txstore.server.web.tails import Event, Tail

PATH = "/api/v1/changes/"
HEADERS = [(b"content-type", b"text/event-stream"), (b"cache-control", b"no-store"), (b"x-accel-buffering", b"no")]
CHECK_EVERY_S, RETRY_S, HESITATES_S = 30.0, 1.0, 0.5
TAIL_BEHIND = timedelta(seconds=15)  # a stream does not wait for a tail that is further behind
TABLES_OF_ONE_USER, REQUESTS_OF_ONE_USER = 16, 4
SENT_AT_ONCE = 64 << 10

Ask = Callable[[Any], Awaitable[Answer | None]]
"""Has Django answer a request, which is given as an ASGI scope. It returns None if the caller has disconnected."""


def is_wanted(scope: Any, headers: dict[bytes, bytes]) -> bool:
    is_feed = scope["path"].startswith(PATH) and scope["method"] == "GET"
    return bool(is_feed and b"text/event-stream" in headers.get(b"accept", b""))


def resumed(scope: Any, headers: dict[bytes, bytes]) -> Any:
    """Returns the request for the first page. A client that reconnects names its last event in a header."""
    last = headers.get(b"last-event-id", b"").decode("latin1")
    return _with_query(scope, {**_query(scope), "after": last}) if last else scope


def _query(scope: Any) -> dict[str, str]:
    return dict(parse_qsl(scope["query_string"].decode("latin1"), keep_blank_values=True))


def _with_query(scope: Any, query: dict[str, Any]) -> Any:
    return {**scope, "query_string": urlencode(query).encode()}


class _Share:
    """Counts one user's streams by their tables, and lets only a few of them ask Django at once."""

    def __init__(self) -> None:
        self.tables: Counter[str] = Counter()
        self.requests = asyncio.Semaphore(REQUESTS_OF_ONE_USER)


class Streams:
    """A user's streams may take a quarter of the server's connections, and all streams a half."""

    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        self._tails: dict[str, Tail] = {}
        self._shares: dict[int, _Share] = {}

    def refusal(self, scope: Any, user: int) -> Answer | None:
        """Says why the stream cannot begin. If it can, call `serve` at once."""
        if "until" in _query(scope):
            return problem(BadRequest('A stream has no end, so it does not take "until".').info)
        table, own = scope["path"].removeprefix(PATH), self._shares.get(user, _Share()).tables
        most = self._limits.connections // 4
        if own.total() >= most or sum(each.tables.total() for each in self._shares.values()) >= 2 * most:
            return problem(TooManyRequests(f"A user may have {most} streams, and all users {2 * most}.").info, 1)
        if table not in own and len(own) >= TABLES_OF_ONE_USER:
            return problem(TooManyRequests(f"A user may stream {TABLES_OF_ONE_USER} tables at once.").info, 1)
        return None

    async def serve(self, scope: Any, user: int, first: Answer, ask: Ask, send: Callable[..., Any]) -> None:
        """Sends the first page and all later ones, until the caller disconnects or an error ends the stream."""
        table, share = scope["path"].removeprefix(PATH), self._shares.setdefault(user, _Share())
        stream = _Stream(scope, self._limits, share.requests, ask, send, Event.of(first.body))
        del first  # it may have megabytes
        share.tables[table] += 1
        self._count(table)
        try:
            await stream.run(lambda last: self._tail(table, user, last))
        finally:
            share.tables -= Counter([table])
            if not share.tables:
                del self._shares[user]
            self._count(table)

    def _count(self, table: str) -> None:
        """Tells the table's tail how many streams it has, and ends it with the last one."""
        if (tail := self._tails.get(table)) is not None:
            tail.streams = sum(each.tables[table] for each in self._shares.values())
            if not tail.streams:
                self._tails.pop(table).end()

    def _tail(self, table: str, user: int, last: Event) -> Tail | None:
        """Returns the table's tail. Only a stream that has caught up starts one."""
        if table in self._tails and self._tails[table].is_over:
            del self._tails[table]
            return None
        if table not in self._tails and not last.has_more:
            self._tails[table] = Tail(table, user, last)
            self._count(table)
        return self._tails.get(table)


class _Ended(Exception):
    """The caller has disconnected, the server is stopping, or an error was sent."""


class _Stream:
    """While it does not ask Django, it is the connection's `job`. `_last` loses its data once that is sent."""

    def __init__(
        self, scope: Any, limits: Limits, requests: asyncio.Semaphore, ask: Ask, send: Callable[..., Any], first: Event
    ) -> None:
        self._scope, self._limits, self._requests, self._ask, self._send = scope, limits, requests, ask, send
        self._connection: Connection = scope["state"]["connection"]
        self._last, self._checked_at, self._sending_since = first, time.monotonic(), 0.0

    async def run(self, tail_for: Callable[[Event], Tail | None]) -> None:
        self._connection.is_streaming = True
        self._connection.begin(self)
        await self._send({"type": "http.response.start", "status": 200, "headers": HEADERS})
        with suppress(_Ended):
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

    async def _advance(self, tail: Tail | None) -> None:
        """Moves on to the next event, or waits a little."""
        last = self._last
        if self._connection.transport.is_closing():
            raise _Ended
        if time.monotonic() > self._checked_at + CHECK_EVERY_S:
            await self._read_page(until=last.resolved)
        elif tail is None:
            await self._read_page()
        elif last.position in tail.events:
            self._last = tail.events[last.position]
        elif last.resolved < tail.resolved:
            await self._read_page(until=tail.resolved)
        elif ids.time_at(last.resolved) - ids.time_at(tail.resolved) > TAIL_BEHIND:
            await asyncio.sleep(0 if last.has_more else RETRY_S)
            await self._read_page()
        else:
            await tail.wait()

    async def _read_page(self, **query: int) -> None:
        async with self._requests:
            scope = _with_query(self._scope, {"after": self._last.position, **query})
            answer = None if self._connection.transport.is_closing() else await self._ask(scope)
        if answer is None:
            raise _Ended
        self._connection.begin(self)
        if answer.status in (429, 503):
            await self._write(b": the changes are unavailable at the moment\n\n")
            await asyncio.sleep(RETRY_S)
        elif answer.status != 200:
            await self._write(b"event: error\ndata: %s\n\n" % answer.body)
            raise _Ended
        else:
            self._checked_at, event = time.monotonic(), Event.of(answer.body)
            self._last = self._last if event.position == self._last.position else event

    async def _write(self, data: bytes) -> None:
        for at in range(0, len(data), SENT_AT_ONCE):
            if self._connection.transport.is_closing():
                raise _Ended
            self._sending_since = time.monotonic()
            await self._send({"type": "http.response.body", "body": data[at : at + SENT_AT_ONCE], "more_body": True})
            await asyncio.sleep(0)
        self._sending_since = 0.0
        self._connection.held = 0

    def check(self, now: float) -> None:
        """The event of a reader that hesitates counts against the server's memory."""
        if self._sending_since and now > self._sending_since + HESITATES_S:
            self._connection.held = len(self._last.data)
        if self._sending_since and now > self._sending_since + self._limits.idle_s:
            self._connection.end()

    def abandon(self) -> None:
        """The stream sees the closed connection when the tail next wakes it."""
