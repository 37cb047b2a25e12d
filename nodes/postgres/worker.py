"""Gives the tasks of a worker process their database, and defines the task that plans a request.

A task calls `with_database`, which connects to an embedded database and brings it in step with the catalog. The task's
`evaluator` is the node's store of `s0`, the shard that has the catalog. The other tasks that need the database are in
execution/, ddl/ and routines/.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from typing import Any, ClassVar

import msgspec
from msgspec.structs import replace

from nodes.core.engine import Evaluator
from nodes.postgres.catalog.database import EmbeddedDatabase
from nodes.postgres.catalog.databases import Catalogs, PastRead, suffix_of
from nodes.postgres.catalog.kept_rows import KeptRows
from nodes.postgres.client.builds import BUILD_SQL
from nodes.postgres.client.connection import PostgresConnection, PostgresLost
from nodes.postgres.client.prepared import Command
from nodes.postgres.client.temp_files import CACHE_DATABASE, space
from nodes.postgres.planning.analysis import analyse
from nodes.postgres.planning.templates import analyse_as_template
from nodes.postgres.server.confinement import missing_features
from nodes.sql.binding import Binder
from nodes.sql.databases import database_def
from nodes.sql.literals import MAX_ELEMENTS
from nodes.sql.past_privileges import Reader
from nodes.sql.plans.bound import BoundStatement, PreparedRequest
from nodes.sql.plans.kinds import PlanKind
from nodes.sql.prepare import WORKER_CACHE_BYTES, PlanCache, PlanKey, fitted, has_long_values, key_of, prepare
from nodes.sql.schema import NO_LAYER, CatalogLayer, DatabaseDef
from nodes.sql.shard_map import ShardMap
from txstore.errors import StoreError, TooLarge
from txstore.protocol.comments import uncommented
from txstore.protocol.requests import DEFAULT_CONTEXT, Statement, StatementContext

# The node's event loop decodes and binds plans up to this size.
MAX_CACHED_CHARACTERS = 50_000
MAX_CACHED_BYTES = 256 << 10
MAX_PLANNED_BYTES = 3 << 20  # of the different plans of a request; the event loop decodes them in about 0.1 s

MAX_REPORTED_ENTRIES = 10  # see `report_broken`
MAX_CONNECTIONS = 8  # of one worker, each for another database


class _WorkerState:
    """Holds what this process keeps between tasks: its connections, the catalog and the plans.

    The `on_*` callbacks send reports to the node.
    """

    def __init__(self) -> None:
        self.on_connected: Callable[[int, list[int]], None] = lambda pid, idle: None  # see `BackendConnected`
        self.on_maintenance: Callable[[bool], None] = lambda begins: None
        self.on_broken: Callable[[list[tuple[int, int, str]]], None] = lambda entries: None  # see `BrokenEntries`
        self.tidies_after_answer = False  # the worker calls `tidy_up` itself, once it has answered its task
        self.database: EmbeddedDatabase | None = None  # the one in use
        self.database_name = ""  # without its suffix; "" stands for any free one
        self.catalogs = Catalogs()
        self._open: dict[tuple[str, str], EmbeddedDatabase] = {}  # by name and suffix, the least recently used first
        self.plans = PlanCache(WORKER_CACHE_BYTES)
        self._planned_for: tuple[Evaluator, int, int] | None = None  # the store, `catalog_ts` and version of `plans`

    @contextmanager
    def maintenance(self) -> Iterator[None]:
        """Tells the node that the enclosed work, such as connecting or loading entries, serves later tasks too, and so
        is not the fault of this task's user.
        """
        self.on_maintenance(True)
        try:
            yield
        finally:
            self.on_maintenance(False)

    @contextmanager
    def in_database_of(self, user: int, session: str, layer: CatalogLayer) -> Iterator[None]:
        """Makes the enclosed task use the user's own *database for tools*. `session` is as in `Statement`.

        Tools such as psql look up an object's id, and use it in their next query. Each embedded database has other ids,
        so all workers take turns in the user's own one for such queries. pg_dump gets a second one, in which the user's
        other sessions do not replace the objects of its snapshot. Uncommitted schema changes get a third one.
        """
        application = msgspec.json.decode(session or "{}").get("settings", {}).get("application_name")
        if layer.version:
            kind = "private"
        elif application == "pg_dump":
            kind = "dump"
        else:
            kind = "catalog"
        self.database_name = f"{kind}{user}"
        try:
            yield
        finally:
            for key in [key for key in self._open if key[0] == self.database_name]:
                self._open[key].connection.release()
            self.database_name = ""

    @contextmanager
    def in_cache(
        self, evaluator: Evaluator, context: StatementContext, first: Sequence[Command]
    ) -> Iterator[EmbeddedDatabase]:
        """Yields the database of execution/table_cache.py, whose lock the caller holds.

        Other workers add entries to it, and drop some when the catalog has changed. The connection stays open, because
        the next task may well be similar. The caller's `first` commands are sent ahead, and so may run twice.
        """
        self.database_name = CACHE_DATABASE
        try:
            catalog = self.read_catalogs(evaluator, 0).of(context, NO_LAYER)
            detail = database_def(catalog.entries.database)
            # After a change of the catalog, another worker may have dropped types that this session still knows.
            if self.connected(detail).revision not in (None, catalog.revision):
                self.disconnect()
            self.connected(detail).notice_loaded(first)
            yield self.database_for(evaluator, 0, NO_LAYER, context)
        finally:
            self.database_name = ""
            if not self.tidies_after_answer:
                self.tidy_up()

    def connected(self, detail: DatabaseDef) -> EmbeddedDatabase:
        """Returns the embedded database with the current `database_name` for this database of the store, and makes it
        the one in use. It connects if necessary.
        """
        key = self.database_name, suffix_of(detail)
        if self.database is not None and self.database is not self._open.get(key):
            self.database.connection.settle()
        if key in self._open:
            self._open[key].connection.reacquire()
        self._close([open_key for open_key, database in self._open.items() if not database.connection.is_open])
        if (embedded := self._open.pop(key, None)) is None:
            # Make room for one more connection. Those for tools go first, and then the least recently used.
            tools_first = sorted(self._open, key=lambda open_key: open_key[0] in ("", CACHE_DATABASE))
            self._close(tools_first[: 1 - MAX_CONNECTIONS])
            # In a database for tools, a user waits only for that user's own queries, so that is no maintenance.
            is_for_tools = self.database_name not in ("", CACHE_DATABASE)
            with nullcontext() if is_for_tools else self.maintenance():
                connection = PostgresConnection(space.root, *key, detail.locale)
                self._report(connection)
                connection.on_reconnected = lambda: self._report_pids(connection)
                embedded = EmbeddedDatabase(connection, self.maintenance, is_for_tools)
        elif embedded is not self.database:
            self._report(embedded.connection)
        self.database = self._open[key] = embedded
        return embedded

    def _report(self, connection: PostgresConnection) -> None:
        """Tells the node which process of PostgreSQL this worker uses from here on, and which ones are idle."""
        self.database = None
        self._report_pids(connection)

    def _report_pids(self, connection: PostgresConnection) -> None:
        idle = [database.connection.pid for database in self._open.values() if database.connection is not connection]
        self.on_connected(connection.pid, idle)

    def read_catalogs(
        self, evaluator: Evaluator, catalog_ts: int, context: StatementContext = DEFAULT_CONTEXT
    ) -> Catalogs:
        """Returns the catalogs as of `catalog_ts`, or the current ones if it is 0, and reads them again if they have
        changed. Past ones have the privileges for the roles of the `context`. It also disconnects from the databases
        that were dropped.
        """
        past = PastRead(catalog_ts, Reader.of(context), bool(self.database_name)) if catalog_ts else None
        if not self.catalogs.is_current(evaluator, past):
            with self.maintenance():
                self.catalogs.read(evaluator, past)
            suffixes = {suffix_of(database_def(entry)) for entry in self.catalogs.databases}
            self._close([key for key in self._open if key[1] not in suffixes and not catalog_ts])
        return self.catalogs

    def database_for(
        self, evaluator: Evaluator, catalog_ts: int, layer: CatalogLayer, context: StatementContext, seed: bytes = b""
    ) -> EmbeddedDatabase:
        """Returns the embedded database for a task, in step with the catalog. The arguments are those of
        `with_database`.
        """
        catalog = self.read_catalogs(evaluator, catalog_ts, context).of(context, layer)
        database = self.connected(database_def(catalog.entries.database))
        if database.kept_rows is not None and database.kept_rows.statement != seed:
            database.release_rows()
        database.vacuum.wait()
        # Past entries keep their versions when their privileges change, so plans for them need the catalog's version.
        source = evaluator, catalog_ts, catalog.entries.version if catalog_ts else layer.version
        if self._planned_for != source:
            self.plans = PlanCache(WORKER_CACHE_BYTES)
            self._planned_for = source
        if database.revision is not catalog.revision:
            database.release_rows()
            database.connection.prepared.drop_all()
            with self.maintenance():
                is_usable = database.sync(catalog.entries, catalog.changed_since(database.revision))
            if not is_usable:
                self.disconnect()
                return self.database_for(evaluator, catalog_ts, layer, context)
            database.revision = catalog.revision
        database.begin_task(context)
        return database

    def report_broken(self) -> None:
        """Tells the node which entries could not be loaded (catalog/broken.py)."""
        database = self.database
        if database is not None and database.broken:
            where = f"in the database {database.entries.database.short_name}"
            entries = list(filter(None, map(database.entries.table, database.broken)))[:MAX_REPORTED_ENTRIES]
            self.on_broken([(entry.id, entry.version, f"{entry.kind} {entry.sql_name} {where}") for entry in entries])

    def tidy_up(self) -> None:
        """Ends the transaction of the database in use, unless it has `kept_rows`. Closes it if it is bloated."""
        if self.database is not None:
            if self.kept_rows is None:
                self.database.connection.settle()
            if self.database.connection.is_bloated:
                self.disconnect()

    @property
    def kept_rows(self) -> KeptRows | None:
        return None if self.database is None else self.database.kept_rows

    def release_rows(self) -> None:
        """Stops keeping rows for a run that has not come (catalog/kept_rows.py)."""
        if self.database is not None:
            with suppress(PostgresLost):
                self.database.release_rows()
            self.tidy_up()

    def disconnect(self) -> None:
        """Closes the database that is in use."""
        self._close([key for key, database in self._open.items() if database is self.database])

    def _close(self, keys: list[tuple[str, str]]) -> None:
        for database in map(self._open.pop, keys):
            database.connection.close()
            self.database = None if database is self.database else self.database


process = _WorkerState()


def with_database[T](
    evaluator: Evaluator,
    catalog_ts: int,
    task: Callable[[EmbeddedDatabase], T],
    layer: CatalogLayer = NO_LAYER,
    context: StatementContext = DEFAULT_CONTEXT,
    seed: bytes = b"",
) -> T:
    """Runs `task` with an embedded database that follows the catalog, and returns its result.

    `evaluator` is the store of `s0` that has the catalog. A nonzero `catalog_ts` selects the catalog as of that
    timestamp. `layer` has a transaction's uncommitted schema changes, which lie over it. If the server dies, the task
    runs once more when it is back. The database may still have the kept rows of the statement with this `seed`.
    """
    try:
        with suppress(PostgresLost):
            return task(process.database_for(evaluator, catalog_ts, layer, context, seed))
        process.disconnect()
        return task(process.database_for(evaluator, catalog_ts, layer, context))
    finally:
        process.report_broken()
        if not process.tidies_after_answer:
            process.tidy_up()


class PlanStatements(msgspec.Struct, array_like=True, tag="plan"):
    """A task that plans a request's statements and binds their parameters.

    The statements whose numbers are in `templates` get templates if they can (planning/templates.py). The result
    includes the small plans, which the node caches. `catalog_ts` and `layer` are as in `with_database`.
    """

    result_type: ClassVar[Any] = PreparedRequest

    statements: list[Statement]
    shards: ShardMap
    now_us: int
    catalog_ts: int = 0
    templates: list[int] = []
    layer: CatalogLayer = NO_LAYER

    def run(self, evaluator: Evaluator) -> PreparedRequest:
        plans: dict[int, msgspec.Raw] = {}
        firsts: dict[Binder, int] = {}  # the number of the first statement with each plan
        by_key: dict[PlanKey, Binder] = {}
        same_plan_as: dict[int, int] = {}
        planned_bytes = 0

        def planned(number: int) -> tuple[Statement, Binder]:
            nonlocal planned_bytes
            statement = self.statements[number]
            key = key_of(statement)
            if (binder := by_key.get(key)) is None or (templated := fitted(statement, binder)) is None:
                task = partial(self._planned, number)
                templated, binder = with_database(evaluator, self.catalog_ts, task, self.layer, statement.context)
                by_key[key] = binder
            if firsts.setdefault(binder, number) != number:
                same_plan_as[number] = firsts[binder]
                return templated, binder
            encoded = msgspec.msgpack.encode(binder.plan)
            planned_bytes += len(encoded)
            if planned_bytes > MAX_PLANNED_BYTES and number:
                raise TooLarge(f"the statements' plans have over {MAX_PLANNED_BYTES} bytes together: split the request")
            is_small = len(encoded) + sum(memoryview(plan).nbytes for plan in plans.values()) <= MAX_CACHED_BYTES
            if is_small and len(statement.sql) <= MAX_CACHED_CHARACTERS and not self.catalog_ts:
                plans[number] = msgspec.Raw(encoded)
            return templated, binder

        prepared = prepare(len(self.statements), planned, self.shards, self.now_us)
        bound = prepared.bound_statements
        if spread := [at for at in range(len(bound)) if _spreads_values(self.statements[at], bound[at])]:
            # Plan again, so that these statements are gathered. Such plans are not for the node's cache.
            statements = [
                replace(statement, in_pages=True) if at in spread else statement
                for at, statement in enumerate(self.statements)
            ]
            return replace(replace(self, statements=statements, templates=[]).run(evaluator), plans={})
        prepared.plans = plans
        # Binding may have adapted a plan to the values, as for an INSERT of arrays.
        prepared.pack({at: first for at, first in same_plan_as.items() if bound and _is_alike(bound[at], bound[first])})
        return prepared

    def _planned(self, number: int, database: EmbeddedDatabase) -> tuple[Statement, Binder]:
        """Does what `PlanCache.find` does in this worker's cache, and has PostgreSQL analyse a text that it lacks."""
        statement = self.statements[number]
        plans = process.plans
        if (cached := plans.find(statement, database.entries)) is not None:
            return cached
        # The node asks for no template if it has one, but a long text may have too many values for its event loop.
        is_long = len(statement.sql) > 2 * MAX_ELEMENTS
        wants_template = number in self.templates or (is_long and plans.wants_template(statement, database.entries))
        key = key_of(statement)
        now_us = statement.now_us or self.now_us
        with _positions_with_comments(statement.sql):
            if wants_template:
                binder = plans.put(statement, analyse_as_template(database, key, now_us, len(statement.params)))
                if (templated := fitted(statement, binder)) is not None:
                    return templated, binder
            return statement, plans.put(statement, analyse(database, key, now_us))


def _is_alike(bound: BoundStatement, other: BoundStatement) -> bool:
    """Returns whether two statements with the same `Plan` also run the same gathered one."""
    if bound.gathered is None or other.gathered is None:
        return bound.gathered is other.gathered
    return bound.gathered.plan == other.gathered.plan


def _spreads_values(statement: Statement, bound: BoundStatement) -> bool:
    """Returns whether an UPDATE would send long values to several shards. It is gathered instead, so that only the
    shards of its rows get them.
    """
    return bound.kind == PlanKind.UPDATE and len(bound.fragments) > 1 and has_long_values(statement)


class WarmUp(msgspec.Struct, array_like=True, tag="warm"):
    """A task that connects a worker to PostgreSQL, so that a node's first statement is not slow. It returns a
    description of PostgreSQL's build, and of the confinement that this machine lacks.
    """

    result_type: ClassVar[Any] = dict[str, str]

    def run(self, _: object = None) -> dict[str, str]:
        build = dict(process.connected(DatabaseDef()).connection.rows(BUILD_SQL))
        return build | {"missing_confinement": " and ".join(missing_features())}


@contextmanager
def _positions_with_comments(sql: str) -> Iterator[None]:
    """Makes the position of an error in the text without comments refer to `sql`."""
    try:
        yield
    except StoreError as error:
        if position := error.info.detail.get("position"):
            error.info.detail["position"] = uncommented(sql).original_offset(position - 1) + 1
        raise
