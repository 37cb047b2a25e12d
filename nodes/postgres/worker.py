"""Gives the tasks of a worker process their database, and defines the task that plans a request.

The other tasks that need the database are in execution/ and ddl/.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from typing import Any, ClassVar, TypeVar

import msgspec
from msgspec.structs import replace

from nodes.core.engine import Evaluator
from nodes.postgres.catalog.database import EmbeddedDatabase
from nodes.postgres.catalog.databases import Catalogs, suffix_of
from nodes.postgres.client.builds import BUILD_SQL
from nodes.postgres.client.connection import PostgresConnection, PostgresLost
from nodes.postgres.client.temp_files import CACHE_DATABASE, space
from nodes.postgres.planning.analysis import analyse
from nodes.postgres.planning.templates import make_template
from nodes.postgres.server.confinement import missing_features
from nodes.sql.binding import Binder
from nodes.sql.databases import database_def
from nodes.sql.plan import BoundStatement, Plan, PreparedRequest
from nodes.sql.prepare import PlanCache, has_long_values, key_of, prepare
from nodes.sql.schema import NO_LAYER, CatalogLayer, DatabaseDef
from nodes.sql.shard_map import ShardMap
from txstore.errors import TooLarge
from txstore.protocol.requests import DEFAULT_CONTEXT, Statement, StatementContext

# The node's event loop decodes and binds plans up to this size.
MAX_CACHED_CHARACTERS = 10_000
MAX_CACHED_BYTES = 64 << 10
MAX_PLANNED_BYTES = 3 << 20  # of the different plans of a request; the event loop decodes them in about 0.1 s

MAX_REPORTED_ENTRIES = 10
MAX_CONNECTIONS = 8  # of one worker, each for another database

T = TypeVar("T")


class _WorkerState:
    """Holds what this process keeps between tasks."""

    def __init__(self) -> None:
        self.on_connected: Callable[[int, list[int]], None] = lambda pid, idle: None  # see `BackendConnected`
        self.on_maintenance: Callable[[bool], None] = lambda begins: None
        self.on_broken: Callable[[list[tuple[int, int, str]]], None] = lambda entries: None  # see `BrokenEntries`
        self.database: EmbeddedDatabase | None = None  # the one in use
        self.database_name = ""  # without its suffix; "" stands for any free one
        self.catalogs = Catalogs()
        self._open: dict[tuple[str, str], EmbeddedDatabase] = {}  # by name and suffix, the least recently used first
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
        application = msgspec.json.decode(session or "{}").get("settings", {}).get("application_name")
        kind = "private" if layer.version else "dump" if application == "pg_dump" else "catalog"
        self.database_name = f"{kind}{user}"
        try:
            yield
        finally:
            for key in [key for key in self._open if key[0] == self.database_name]:
                self._open[key].connection.release()
            self.database_name = ""

    @contextmanager
    def in_cache(self, evaluator: Evaluator, context: StatementContext) -> Iterator[EmbeddedDatabase]:
        """Yields the database of table_cache.py, whose lock the caller holds. Other workers add entries to it, and
        drop some when the catalog has changed. The connection stays, because the next task may well be similar."""
        self.database_name = CACHE_DATABASE
        try:
            catalog = self.read_catalogs(evaluator, 0).of(context, NO_LAYER)
            detail = database_def(catalog.entries.database)
            if self.connected(detail).revision not in (None, catalog.revision):
                self.disconnect()
            self.connected(detail).read_loaded()
            yield self.database_for(evaluator, 0, NO_LAYER, context)
        finally:
            self.database_name = ""
            if self.database is not None and self.database.connection.is_bloated:
                self.disconnect()

    def connected(self, detail: DatabaseDef) -> EmbeddedDatabase:
        key = self.database_name, suffix_of(detail)
        if key in self._open:
            self._open[key].connection.reacquire()
        self._close([each for each, database in self._open.items() if not database.connection.is_open])
        if (found := self._open.pop(key, None)) is None:
            tools_first = sorted(self._open, key=lambda each: each[0] in ("", CACHE_DATABASE))
            self._close(tools_first[: 1 - MAX_CONNECTIONS])
            # A user waits only for that user's own queries.
            is_for_tools = self.database_name not in ("", CACHE_DATABASE)
            with nullcontext() if is_for_tools else self.maintenance():
                connection = PostgresConnection(space.root, *key, detail.locale)
                self._report(connection)
                found = EmbeddedDatabase(connection, self.maintenance, is_for_tools)
        elif found is not self.database:
            self._report(found.connection)
        self.database = self._open[key] = found
        return found

    def _report(self, connection: PostgresConnection) -> None:
        self.database = None
        self.on_connected(connection.pid, [each.connection.pid for each in self._open.values()])

    def read_catalogs(self, evaluator: Evaluator, catalog_ts: int) -> Catalogs:
        """Also leaves the databases that were dropped."""
        is_for_tools = bool(catalog_ts and self.database_name)
        if not self.catalogs.is_current(evaluator, catalog_ts, is_for_tools):
            with self.maintenance():
                self.catalogs.read(evaluator, catalog_ts, is_for_tools)
            suffixes = {suffix_of(database_def(each)) for each in self.catalogs.databases}
            self._close([key for key in self._open if key[1] not in suffixes and not catalog_ts])
        return self.catalogs

    def database_for(
        self, evaluator: Evaluator, catalog_ts: int, layer: CatalogLayer, context: StatementContext
    ) -> EmbeddedDatabase:
        catalog = self.read_catalogs(evaluator, catalog_ts).of(context, layer)
        database = self.connected(database_def(catalog.entries.database))
        database.wait_for_vacuum()
        # Past entries keep their versions when their privileges change.
        source = evaluator, catalog_ts, catalog.entries.version if catalog_ts else layer.version
        if self._planned_for != source:
            self.plans = PlanCache()
            self._planned_for = source
        if database.revision is not catalog.revision:
            with self.maintenance():
                is_usable = database.sync(catalog.entries, catalog.changed_since(database.revision))
            if not is_usable:
                self.disconnect()
                return self.database_for(evaluator, catalog_ts, layer, context)
            database.revision = catalog.revision
        database.begin_task(context)
        return database

    def report_broken(self) -> None:
        database = self.database
        if database is not None and database.broken:
            where = f"in the database {database.entries.database.short_name}"
            entries = list(filter(None, map(database.entries.table, database.broken)))[:MAX_REPORTED_ENTRIES]
            self.on_broken([(entry.id, entry.version, f"{entry.kind} {entry.sql_name} {where}") for entry in entries])

    def disconnect(self) -> None:
        """Closes the database that is in use."""
        self._close([key for key, each in self._open.items() if each is self.database])

    def _close(self, keys: list[tuple[str, str]]) -> None:
        for database in map(self._open.pop, keys):
            database.connection.close()
            self.database = None if database is self.database else self.database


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
        process.report_broken()
        if process.database is not None and process.database.connection.is_bloated:
            process.disconnect()


class PlanStatements(msgspec.Struct, array_like=True, tag="plan"):
    """Plans a request's statements and binds their parameters. Also makes the `templates` with these numbers."""

    result_type: ClassVar[Any] = PreparedRequest

    statements: list[Statement]
    shards: ShardMap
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
    """Connects a worker to PostgreSQL, so that a node's first statement is not slow. Describes its build."""

    result_type: ClassVar[Any] = dict[str, str]

    def run(self, _: object = None) -> dict[str, str]:
        build = dict(process.connected(DatabaseDef()).connection.rows(BUILD_SQL))
        return build | {"missing_confinement": " and ".join(missing_features())}


def _binder(database: EmbeddedDatabase, key: Any, now_us: int) -> Binder:
    binder = process.plans.get(key, database.entries)
    if binder is None:
        binder = Binder(analyse(database, key, now_us))
        process.plans.put(key, binder, len(msgspec.msgpack.encode(binder.plan)))
    return binder
