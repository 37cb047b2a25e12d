"""Runs transactions one after another with the product's SQL layer, on engines in one process.

A transaction has a set of possible answers, because any shard's error may arrive first.
*Left out*: locks, logs and coordinators. This store is the reference against which they are checked.
"""

from __future__ import annotations

import re
from typing import Any

from nodes.sql.binding import Binder
from nodes.sql.fragments import Fragment, ShardRows
from nodes.sql.images import Image
from nodes.sql.plans.bound import BoundStatement
from nodes.sql.schema import Change
from nodes.sql.shard_map import ShardMap
from nodes.storage.merge import merge
from nodes.storage.sqlite.engine import SqliteEngine
from tests.sim.env.stores import stopped_clock
from tests.support.embedded_postgres import Schema
from txstore.errors import ExpectationFailed, StoreError
from txstore.protocol.requests import Result, Statement

ComparableResult = tuple[Any, ...]
"""A comparable answer: ("rows", …) with each statement's result, or ("error", sqlstate, statement)."""
NOTHING = frozenset[ComparableResult]()
_ROW_LOCKS = re.compile(" FOR (UPDATE|SHARE)$")  # a serial execution needs no row locks


class SerialStore:
    def __init__(self, shards: int) -> None:
        self.shards = ShardMap(shards)
        self.engines = {shard: SqliteEngine(None, clock=stopped_clock) for shard in range(1, shards + 1)}
        self.schema = Schema(shards=shards)
        self.plans: dict[str, Binder] = {}
        self.ts = 0

    def close(self) -> None:
        for engine in (self.schema.engine, *self.engines.values()):
            engine.close()

    def create(self, sql: str) -> None:
        self.schema.change(sql)
        for engine in self.engines.values():
            self._define(engine, self.schema.changes[-1:])

    def use(self, shards: ShardMap) -> None:
        """Switches to another map. No rows move, so the caller must fill the tables again."""
        self.shards = shards
        for shard in [each for each in shards.live if each not in self.engines]:
            self.engines[shard] = SqliteEngine(None, clock=stopped_clock)
            self._define(self.engines[shard], self.schema.changes)

    def _define(self, engine: SqliteEngine, changes: list[Change]) -> None:
        for change in changes:
            engine.begin()
            engine.define(change, self.ts)
            engine.commit()

    def run(self, statements: list[Statement]) -> frozenset[ComparableResult]:
        """Runs the transaction, commits it if it succeeds, and returns its possible answers."""
        bound_statements: list[BoundStatement] = []
        for number, statement in enumerate(statements):
            try:
                bound_statements.append(self._plan(statement.sql).bind(number, [], self.shards, statement.expect_rows))
            except StoreError as error:
                return frozenset([comparable_error(error, number)])
        parts: dict[int, list[Fragment]] = {}
        for bound in bound_statements:
            for shard, fragment in bound.fragments.items():
                parts.setdefault(shard, []).append(fragment)
        found = {shard: self.engines[shard].evaluate(fragments) for shard, fragments in parts.items()}
        errors = [("error", each.error.sqlstate, each.error.statement) for each in found.values() if each.error]
        if errors:
            return frozenset(errors)
        response = self._merged(bound_statements, {shard: list(each.rows) for shard, each in found.items()})
        if response[0] == "rows":
            self._install({shard: each.images for shard, each in found.items()})
        return frozenset([response])

    def _plan(self, sql: str) -> Binder:
        if sql not in self.plans:
            self.plans[sql] = Binder(self.schema.plan(_ROW_LOCKS.sub("", sql)))
            assert self.plans[sql].plan.gathered is None, f"the shards cannot run {sql}"
        return self.plans[sql]

    def _merged(self, bound_statements: list[BoundStatement], rows: dict[int, list[ShardRows]]) -> ComparableResult:
        results = []
        for number, bound in enumerate(bound_statements):
            try:
                results.append(merge(bound, {shard: rows[shard].pop(0) for shard in bound.fragments}))
                if 0 <= bound.expect_rows != results[-1].row_count:
                    raise ExpectationFailed("over all shards")
            except StoreError as error:
                return comparable_error(error, number)
        return comparable_rows(results)

    def _install(self, images: dict[int, list[Image]]) -> None:
        self.ts += 1
        for shard, shard_images in images.items():
            self.engines[shard].begin()
            self.engines[shard].install(shard_images, self.ts)
            self.engines[shard].commit()


def comparable_error(error: StoreError, number: int = -1) -> ComparableResult:
    return "error", error.info.sqlstate, number if error.info.statement < 0 else error.info.statement


def comparable_rows(results: list[Result]) -> ComparableResult:
    """Returns the results in a form that ignores the order of rows."""
    return "rows", *((each.row_count, tuple(sorted(repr(list(row)) for row in each.rows))) for each in results)
