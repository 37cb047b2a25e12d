"""Defines work on a shard's store that may take too long for the event loop, so a helper runs it (nodes/helpers).

Each kind runs on an `Evaluator`: a view of the store's file in a helper process, or the engine itself in the simulator.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any, ClassVar, Protocol

import msgspec

from nodes.core.engine import Evaluation, Evaluator
from nodes.core.txn.evaluated import bytes_of, over_reply
from nodes.errors import StoreError, Unavailable
from nodes.requests import Statement
from nodes.sql.bound import Prepared
from nodes.sql.plan import PastCatalog, PlanCache
from nodes.sql.prepare import prepare
from nodes.sql.schema import Fragment, Image, ShardRows, TableDef

Then = Callable[[Any, StoreError | None], None]
"""This callback receives the answer or an error."""


class DamageMet(Unavailable):
    """Reports to the replica that a helper process found its store damaged."""

    def __init__(self, damage: str) -> None:
        super().__init__(f"the replica is stopping because {damage}; nothing happened")
        self.damage = damage


_encode = msgspec.msgpack.Encoder().encode


class Work(Protocol):
    """`run` returns a value of the type `answer`, or raises StoreError."""

    answer: ClassVar[Any]

    def run(self, evaluator: Any) -> Any: ...


class ReadRows(msgspec.Struct, array_like=True, tag="read"):
    """Reads all fragments at the snapshot `ts`. The answer is an encoded list[ShardRows], so that nodes can forward any
    number of rows without decoding them before the merge."""

    answer: ClassVar[Any] = msgspec.Raw

    fragments: list[Fragment]
    ts: int

    def run(self, evaluator: Evaluator, budget_ms: float = 0) -> msgspec.Raw:
        """Raises like `Evaluator.read`, and raises StoreError if the rows of all fragments together are too large."""
        rows: list[ShardRows] = []
        size = 0
        for fragment in self.fragments:
            rows.append(evaluator.read(fragment, self.ts, budget_ms))
            size += bytes_of(rows[-1]) if len(self.fragments) > 1 else 0
            if error := over_reply(size):
                raise StoreError.of(error)
        return msgspec.Raw(_encode(rows))


class Evaluate(msgspec.Struct, array_like=True, tag="evaluate"):
    """Computes the rows and row images of the fragments. The caller holds their locks until the answer arrives."""

    answer: ClassVar[Any] = Evaluation

    fragments: list[Fragment]
    earlier: list[Image]

    def run(self, evaluator: Evaluator) -> Evaluation:
        return evaluator.evaluate(self.fragments, self.earlier)


class PlanStatements(msgspec.Struct, array_like=True, tag="plan"):
    """Plans a request's statements and binds their parameters, using the catalog in the store of `s0`. A nonzero `past`
    selects the tables that existed at that timestamp."""

    answer: ClassVar[Any] = Prepared

    statements: list[Statement]
    shards: int
    now_us: int
    past: int = 0

    def run(self, evaluator: Evaluator) -> Prepared:
        catalog = _Tables(evaluator)
        if self.past:
            then = PastCatalog(catalog, evaluator.dropped_since(self.past))
            return prepare(self.statements, PlanCache(), then, self.shards, self.now_us)
        plans = PlanCache() if evaluator.path is None else _plans.setdefault(evaluator.path, PlanCache())
        return prepare(self.statements, plans, catalog, self.shards, self.now_us)


_plans: dict[Path, PlanCache] = {}  # this process has one cache for each catalog file


class _Tables:
    """Presents the current tables in a store of `s0` as a `Catalog`."""

    def __init__(self, evaluator: Evaluator) -> None:
        self.version = evaluator.catalog_version
        self._evaluator = evaluator

    def table(self, name: str) -> TableDef | None:
        return next((table for table in self._evaluator.tables() if table.name == name), None)
