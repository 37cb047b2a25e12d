"""Defines the client's calls for change feeds (docs/feeds.md). `Calls` inherits them."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import AsyncIterator

from txstore.client import arguments
from txstore.client.arguments import Past
from txstore.client.asker import Asker
from txstore.client.questions import ask
from txstore.errors import BadRequest, StoreError
from txstore.protocol.feed import MAX_PAGE_CHANGES, PAGE_CHANGES, Changes
from txstore.protocol.messages import AskChanges, ChangesAre

MOST_WAIT_S = 60.0
HEARTBEAT_S = 1.0  # a followed table that does not change gives an empty page this often
GATHER_S = 0.005  # a follower that has caught up asks at most this often, so that changes come together
RETRY_S = 0.25


class FeedCalls(ABC):
    """All times are in seconds."""

    _asker: Asker

    @abstractmethod
    def _seconds(self, timeout: float | None) -> float: ...

    async def changes(
        self,
        table: str,
        after: Past = "",
        until: Past = "",
        limit: int = PAGE_CHANGES,
        wait: float = 0.0,
        timeout: float | None = None,
    ) -> Changes:
        """Returns the next page of a table's changes. `after` is the `position` of a page, a time as for `as_of`, or ""
        for now. The page has no commit after the time `until`. Without that, the call first waits for a change, for up
        to `wait`. Raises NotFound for an unknown table, and SnapshotTooOld if the history does not reach back."""
        if type(limit) is not int or not 1 <= limit <= MAX_PAGE_CHANGES:
            raise BadRequest(f"a page has 1 to {MAX_PAGE_CHANGES} changes, not {limit!r:.40}; nothing was asked")
        if not 0 <= wait <= MOST_WAIT_S:
            raise BadRequest(f"the wait for a change is 0 to {MOST_WAIT_S:.0f} seconds, not {wait}; nothing was asked")
        first, last, seconds = arguments.past(after), arguments.past(until), self._seconds(timeout)

        def question(number: int, ms: int) -> AskChanges:
            wait_ms = max(0, min(round(wait * 1_000), ms - round(seconds * 250)))  # the rest is for the read
            return AskChanges(number, table, first, last, limit, wait_ms, ms)

        return (await ask(self._asker, question, ChangesAre, seconds + 2 * wait)).page

    async def follow(
        self, table: str, after: Past = "", limit: int = PAGE_CHANGES, timeout: float | None = None
    ) -> AsyncIterator[Changes]:
        """Yields one page after the other for ever, and an empty one each second while nothing changes. It outlasts an
        unavailable cluster, and raises the other errors of `changes`."""
        follower = Follower(self, self._asker, table, after, limit, timeout)
        while True:
            yield await follower.next()


class Follower:
    """Keeps the position of `follow`. Its first question does not wait, so that "now" or an age is fixed at once."""

    def __init__(
        self, calls: FeedCalls, asker: Asker, table: str, after: Past, limit: int, timeout: float | None
    ) -> None:
        self._calls, self._surroundings = calls, asker.surroundings
        self._table, self._after, self._limit, self._timeout = table, after, limit, timeout
        self._wait = self._next_at = 0.0

    async def next(self) -> Changes:
        while True:
            if (pause := self._next_at - self._surroundings.now()) > 0:
                await self._surroundings.sleep(pause)
            asked_at = self._surroundings.now()
            try:
                page = await self._calls.changes(self._table, self._after, "", self._limit, self._wait, self._timeout)
            except StoreError as error:
                if not error.info.retryable:
                    raise
                self._next_at = self._surroundings.now() + RETRY_S
                continue
            self._after = page.position
            self._wait, self._next_at = (0.0, 0.0) if page.has_more else (HEARTBEAT_S, asked_at + GATHER_S)
            return page
