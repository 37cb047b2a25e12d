"""Follows a table once for all of its streams, and keeps its latest pages as encoded events.

*Invariant*: the event under a position is the page that begins there, so every stream at that position can use it.
"""

from __future__ import annotations

import asyncio
import threading
import time
from contextlib import suppress
from typing import NamedTuple

import msgspec

from txstore.client.feeds import GATHER_S, HEARTBEAT_S
from txstore.errors import StoreError
from txstore.protocol.feed import page_to_json
from txstore.server import store

KEPT_EVENTS, KEPT_BYTES = 1_000, 4 << 20
RESTS = 9  # after a page, the thread rests this many times as long as it has worked
STREAM_S = 0.0003  # and this long for each stream, which is several times what sending an event takes


class Event(NamedTuple):
    """Holds a page as a server-sent event, and those of its fields that a stream needs."""

    data: bytes
    position: str
    resolved: int
    has_more: bool

    @classmethod
    def of(cls, json: bytes) -> Event:
        page = _decode(json)
        return cls(
            b"id: %s\ndata: %s\n\n" % (page.position.encode(), json), page.position, page.resolved, page.has_more
        )


class _Page(msgspec.Struct):
    position: str
    resolved: int
    has_more: bool


_decode = msgspec.json.Decoder(_Page, strict=False).decode


class Tail:
    """Reads in a thread of its own, from the end of the event `last` on and on behalf of `user`. It `is_over` after an
    error, which each stream then meets in a request of its own. Only the event loop changes its attributes."""

    def __init__(self, table: str, user: int, last: Event) -> None:
        self.events: dict[str, Event] = {}  # by the position at which they begin
        self.resolved = last.resolved
        self.streams = 0
        self.is_over = False
        self._bytes, self._moved = 0, asyncio.Event()
        arguments = (asyncio.get_running_loop(), table, user, last.position)
        threading.Thread(target=self._follow, args=arguments, name="follows a table", daemon=True).start()

    async def wait(self) -> None:
        """Returns after the next event, or when it is over."""
        await self._moved.wait()

    def end(self) -> None:
        self.is_over = True
        self._wake()

    def _wake(self) -> None:
        self._moved.set()
        self._moved.clear()

    def _add(self, position: str, event: Event) -> None:
        self.events[position], self.resolved = event, event.resolved
        self._bytes += len(event.data)
        while len(self.events) > 1 and (len(self.events) > KEPT_EVENTS or self._bytes > KEPT_BYTES):
            self._bytes -= len(self.events.pop(next(iter(self.events))).data)
        self._wake()

    def _follow(self, loop: asyncio.AbstractEventLoop, table: str, user: int, position: str) -> None:
        with suppress(StoreError, RuntimeError):  # the second one means that the server has closed its loop
            try:
                while not self.is_over:
                    position = self._read(loop, table, user, position)
            finally:
                loop.call_soon_threadsafe(self.end)

    def _read(self, loop: asyncio.AbstractEventLoop, table: str, user: int, position: str) -> str:
        begun = time.thread_time()
        page = store.cluster().on_behalf_of(user).changes(table, position, wait=HEARTBEAT_S)
        if page.position != position:
            loop.call_soon_threadsafe(self._add, position, Event.of(msgspec.json.encode(page_to_json(page))))
        time.sleep(max(GATHER_S, STREAM_S * self.streams, RESTS * (time.thread_time() - begun)))
        return page.position
