"""What a gateway works out for a request: its plans, and the results from the rows of its shards.

Short texts and few rows are worked out on the node's loop, in a few milliseconds at most; a helper process does the
rest. A plan is kept with its text, so a text that comes again costs microseconds, here as in a helper.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from msgspec import Raw, msgpack

from nodes.core.txn.evaluated import bytes_of
from nodes.core.work import PlanStatements
from nodes.errors import StoreError, Unavailable
from nodes.gateway.catalog import Catalog
from nodes.gateway.surroundings import Surroundings
from nodes.helpers.tasks import MergeRows, decode_rows
from nodes.requests import Results, Statement
from nodes.sql.bound import Bound, Prepared
from nodes.sql.patience import HERE, TakesLong
from nodes.sql.plan import PastCatalog, PlanCache
from nodes.sql.prepare import permitted, prepare
from nodes.sql.schema import Fragment, ShardRows
from nodes.storage.merge import results_of

MOST_CHARACTERS = 1_000  # of texts that have no plan yet; measured: 10 ms at most
MOST_PARAMETERS = 2_000  # of all statements; measured: 2 ms
MOST_BYTES = 32 << 10  # of rows that are merged on the loop; measured: 2 ms
PATIENCE_MS = 5.0  # for the functions that are called meanwhile

_encode = msgpack.Encoder().encode

Rows = Mapping[str, list[ShardRows] | Raw]
"""Of each shard, for each fragment; encoded if they come from a snapshot, which may have many."""

Stop = Callable[[], None]
Doing = Callable[[Stop], None]
"""Is told, before anything that takes a while begins, how to give it up."""


class Statements:
    """`catalog` is what this node knows of tables."""

    def __init__(self, surroundings: Surroundings, catalog: Catalog) -> None:
        self.plans = PlanCache()
        self._surroundings = surroundings
        self._catalog = catalog

    def prepare(
        self,
        statements: Sequence[Statement],
        now_us: int,
        user: int,
        deadline: int,
        then: Callable[[Prepared], None],
        doing: Doing,
        past: int = 0,
    ) -> None:
        """`then` at once, or later. `past`: with the tables that were there at that timestamp. Such plans are not kept,
        for they are needed only while a dropped table has its history."""
        shards = self._surroundings.shards
        plans: PlanCache = self.plans
        catalog: Catalog | PastCatalog = self._catalog
        if past:
            plans, catalog = PlanCache(), PastCatalog(catalog, self._catalog.dropped_since(past))
        if self._is_short(statements, plans):
            try:
                with HERE.lasting(PATIENCE_MS):
                    prepared = prepare(statements, plans, catalog, shards, now_us)
            except TakesLong:
                pass
            else:
                then(permitted(prepared, user))
                return

        def answered(found: Prepared | None, error: StoreError | None) -> None:
            then(permitted(found or Prepared([], None if error is None else error.info), user))

        work = PlanStatements(list(statements), shards, now_us, past)
        doing(self._surroundings.work(work, user, deadline, answered))

    def _is_short(self, statements: Sequence[Statement], plans: PlanCache) -> bool:
        characters = parameters = 0
        for statement in statements:
            parameters += len(statement.params)
            if not plans.has(statement.sql, self._catalog):
                characters += len(statement.sql)
        return characters <= MOST_CHARACTERS and parameters <= MOST_PARAMETERS

    def merge(
        self,
        bounds: list[Bound],
        rows: Rows,
        user: int,
        deadline: int,
        then: Callable[[Results | StoreError], None],
        doing: Doing,
    ) -> None:
        """The results of the request; `then` at once, or later."""
        results: Results | StoreError | None = None
        if sum(map(_bytes_of, rows.values())) <= MOST_BYTES:
            try:
                with HERE.lasting(PATIENCE_MS):
                    results = results_of(bounds, {shard: _decoded(each) for shard, each in rows.items()})
            except StoreError as error:
                results = error
            except TakesLong:
                pass
        if results is not None:
            then(results)
            return

        def answered(found: Any, error: StoreError | None) -> None:
            then(found if error is None else error)

        encoded = {shard: each if isinstance(each, Raw) else Raw(_encode(each)) for shard, each in rows.items()}
        doing(self._surroundings.work(MergeRows(bounds, encoded), user, deadline, answered))


def _bytes_of(rows: list[ShardRows] | Raw) -> int:
    """About what they take in a message."""
    return memoryview(rows).nbytes if isinstance(rows, Raw) else sum(map(bytes_of, rows))


def _decoded(rows: list[ShardRows] | Raw) -> list[ShardRows]:
    return decode_rows(rows) if isinstance(rows, Raw) else rows


def parts_of(bounds: Sequence[Bound]) -> dict[str, list[Fragment]]:
    """What each shard runs, in order."""
    parts: dict[str, list[Fragment]] = {}
    for bound in bounds:
        for shard, fragment in bound.fragments.items():
            parts.setdefault(f"s{shard}", []).append(fragment)
    return parts


def unsent(silent: Sequence[str], silence_of: Callable[[str], str]) -> Unavailable:
    """These shards had not answered when the time was up, and nothing can commit any more."""
    if not silent:
        return Unavailable("the rows of all shards had come, but were not merged by the deadline; it did not happen")
    why = "; ".join(map(silence_of, silent))
    return Unavailable(f"not all shards had answered by the deadline: {why}; it did not happen")
