"""Gives the tasks of a helper process their mirror, and defines the task that plans a request.

The other tasks that need the mirror are in evaluation.py, definitions.py and conversion.py.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from pathlib import Path
from typing import Any, ClassVar, TypeVar

import msgspec
from msgspec.structs import replace

from nodes.core.engine import Evaluator
from nodes.postgres.analysis import analyse
from nodes.postgres.connection import Connection, Lost
from nodes.postgres.mirror import Mirror
from nodes.sql.binding import Binder
from nodes.sql.bound import Bound, Prepared
from nodes.sql.catalog import Entries
from nodes.sql.ddl.older import adapted
from nodes.sql.prepare import PlanCache, has_long_values, key_of, prepare
from nodes.sql.schema import TableDef
from txstore.errors import TooLarge
from txstore.protocol.requests import Statement

KEPT_CHARACTERS, KEPT_BYTES = 10_000, 64 << 10  # the node's event loop decodes and binds plans up to this size
MOST_PLANNED_BYTES = 3 << 20  # of the different plans of a request; the event loop decodes them in about 0.1 s

T = TypeVar("T")


class _Process:
    """Holds what this process keeps between tasks."""

    def __init__(self) -> None:
        self.home = Path()  # of the server; it is set before the first task
        self.on_connected: Callable[[int], None] = lambda pid: None  # gets the id of the server's process
        self.on_upkeep: Callable[[bool], None] = lambda begins: None
        self.mirror: Mirror | None = None
        self.database = ""  # "" stands for any free one
        self.entries = Entries()
        self.stored: dict[str, TableDef] = {}  # the entries as the store has them
        self.followed: tuple[Evaluator, int, int] | None = None  # the store, its catalog version, and `past`
        self.plans = PlanCache()
        self._planned_for: tuple[Evaluator, int] | None = None  # the store and `past`

    @contextmanager
    def upkeep(self) -> Iterator[None]:
        """Marks work that is not the fault of the task's user."""
        self.on_upkeep(True)
        try:
            yield
        finally:
            self.on_upkeep(False)

    @contextmanager
    def in_database_of(self, user: int, session: str) -> Iterator[None]:
        """Tools such as psql look up an object's id, and use it in their next query. Each database has other ids, so
        all helpers take turns in the user's own one for such queries. pg_dump gets a second one, in which the user's
        other sessions do not replace the objects of its snapshot. `session` is as in `Statement`."""
        self.disconnect()
        application = msgspec.json.decode(session or "{}").get("settings", {}).get("application_name")
        self.database = f"dump{user}" if application == "pg_dump" else f"catalog{user}"
        try:
            yield
        finally:
            self.database = ""
            self.disconnect()

    def connected(self) -> Mirror:
        if self.mirror is None or not self.mirror.connection.is_open:
            self.disconnect()
            with nullcontext() if self.database else self.upkeep():  # a user waits only for that user's own queries
                connection = Connection(self.home, self.database)
                self.on_connected(connection.pid)
                self.mirror = Mirror(connection, self.upkeep, is_for_tools=bool(self.database))
        return self.mirror

    def mirror_for(self, evaluator: Evaluator, past: int) -> Mirror:
        mirror, version = self.connected(), evaluator.catalog_version
        mirror.finish_cleaning()
        if self.followed != (evaluator, version, past):
            if self._planned_for != (evaluator, past):
                self.plans, self._planned_for = PlanCache(), (evaluator, past)
            self.followed = None
            with self.upkeep():
                self._read(version, _tables(evaluator, past))
                can_go_on = mirror.follow(self.entries)
            if not can_go_on:
                self.disconnect()
                return self.mirror_for(evaluator, past)
            self.followed = evaluator, version, past
        mirror.connection.trees.clear()
        return mirror

    def _read(self, version: int, tables: dict[str, TableDef]) -> None:
        for name in self.stored.keys() - tables.keys():
            self.entries.remove(name)
        for name, table in tables.items():
            if self.stored.get(name) is not table:
                self.entries.put(adapted(table))
        self.entries.version, self.stored = version, tables

    def disconnect(self) -> None:
        if self.mirror is not None:
            self.mirror.connection.close()
        self.mirror = self.followed = None


process = _Process()


def with_mirror(evaluator: Evaluator, past: int, task: Callable[[Mirror], T]) -> T:
    """Runs the task with a mirror of the catalog in this store of `s0`. A nonzero `past` selects the catalog as
    of that timestamp. If the server dies, the task runs once more when it is back."""
    try:
        with suppress(Lost):
            return task(process.mirror_for(evaluator, past))
        process.disconnect()
        return task(process.mirror_for(evaluator, past))
    finally:
        if process.mirror is not None and process.mirror.connection.is_bloated:
            process.disconnect()


def _tables(evaluator: Evaluator, past: int) -> dict[str, TableDef]:
    return {table.name: table for table in (evaluator.tables_at(past) if past else evaluator.tables())}


class PlanStatements(msgspec.Struct, array_like=True, tag="plan"):
    """Plans a request's statements and binds their parameters."""

    answer: ClassVar[Any] = Prepared

    statements: list[Statement]
    shards: int
    now_us: int
    past: int = 0

    def run(self, evaluator: Evaluator) -> Prepared:
        plans: dict[int, msgspec.Raw] = {}
        firsts: dict[Any, tuple[int, Binder]] = {}
        like: dict[int, int] = {}
        planned = 0  # bytes

        def binder_of(number: int) -> Binder:
            nonlocal planned
            key = key_of(self.statements[number])
            if key in firsts:
                like[number], binder = firsts[key]
                return binder
            now_us = self.statements[number].now_us or self.now_us
            binder = with_mirror(evaluator, self.past, lambda mirror: _binder(mirror, key, now_us))
            firsts[key], encoded = (number, binder), msgspec.msgpack.encode(binder.plan)
            planned += len(encoded)
            if planned > MOST_PLANNED_BYTES and number:
                raise TooLarge(
                    f"the statements' plans have over {MOST_PLANNED_BYTES} bytes together: split the request"
                )
            is_small = len(encoded) + sum(memoryview(each).nbytes for each in plans.values()) <= KEPT_BYTES
            if is_small and len(key[0]) <= KEPT_CHARACTERS and not self.past:
                plans[number] = msgspec.Raw(encoded)
            return binder

        prepared = prepare(self.statements, binder_of, self.shards, self.now_us)
        if spread := [at for at, bound in enumerate(prepared.bounds) if _spreads_values(self.statements[at], bound)]:
            statements = [replace(s, in_pages=True) if at in spread else s for at, s in enumerate(self.statements)]
            return replace(replace(self, statements=statements).run(evaluator), plans={})
        prepared.plans = plans
        prepared.pack(like if prepared.bounds else {})
        return prepared


def _spreads_values(statement: Statement, bound: Bound) -> bool:
    """Such an UPDATE is gathered instead, so that only the shards of its rows get the long values."""
    return bound.kind == "update" and len(bound.fragments) > 1 and has_long_values(statement)


class WarmUp(msgspec.Struct, array_like=True, tag="warm"):
    """Connects a helper to PostgreSQL, so that a node's first statement is not slow."""

    answer: ClassVar[Any] = None

    def run(self, _: object = None) -> None:
        process.connected()


def _binder(mirror: Mirror, key: Any, now_us: int) -> Binder:
    binder = process.plans.get(key, mirror.entries)
    if binder is None:
        binder = Binder(analyse(mirror, key, now_us))
        process.plans.put(key, binder, len(msgspec.msgpack.encode(binder.plan)))
    return binder
