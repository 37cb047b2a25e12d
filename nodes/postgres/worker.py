"""Gives the tasks of a worker process their database, and defines the task that plans a request.

The other tasks that need the database are in evaluation.py and ddl.py.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from typing import Any, ClassVar, TypeVar

import msgspec
from msgspec.structs import replace

from nodes.core.engine import Evaluator
from nodes.postgres.analysis import analyse
from nodes.postgres.connection import PostgresConnection, PostgresLost
from nodes.postgres.database import EmbeddedDatabase
from nodes.postgres.temp_files import CACHE_DATABASE, space
from nodes.postgres.templates import make_template
from nodes.sql.binding import Binder
from nodes.sql.catalog import Catalog
from nodes.sql.ddl.legacy import upgrade_entry
from nodes.sql.plan import BoundStatement, Plan, PreparedRequest
from nodes.sql.prepare import PlanCache, has_long_values, key_of, prepare
from nodes.sql.schema import NO_LAYER, CatalogLayer, Change, TableDef
from txstore.errors import TooLarge
from txstore.protocol.requests import DEFAULT_CONTEXT, Statement, StatementContext

# The node's event loop decodes and binds plans up to this size.
MAX_CACHED_CHARACTERS, MAX_CACHED_BYTES = 10_000, 64 << 10
MAX_PLANNED_BYTES = 3 << 20  # of the different plans of a request; the event loop decodes them in about 0.1 s

T = TypeVar("T")


class _WorkerState:
    """Holds what this process keeps between tasks."""

    def __init__(self) -> None:
        self.on_connected: Callable[[int], None] = lambda pid: None  # gets the id of the server's process
        self.on_maintenance: Callable[[bool], None] = lambda begins: None
        self.database: EmbeddedDatabase | None = None
        self.database_name = ""  # "" stands for any free one
        self.entries = Catalog()
        self.stored: dict[str, TableDef] = {}  # the entries as the store has them
        self.synced: tuple[Evaluator, int, int, int] | None = None  # like `_planned_for`, then the catalog version
        self.plans = PlanCache()
        self._planned_for: tuple[Evaluator, int, int] | None = None  # the store, `catalog_ts` and the layer

    @contextmanager
    def maintenance(self) -> Iterator[None]:
        """Marks work that is not the fault of the task's user."""
        self.on_maintenance(True)
        try:
            yield
        finally:
            self.on_maintenance(False)

    @contextmanager
    def in_database_of(self, user: int, session: str, layer: CatalogLayer) -> Iterator[None]:
        """Tools such as psql look up an object's id, and use it in their next query. Each database has other ids, so
        all workers take turns in the user's own one for such queries. pg_dump gets a second one, in which the user's
        other sessions do not replace the objects of its snapshot. Uncommitted schema changes get a third one.
        `session` is as in `Statement`."""
        self.disconnect()
        application = msgspec.json.decode(session or "{}").get("settings", {}).get("application_name")
        kind = "private" if layer.version else "dump" if application == "pg_dump" else "catalog"
        self.database_name = f"{kind}{user}"
        try:
            yield
        finally:
            self.database_name = ""
            self.disconnect()

    @contextmanager
    def in_cache(self, evaluator: Evaluator) -> Iterator[EmbeddedDatabase]:
        """Yields the database of table_cache.py, whose lock the caller holds. Other workers add entries to it, and
        drop some when the catalog has changed. The connection stays, because the next task may well be similar."""
        self.database_name = CACHE_DATABASE
        if self.synced != (evaluator, 0, 0, evaluator.catalog_version):
            self.disconnect()
        try:
            self.connected().read_loaded()
            yield self.database_for(evaluator, 0, NO_LAYER, DEFAULT_CONTEXT)
        finally:
            self.database_name = ""
            if self.database is not None and self.database.connection.is_bloated:
                self.disconnect()

    def connected(self) -> EmbeddedDatabase:
        if self.database is not None and self.database.connection.database != self.database_name:
            self.disconnect()
        if self.database is None or not self.database.connection.is_open:
            self.disconnect()
            # A user waits only for that user's own queries.
            is_for_tools = self.database_name not in ("", CACHE_DATABASE)
            with nullcontext() if is_for_tools else self.maintenance():
                connection = PostgresConnection(space.root, self.database_name)
                self.on_connected(connection.pid)
                self.database = EmbeddedDatabase(connection, self.maintenance, is_for_tools)
        return self.database

    def database_for(
        self, evaluator: Evaluator, catalog_ts: int, layer: CatalogLayer, context: StatementContext
    ) -> EmbeddedDatabase:
        database, version = self.connected(), evaluator.catalog_version
        database.wait_for_vacuum()
        source = evaluator, catalog_ts, layer.version
        if self.synced != (*source, version):
            if self._planned_for != source:
                self.plans, self._planned_for = PlanCache(), source
            self.synced = None
            with self.maintenance():
                self._read(version, _tables(evaluator, catalog_ts, layer))
                is_usable = database.sync(self.entries)
            if not is_usable:
                self.disconnect()
                return self.database_for(evaluator, catalog_ts, layer, context)
            self.synced = *source, version
        database.connection.trees.clear()
        database.context = context
        return database

    def _read(self, version: int, tables: dict[str, TableDef]) -> None:
        for name in self.stored.keys() - tables.keys():
            self.entries.remove(name)
        for name, table in tables.items():
            if self.stored.get(name) is not table:
                self.entries.put(upgrade_entry(table))
        self.entries.version, self.stored = version, tables

    def disconnect(self) -> None:
        if self.database is not None:
            self.database.connection.close()
        self.database = self.synced = None


process = _WorkerState()


def with_database(
    evaluator: Evaluator,
    catalog_ts: int,
    task: Callable[[EmbeddedDatabase], T],
    layer: CatalogLayer = NO_LAYER,
    context: StatementContext = DEFAULT_CONTEXT,
) -> T:
    """Runs the task with a database that has the catalog in this store of `s0`. A nonzero `catalog_ts` selects the
    catalog as of that timestamp, and `layer` lies over it. If the server dies, the task runs once more when it is
    back."""
    try:
        with suppress(PostgresLost):
            return task(process.database_for(evaluator, catalog_ts, layer, context))
        process.disconnect()
        return task(process.database_for(evaluator, catalog_ts, layer, context))
    finally:
        if process.database is not None and process.database.connection.is_bloated:
            process.disconnect()


def _tables(evaluator: Evaluator, catalog_ts: int, layer: CatalogLayer) -> dict[str, TableDef]:
    tables = evaluator.tables_at(catalog_ts) if catalog_ts else evaluator.tables()
    if layer.version:
        change = msgspec.msgpack.decode(layer.change, type=Change)
        changed = set(change.ids)
        tables = [*[each for each in tables if each.id not in changed], *change.put]
    return {table.name: table for table in tables}


class PlanStatements(msgspec.Struct, array_like=True, tag="plan"):
    """Plans a request's statements and binds their parameters. Also makes the `templates` with these numbers."""

    result_type: ClassVar[Any] = PreparedRequest

    statements: list[Statement]
    shards: int
    now_us: int
    catalog_ts: int = 0
    templates: list[int] = []
    layer: CatalogLayer = NO_LAYER

    def run(self, evaluator: Evaluator) -> PreparedRequest:
        plans: dict[int, msgspec.Raw] = {}
        firsts: dict[Any, tuple[int, Binder]] = {}
        same_plan_as: dict[int, int] = {}
        planned = 0  # bytes

        def binder_of(number: int) -> Binder:
            nonlocal planned
            key = key_of(self.statements[number])
            if key in firsts:
                same_plan_as[number], binder = firsts[key]
                return binder
            now_us = self.statements[number].now_us or self.now_us
            binder = with_database(
                evaluator,
                self.catalog_ts,
                lambda database: _binder(database, key, now_us),
                self.layer,
                self.statements[number].context,
            )
            firsts[key], encoded = (number, binder), msgspec.msgpack.encode(binder.plan)
            planned += len(encoded)
            if planned > MAX_PLANNED_BYTES and number:
                raise TooLarge(f"the statements' plans have over {MAX_PLANNED_BYTES} bytes together: split the request")
            is_small = len(encoded) + sum(memoryview(each).nbytes for each in plans.values()) <= MAX_CACHED_BYTES
            if is_small and len(key[0]) <= MAX_CACHED_CHARACTERS and not self.catalog_ts:
                plans[number] = msgspec.Raw(encoded)
            return binder

        prepared = prepare(self.statements, binder_of, self.shards, self.now_us)
        if spread := [at for at, bound in enumerate(prepared.bounds) if _spreads_values(self.statements[at], bound)]:
            statements = [replace(s, in_pages=True) if at in spread else s for at, s in enumerate(self.statements)]
            return replace(replace(self, statements=statements, templates=[]).run(evaluator), plans={})
        prepared.plans = plans
        for number, binder in firsts.values():
            is_long = len(self.statements[number].sql) > MAX_CACHED_CHARACTERS  # only its template can be kept
            if number in self.templates and (number in plans or is_long):
                self._add_template(evaluator, prepared, number, binder.plan)
        prepared.pack(same_plan_as if prepared.bounds else {})
        return prepared

    def _add_template(self, evaluator: Evaluator, prepared: PreparedRequest, number: int, own: Plan) -> None:
        statement = self.statements[number]
        if len(statement.params) != len(own.parameters):
            return
        with suppress(Exception):  # the statement has its own plan, so not even a bug here should fail it
            template = with_database(
                evaluator,
                0,
                lambda database: make_template(database, key_of(statement), own),
                self.layer,
                statement.context,
            )
            if template is not None and len(encoded := msgspec.msgpack.encode(template)) <= MAX_CACHED_BYTES:
                prepared.templates[number] = msgspec.Raw(encoded)


def _spreads_values(statement: Statement, bound: BoundStatement) -> bool:
    """Such an UPDATE is gathered instead, so that only the shards of its rows get the long values."""
    return bound.kind == "update" and len(bound.fragments) > 1 and has_long_values(statement)


class WarmUp(msgspec.Struct, array_like=True, tag="warm"):
    """Connects a worker to PostgreSQL, so that a node's first statement is not slow."""

    result_type: ClassVar[Any] = None

    def run(self, _: object = None) -> None:
        process.connected()


def _binder(database: EmbeddedDatabase, key: Any, now_us: int) -> Binder:
    binder = process.plans.get(key, database.entries)
    if binder is None:
        binder = Binder(analyse(database, key, now_us))
        process.plans.put(key, binder, len(msgspec.msgpack.encode(binder.plan)))
    return binder
