"""Answers a question for the next page of a table's changes (docs/architecture/17-change-feeds.md).

    find the position ── wait until a shard has a change ── read all shards at one snapshot ── merge

*Invariant*: the gateway keeps nothing between two pages, so any node can continue a feed.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Any

from nodes.core.replicated_log import TICK_MS
from nodes.gateway import as_of
from nodes.gateway.as_of import AsOf
from nodes.gateway.catalog import Catalog
from nodes.gateway.questions import deadline_after
from nodes.gateway.services import Services
from nodes.gateway.statements import StalePlan
from nodes.gateway.tasks import Future, Stop, Task
from nodes.sql import feed
from nodes.sql.feed import Answer, MergeChanges, Position
from nodes.sql.schema import CATALOG_TABLE, TABLE, UPSERTS, TableDef
from txstore.errors import BadRequest, NotFound, TooManyRequests, Unavailable, not_upgraded
from txstore.protocol.feed import MAX_PAGE_CHANGES, Changes
from txstore.protocol.messages import AskChanges

MAX_OF_ONE_USER, MAX_OF_USERS = 64, 1_024  # questions at once; a program with the cluster secret has no limit
MAX_STREAMS = 12  # of one page; each takes a round


class Feeds:
    def __init__(self, gateway: Services, catalog: Catalog) -> None:
        self._gateway, self._catalog = gateway, catalog
        self._open: Counter[int] = Counter()  # by user

    def ask(self, question: AskChanges, then: Callable[[Any], None]) -> Stop:
        """Calls `then` once, with a page or a StoreError. Returns the function to call if the client goes away."""

        def ended(end: Any) -> None:
            self._open[question.user] -= 1
            then(end)

        self._open[question.user] += 1
        task = Task(self._page(question), ended)
        return lambda: task.cancel(Unavailable("the client has gone"))

    async def _page(self, question: AskChanges) -> Any:
        around = self._gateway.surroundings
        self._admit(question)
        deadline = deadline_after(around.now, question.timeout_ms)
        waits_until = min(deadline, around.now + question.wait_ms // TICK_MS)
        given = feed.read_position(question.after)
        table = await self._table(question.table, given, deadline)
        start = AsOf(ts=given.ts) if given else as_of.parse(question.after) or AsOf()
        after = await self._timestamp(start, deadline)
        position, until = given or Position(after, table.id), None
        if (end := as_of.parse(question.until)) is not None:
            until = await self._timestamp(end, deadline)
            if until <= after:
                return Changes(feed.columns_of(table), [], after, position.text)
        elif waits_until > around.now:
            table = await self._table(question.table, position, deadline)
            if len(self._catalog.lineage.since(table, position)) == 1:
                changed: Future[None] = Future()
                changed.stops.append(self._gateway.inquiries.watch(table.id, after, waits_until, changed.resolve))
                await changed
        return await self._next_changes(question, position, until, deadline)

    async def _next_changes(self, question: AskChanges, position: Position, until: int | None, deadline: int) -> Any:
        """Skips empty pages while there is time, such as the one at the end of a replaced table."""
        around = self._gateway.surroundings
        skips_until = (around.now + deadline) // 2
        while True:
            try:
                page = await self._read(question, position, until, deadline)
                if around.now >= skips_until or (following := feed.after_empty(page)) is None:
                    return page
                position = following
                continue
            except StalePlan as stale:
                version = stale.version
            await self._gateway.statements.catch_up(version, deadline)

    def _admit(self, question: AskChanges) -> None:
        if not self._gateway.surroundings.is_upgraded:
            raise not_upgraded("a change feed")
        if not 1 <= question.limit <= MAX_PAGE_CHANGES:
            raise BadRequest(f"a page has 1 to {MAX_PAGE_CHANGES} changes, not {question.limit}")
        of_users = self._open.total() - self._open[0]
        if question.user and (self._open[question.user] > MAX_OF_ONE_USER or of_users > MAX_OF_USERS):
            words = f"n{self._gateway.surroundings.node} has too many open questions for changes"
            raise TooManyRequests(f"{words}; a user may have {MAX_OF_ONE_USER}. Ask again later")

    async def _table(self, name: str, position: Position | None, deadline: int) -> TableDef:
        """Returns the table from a catalog that is at least as new as the position."""
        table = self._catalog.table(name)
        if table is None or position is None or table.id != position.table:
            await self._gateway.statements.refresh_catalog(deadline)
            table = self._catalog.table(name)
        if table is None or table.kind != TABLE or table.builder or table.id == CATALOG_TABLE:
            raise NotFound(f'table "{name[:200]}" does not exist', sqlstate="42P01")
        return table

    async def _timestamp(self, time: AsOf, deadline: int) -> int:
        """Returns the timestamp once the oracle has reached it. Raises BadRequest if it is far in the future."""
        newest = await self._gateway.statements.wait_for(time, deadline)
        if time.ts > newest:
            words = f"{time.ts} lies in the future, because the newest timestamp is {newest}"
            raise BadRequest(f"{words}: it is not a position of this cluster", sqlstate="22023")
        return time.at(newest)

    async def _read(self, question: AskChanges, position: Position, until: int | None, deadline: int) -> Any:
        """Reads streams until the page may be full, or the next one has other columns."""
        gateway, shards = self._gateway, self._gateway.surroundings.shards
        ts = until or await self._timestamp(AsOf(), deadline)
        table = await self._table(question.table, position, deadline)
        streams = self._catalog.lineage.streams(table, position, ts)
        merge = MergeChanges(
            table.id, streams[0].columns if streams else feed.columns_of(table), [], ts, question.limit
        )
        for count, stream in enumerate(streams):
            is_full = count >= MAX_STREAMS or merge.size >= feed.PAGE_BYTES
            if stream.part != UPSERTS and (is_full or stream.columns != merge.columns):  # they mix with the DELETES
                merge.unread = Position(stream.after, stream.table.id, 1)
                break
            parts = feed.parts_for(stream, position, shards, question.limit)
            snapshot = AsOf(ts=stream.ts, is_recent=until is None)
            _, rows = await gateway.reads.read(parts, deadline, snapshot, None, question.user)
            for number, shard in enumerate(parts, stream.first_shard(shards)):
                merge.answers.append(Answer(stream.table.id, number, stream.identity, rows[shard]))
        return await gateway.statements.compute(merge, question.user, deadline)
