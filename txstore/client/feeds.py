"""Defines the client's calls for change feeds (docs/how-to/feeds.md). `BaseCluster` inherits them."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass

from txstore.client import arguments
from txstore.client.arguments import AsOf
from txstore.client.pool import UserChannel
from txstore.client.rpc import call_any_node
from txstore.errors import BadRequest, StoreError
from txstore.protocol.feed import MAX_PAGE_CHANGES, PAGE_CHANGES, Changes
from txstore.protocol.messages import ChangesRequest, ChangesResponse

MAX_WAIT_S = 60.0
HEARTBEAT_S = 1.0  # a followed table that does not change gives an empty page this often
MIN_POLL_S = 0.005  # a reader that has caught up asks at most this often, so that a page has several changes
RETRY_S = 0.25  # the pause after a retryable error


class FeedMixin(ABC):
    """Adds the calls for change feeds to the client. All times are in seconds."""

    _channel: UserChannel

    @abstractmethod
    def _seconds(self, timeout: float | None) -> float: ...

    async def changes(
        self,
        table: str,
        after: AsOf = "",
        until: AsOf = "",
        limit: int = PAGE_CHANGES,
        wait: float = 0.0,
        timeout: float | None = None,
    ) -> Changes:
        """Returns the next page of a table's changes, in commit order.

        - `after` is the `position` of the previous page, a time in the forms of `as_of` (see `query`), or `""` for now.
        - `until` is a time after which the page has no commit.
        - `limit` is the most changes in the page, from 1 to 10,000.
        - `wait` is how long a call without `until` first waits for a change, from 0 to 60 seconds. The call may then
          take up to `timeout` plus twice that long.

        Each of the page's `changes` has a `commit_ts`, and the row `before` and `after` as a dict or None. The next
        page begins at its `position`, and is ready if it `has_more`.

        Raises `NotFound` for an unknown table, and `SnapshotTooOld` if the history does not reach back to `after`.
        """
        if type(limit) is not int or not 1 <= limit <= MAX_PAGE_CHANGES:
            raise BadRequest(f"a page has 1 to {MAX_PAGE_CHANGES} changes, not {limit!r:.40}; nothing was asked")
        if not 0 <= wait <= MAX_WAIT_S:
            raise BadRequest(f"the wait for a change is 0 to {MAX_WAIT_S:.0f} seconds, not {wait}; nothing was asked")
        first = arguments.as_of_text(after)
        last = arguments.as_of_text(until)
        seconds = self._seconds(timeout)

        def make_request(request_id: int, ms: int) -> ChangesRequest:
            # The wait leaves a quarter of the timeout (250 ms for each of its seconds) for the read.
            wait_ms = max(0, min(round(wait * 1_000), ms - round(seconds * 250)))
            return ChangesRequest(request_id, table, first, last, limit, wait_ms, ms, self._channel.database)

        # The wait counts twice, because `call_any_node` gives each node only half of the remaining time.
        return (await call_any_node(self._channel, make_request, ChangesResponse, seconds + 2 * wait)).page

    async def follow(
        self, table: str, after: AsOf = "", limit: int = PAGE_CHANGES, timeout: float | None = None
    ) -> AsyncIterator[Changes]:
        """Yields the pages of a table's changes for ever, and an empty one each second while nothing changes.

        See `changes` for the arguments and the pages; `timeout` applies to each page. The iterator outlasts an
        unavailable cluster, and raises the other errors of `changes`.
        """
        async for page in FeedReader(lambda: self, table, after, limit, timeout):
            yield page


@dataclass
class FeedReader:
    """Iterates over the pages of a change feed. Its first request does not wait, so that "now" is fixed at once.

    It calls `client` for each request, because servers replace their client when nodes join. Unless it `retries`, it
    raises retryable errors too.
    """

    client: Callable[[], FeedMixin]
    table: str
    position: AsOf
    limit: int = PAGE_CHANGES
    timeout: float | None = None
    retries: bool = True
    min_poll_s: float = MIN_POLL_S

    def __post_init__(self) -> None:
        self._env = self.client()._channel.env
        # The next request waits `_wait` seconds for a change, and is not sent before the monotonic time `_next_at`.
        self._wait = self._next_at = 0.0

    def __aiter__(self) -> FeedReader:
        return self

    async def __anext__(self) -> Changes:
        while True:
            if (pause := self._next_at - self._env.now()) > 0:
                await self._env.sleep(pause)
            sent_at = self._env.now()
            try:
                page = await self.client().changes(self.table, self.position, "", self.limit, self._wait, self.timeout)
            except StoreError as error:
                if not (self.retries and error.info.retryable):
                    raise
                self._next_at = self._env.now() + RETRY_S
                continue
            self.position = page.position
            if page.has_more:
                self._wait = 0.0
                self._next_at = 0.0
            else:
                self._wait = HEARTBEAT_S
                self._next_at = sent_at + self.min_poll_s
            return page
