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
from typing import Any
from urllib.parse import parse_qsl, urlencode

from nodes.errors import BadRequest, TooManyRequests
from txstore.web.answers import Answer, problem
from txstore.web.connections import Connection
from txstore.web.limits import Limits
from txstore.web.tails import Event, Tail

PATH = "/api/v1/changes/"
HEADERS = [(b"content-type", b"text/event-stream"), (b"cache-control", b"no-store"), (b"x-accel-buffering", b"no")]
CHECK_EVERY_S, RETRY_S = 30.0, 1.0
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
        stream = _Stream(scope, self._limits, share.requests, ask, send)
        share.tables[table] += 1
        try:
            await stream.run(Event.of(first.body), lambda last: self._tail(table, user, last))
        finally:
            share.tables -= Counter([table])
            if not share.tables:
                del self._shares[user]
            if table in self._tails and not any(table in each.tables for each in self._shares.values()):
                self._tails.pop(table).end()

    def _tail(self, table: str, user: int, last: Event) -> Tail | None:
        """Returns the table's tail. Only a stream that has caught up starts one."""
        if table in self._tails and self._tails[table].is_over:
            del self._tails[table]
            return None
        if table not in self._tails and not last.has_more:
            self._tails[table] = Tail(table, user, last)
        return self._tails.get(table)


class _Ended(Exception):
    """The caller has disconnected, or the server is stopping."""


class _Stream:
    """While it does not ask Django, it is the connection's `job`."""

    def __init__(
        self, scope: Any, limits: Limits, requests: asyncio.Semaphore, ask: Ask, send: Callable[..., Any]
    ) -> None:
        self._scope, self._limits, self._requests, self._ask, self._send = scope, limits, requests, ask, send
        self._connection: Connection = scope["state"]["connection"]
        self._checked_at, self._sending_since = time.monotonic(), 0.0

    async def run(self, last: Event, tail_for: Callable[[Event], Tail | None]) -> None:
        self._connection.is_streaming = True
        self._connection.begin(self)
        await self._send({"type": "http.response.start", "status": 200, "headers": HEADERS})
        with suppress(_Ended):
            await self._write(last.data)
            while isinstance(found := await self._next(last, tail_for(last)), Event):
                if found is not last:
                    await self._write(found.data)
                last = found
            await self._write(b"event: error\ndata: %s\n\n" % found.body)
        self._connection.is_streaming = False
        self._connection.job = None
        if self._connection.transport.is_closing():
            self._connection.mark_disconnected(self._scope)
        else:
            await self._send({"type": "http.response.body", "body": b""})
            self._connection.transport.close()

    async def _next(self, last: Event, tail: Tail | None) -> Event | Answer:
        """Returns the event after `last`, or `last` itself if it should be asked again, or a lasting error."""
        if self._connection.transport.is_closing():
            raise _Ended
        if time.monotonic() > self._checked_at + CHECK_EVERY_S:
            return await self._page(last, until=last.resolved)
        if tail is None:
            return await self._page(last)
        if last.position in tail.events:
            return tail.events[last.position]
        if last.resolved < tail.resolved:
            return await self._page(last, until=tail.resolved)
        await tail.wait()
        return last

    async def _page(self, last: Event, **query: int) -> Event | Answer:
        async with self._requests:
            is_open = not self._connection.transport.is_closing()
            answer = await self._ask(_with_query(self._scope, {"after": last.position, **query})) if is_open else None
        if answer is None:
            raise _Ended
        self._connection.begin(self)
        if answer.status in (429, 503):
            await self._write(b": the changes are unavailable at the moment\n\n")
            await asyncio.sleep(RETRY_S)
            return last
        if answer.status != 200:
            return answer
        self._checked_at, event = time.monotonic(), Event.of(answer.body)
        return last if event.position == last.position else event

    async def _write(self, data: bytes) -> None:
        for at in range(0, len(data), SENT_AT_ONCE):
            if self._connection.transport.is_closing():
                raise _Ended
            self._sending_since = time.monotonic()
            await self._send({"type": "http.response.body", "body": data[at : at + SENT_AT_ONCE], "more_body": True})
        self._sending_since = 0.0
        await asyncio.sleep(0)

    def check(self, now: float) -> None:
        if self._sending_since and now > self._sending_since + self._limits.idle_s:
            self._connection.end()

    def abandon(self) -> None:
        """The stream sees the closed connection when the tail next wakes it."""
