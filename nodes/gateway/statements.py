"""The gateway plans the statements of a request, and merges the rows of its shards into results.

The event loop handles short texts and few rows, in a few milliseconds at most. A helper process handles the rest. Both
cache plans, so a repeated text costs microseconds.

*Invariant*: an error such as "no such table" is reported only after this node's catalog has caught up with `s0`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from msgspec import Raw, msgpack

from nodes.core.txn.evaluated import bytes_of
from nodes.core.work import PlanStatements, Work
from nodes.errors import StoreError
from nodes.gateway.catalog import Catalog
from nodes.gateway.inquiries import Inquiries
from nodes.gateway.surroundings import Surroundings
from nodes.gateway.tasks import Deadlines, Future
from nodes.helpers.tasks import MergeRows, decode_rows
from nodes.reports.statistics import Statistics
from nodes.requests import Results, Statement
from nodes.sql.bound import Bound, Prepared
from nodes.sql.patience import HERE, TakesLong
from nodes.sql.plan import PastCatalog, PlanCache
from nodes.sql.prepare import permitted, prepare
from nodes.sql.schema import Fragment, ShardRows
from nodes.storage.merge import results_of

MOST_CHARACTERS = 1_000  # the loop plans this much uncached text; measured: 10 ms at most
MOST_PARAMETERS = 2_000  # the loop binds this many parameters per request; measured: 2 ms
MOST_BYTES = 32 << 10  # the loop merges this many bytes of rows; measured: 2 ms
PATIENCE_MS = 5.0  # the time budget of SQL functions on the loop

_encode = msgpack.Encoder().encode

Rows = Mapping[str, list[ShardRows] | Raw]
"""Maps each shard to the rows of its fragments. Rows of a snapshot stay encoded, because there may be many."""


class StalePlan(Exception):
    """A shard has another version of a table than the plan. `version` is the shard's catalog version."""

    def __init__(self, version: int) -> None:
        self.version = version


class Statements:
    """Deadlines are ticks. The coroutines raise the StoreError that the client should get."""

    def __init__(
        self, surroundings: Surroundings, catalog: Catalog, inquiries: Inquiries, deadlines: Deadlines
    ) -> None:
        self.plans = PlanCache()
        self.statistics = Statistics(surroundings.node, surroundings.boot, catalog.table_of)
        self._surroundings = surroundings
        self._catalog = catalog
        self._inquiries = inquiries
        self._deadlines = deadlines

    async def plan(
        self, statements: list[Statement], now_us: int, user: int, deadline: int, past: int = 0
    ) -> list[Bound]:
        """Returns the statements bound to their parameters. With `past`, it uses the tables of that timestamp."""
        is_current = False
        while True:
            found = self._plan_here(statements, now_us, past)
            if found is None:
                work = PlanStatements(statements, self._surroundings.shards, now_us, past)
                found = await self._in_helper(work, user, deadline)
            found = permitted(found, user)
            if found.error is None:
                return found.bounds
            if is_current or not found.may_be_stale:
                raise StoreError.of(found.error)
            await self._refresh_catalog(deadline)
            is_current = True

    async def catch_up(self, version: int, deadline: int) -> None:
        """Waits until planning again makes sense, after a shard with that catalog version has refused a plan."""
        if version > self._catalog.version:
            arrived = self._deadlines.until(deadline, "fresh catalog", "s0")
            self._catalog.when(version, arrived.resolve)
            await arrived
        else:  # the shard may be the one that is behind, so it gets a tick
            await self._deadlines.until(self._surroundings.now + 1)
            await self._refresh_catalog(deadline)

    async def merge(self, bounds: list[Bound], rows: Rows, user: int, deadline: int) -> Results:
        """Returns one result for each statement."""
        results = _merge_here(bounds, rows)
        if results is None:
            encoded = {shard: each if isinstance(each, Raw) else Raw(_encode(each)) for shard, each in rows.items()}
            results, counts = await self._in_helper(MergeRows(bounds, encoded), user, deadline)
        else:
            counts = [result.row_count for result in results]
        for number, bound in enumerate(bounds):
            bound.row_count = counts[number]
        return results

    def _refresh_catalog(self, deadline: int) -> Future[None]:
        refreshed: Future[None] = Future()
        self._inquiries.refresh_catalog(deadline, refreshed.resolve)
        return refreshed

    def _in_helper(self, work: Work, user: int, deadline: int) -> Future[Any]:
        done: Future[Any] = Future()
        done.stops.append(self._surroundings.work(work, user, deadline, done.resolve))
        return done

    def _plan_here(self, statements: Sequence[Statement], now_us: int, past: int) -> Prepared | None:
        """Returns None if planning takes too long for the event loop. Plans of the past are not cached."""
        plans: PlanCache = self.plans
        catalog: Catalog | PastCatalog = self._catalog
        if past:
            plans, catalog = PlanCache(), PastCatalog(catalog, self._catalog.dropped_since(past))
        if not self._is_short(statements, plans):
            return None
        try:
            with HERE.lasting(PATIENCE_MS):
                return prepare(statements, plans, catalog, self._surroundings.shards, now_us)
        except TakesLong:
            return None

    def _is_short(self, statements: Sequence[Statement], plans: PlanCache) -> bool:
        characters = parameters = 0
        for statement in statements:
            parameters += len(statement.params)
            if not plans.has(statement.sql, self._catalog):
                characters += len(statement.sql)
        return characters <= MOST_CHARACTERS and parameters <= MOST_PARAMETERS


def _merge_here(bounds: list[Bound], rows: Rows) -> Results | None:
    """Returns None if merging takes too long for the event loop."""
    if sum(map(_bytes_of, rows.values())) > MOST_BYTES:
        return None
    try:
        with HERE.lasting(PATIENCE_MS):
            return results_of(bounds, {shard: _decoded(each) for shard, each in rows.items()})
    except TakesLong:
        return None


def _bytes_of(rows: list[ShardRows] | Raw) -> int:
    return memoryview(rows).nbytes if isinstance(rows, Raw) else sum(map(bytes_of, rows))


def _decoded(rows: list[ShardRows] | Raw) -> list[ShardRows]:
    return decode_rows(rows) if isinstance(rows, Raw) else rows


def parts_of(bounds: Sequence[Bound]) -> dict[str, list[Fragment]]:
    """Returns the fragments that each shard runs, in order."""
    parts: dict[str, list[Fragment]] = {}
    for bound in bounds:
        for shard, fragment in bound.fragments.items():
            parts.setdefault(f"s{shard}", []).append(fragment)
    return parts
