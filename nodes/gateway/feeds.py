"""Answers a question for the next page of a table's changes (docs/architecture/17-change-feeds.md).

    find the position ── wait until a shard has a change ── read all shards at one snapshot ── merge

*Invariant*: the gateway keeps nothing between two pages, so any node can continue a feed.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Any

from nodes.core.replicated_log import TICK_MS
from nodes.errors import BadRequest, NotFound, SnapshotTooOld, TooManyRequests, Unavailable, not_upgraded
from nodes.feed import MOST_PAGE_CHANGES, Changes
from nodes.gateway import as_of
from nodes.gateway.as_of import AsOf
from nodes.gateway.catalog import Catalog
from nodes.gateway.questions import deadline_after
from nodes.gateway.services import Services
from nodes.gateway.statements import StalePlan
from nodes.gateway.tasks import Deadlines, Future, Stop, Task
from nodes.sql import feed
from nodes.sql.feed import MergeChanges, Position
from nodes.sql.schema import CATALOG_TABLE, TABLE, TableDef
from nodes.wire.protocol import AskChanges

MOST_OF_ONE_USER, MOST_OF_USERS = 64, 1_024  # questions at once; a program with the cluster secret has no limit


class Feeds:
    def __init__(self, gateway: Services, catalog: Catalog, deadlines: Deadlines) -> None:
        self._gateway, self._catalog, self._deadlines = gateway, catalog, deadlines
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
            until = AsOf(ts=await self._timestamp(end, deadline))
            if until.ts <= after:
                return Changes(feed.columns_of(table), [], after, position.text)
        elif waits_until > around.now:
            changed: Future[None] = Future()
            changed.stops.append(self._gateway.inquiries.watch(table.id, after, waits_until, changed.resolve))
            await changed
        while True:
            try:
                return await self._read(table, position, until, question, deadline)
            except StalePlan as stale:
                version = stale.version
            await self._gateway.statements.catch_up(version, deadline)
            table = await self._table(question.table, position, deadline)

    def _admit(self, question: AskChanges) -> None:
        if not self._gateway.surroundings.is_upgraded:
            raise not_upgraded("a change feed")
        if not 1 <= question.limit <= MOST_PAGE_CHANGES:
            raise BadRequest(f"a page has 1 to {MOST_PAGE_CHANGES} changes, not {question.limit}")
        of_users = self._open.total() - self._open[0]
        if question.user and (self._open[question.user] > MOST_OF_ONE_USER or of_users > MOST_OF_USERS):
            words = f"n{self._gateway.surroundings.node} has too many open questions for changes"
            raise TooManyRequests(f"{words}; a user may have {MOST_OF_ONE_USER}. Ask again later")

    async def _table(self, name: str, position: Position | None, deadline: int) -> TableDef:
        """Returns the table, which must be the one that the position belongs to."""
        table = self._catalog.table(name)
        if table is None or position is None or table.id != position.table:
            await self._gateway.statements.refresh_catalog(deadline)
            table = self._catalog.table(name)
        if table is None or table.kind != TABLE or table.builder or table.id == CATALOG_TABLE:
            raise NotFound(f'table "{name[:200]}" does not exist', sqlstate="42P01")
        if position is not None and position.table != table.id:
            words = f"the position belongs to another table than {name} is now, which was truncated or rewritten"
            raise SnapshotTooOld(f"{words}: read the whole table again, and follow it from that snapshot")
        if position is not None and len(position.key) not in (0, len(table.primary_key)):
            raise feed.garbled()
        return table

    async def _timestamp(self, time: AsOf, deadline: int) -> int:
        """Returns the timestamp once the oracle has reached it. Raises BadRequest if it is far in the future."""
        attempts = self._gateway.attempts
        if not 0 < time.ts <= attempts.heard:
            await attempts.draw(deadline)
        while time.comes_soon(attempts.heard):
            await self._deadlines.until(self._gateway.surroundings.now + 1)
            await attempts.draw(deadline)
        if time.ts > attempts.heard:
            words = f"{time.ts} lies in the future, because the newest timestamp is {attempts.heard}"
            raise BadRequest(f"{words}: it is not a position of this cluster", sqlstate="22023")
        return time.at(attempts.heard)

    async def _read(
        self, table: TableDef, position: Position, until: AsOf | None, question: AskChanges, deadline: int
    ) -> Any:
        gateway = self._gateway
        parts = feed.parts_for(table, position, gateway.surroundings.shards, question.limit)
        ts, rows = await gateway.reads.read(parts, deadline, until, None, question.user)
        merge = MergeChanges(table.id, feed.columns_of(table), [rows[shard] for shard in parts], ts, question.limit)
        return await gateway.statements.compute(merge, question.user, deadline)
