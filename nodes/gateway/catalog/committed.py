"""Gives this node's view of the catalog, from its replica of the system shard `s0`.

The catalog has one *entry* (`TableDef`) for each schema object, such as a table, an index or a sequence. Its version is
that of the newest DDL. The replica may lag behind. That is safe, because a shard refuses a statement that was planned
for another table version.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from nodes.core.engine import Engine
from nodes.sql.databases import all_databases, database_def, find_database
from nodes.sql.feed import Lineage
from nodes.sql.schema import CATALOG_TABLE, EntryKind, TableDef, TableLifetime
from txstore.errors import ErrorInfo, StoreError
from txstore.protocol import temporary
from txstore.protocol.namespaces import UNKNOWN_NAMESPACE, namespace_of

VersionCallback = Callable[[None, StoreError | None], None]  # it has the arguments of `Future.resolve`


class Catalog:
    """A read-only view of the committed catalog, as far as this node has applied it.

    Attach the engine of `s0` with `read_from`, and call `refresh` whenever it has applied entries. Until then the
    catalog is empty.
    """

    def __init__(self) -> None:
        self._engine: Engine | None = None
        # Each of these three caches is paired with the catalog version for which it was computed.
        self._user_tables: tuple[int, dict[str, TableDef]] = (-1, {})
        self._job_ids: tuple[int, list[str]] = (-1, [])
        self._lineage: tuple[int, Lineage] = (-1, Lineage([]))
        self._waiting: list[tuple[int, VersionCallback]] = []  # the arguments of `on_version`
        self.version = 0

    def read_from(self, engine: Engine) -> None:
        self._engine = engine
        self.refresh()

    def refresh(self) -> None:
        """Takes the engine's catalog version, and calls those that have waited for it."""
        assert self._engine is not None, "a node holds a replica of s0"
        self.version = self._engine.catalog_version
        ready = [callback for version, callback in self._waiting if version <= self.version]
        self._waiting = [(version, callback) for version, callback in self._waiting if version > self.version]
        for callback in ready:
            callback(None, None)

    def fail_waiters(self, error: ErrorInfo) -> None:
        """Ends the waits for a version with this error, because the node cannot apply any."""
        waiting = self._waiting
        self._waiting = []
        for _, callback in waiting:
            callback(None, StoreError.of(error))

    def on_version(self, version: int, callback: VersionCallback) -> None:
        """Calls `callback` as soon as this node has that version, which may be at once."""
        if version <= self.version:
            callback(None, None)
        else:
            self._waiting.append((version, callback))

    def table(self, name: str) -> TableDef | None:
        """Looks up an entry of any kind by its full name, which includes the namespace of its database."""
        return None if self._engine is None else self._engine.table_named(name)

    def table_in(self, database: str, name: str) -> TableDef | None:
        """Looks up a name that a client has given within a database.

        A full name begins with the *namespace* of its database (docs/architecture/sql.md#catalog). A `name` that
        already has one finds nothing, so that a client cannot reach into another database.
        """
        database_entry = find_database(self.table, database)
        return (
            None
            if database_entry is None or namespace_of(name)
            else self.table(database_def(database_entry).namespace + name)
        )

    def namespace_for(self, database: str) -> str:
        """Returns the namespace of the database with this name. If there is none, no database has the result."""
        entry = find_database(self.table, database)
        return UNKNOWN_NAMESPACE if entry is None else database_def(entry).namespace

    def database_names(self, uncommitted: Iterable[TableDef] = ()) -> dict[str, str]:
        """Maps the namespaces of the databases to their names, with the `uncommitted` entries of a transaction."""
        databases = all_databases([*self.objects, *uncommitted])
        return {database_def(database).namespace: database.short_name for database in databases}

    def had_any(self, names: tuple[str, ...], ts: int) -> bool:
        """Returns whether an entry had one of these names at the timestamp `ts`."""
        return self._engine is not None and any(self._engine.had_name(name, ts) for name in names)

    def definitions_since(self, ts: int, ids: Iterable[int], names: Iterable[str] = ()) -> list[TableLifetime]:
        """Returns the definitions at `ts` and later of the entries that have one of these ids, or have had one of these
        names. Raises SnapshotTooOld.
        """
        engine = self._engine
        assert engine is not None, "the caller has found a table"
        all_ids = {*ids, *[id for name in names for id in engine.ids_named(name)]}
        return [definition for id in sorted(all_ids) for definition in engine.definitions_since(id, ts)]

    def table_of(self, table: int) -> TableDef | None:
        """Looks up an entry of any kind by its id."""
        return None if self._engine is None else self._engine.table(table)

    @property
    def changed_at(self) -> int:
        """Returns an upper bound for the timestamp of the last schema change that this node has applied."""
        return 0 if self._engine is None else self._engine.watermarks.largest_ts

    @property
    def job_ids(self) -> list[str]:
        """Returns the job ids of the schema changes that have staged entries, which stay hidden until the change
        commits (nodes/sql/ddl/planner.py).
        """
        if self._engine is not None and self._job_ids[0] != self.version:
            self._job_ids = (self.version, sorted({entry.job_id for entry in self._engine.tables() if entry.job_id}))
        return self._job_ids[1]

    @property
    def lineage(self) -> Lineage:
        """Returns the history of which table has replaced which, as change feeds need it."""
        if self._engine is not None and self._lineage[0] != self._engine.catalog_version:
            self._lineage = (self._engine.catalog_version, Lineage(self._engine.lifetimes()))
        return self._lineage[1]

    def has_changed(self, tables: Iterable[int], ts: int) -> bool:
        """Returns whether one of the entries with these ids has got a new version after `ts`."""
        return self._engine is not None and any(self._engine.defined_at(table) > ts for table in tables)

    @property
    def objects(self) -> list[TableDef]:
        """Returns the users' schema objects, in any order. It leaves out staged entries, roles, and the catalog's own
        table.
        """
        entries = [] if self._engine is None else self._engine.tables()
        return [
            entry
            for entry in entries
            if not entry.job_id and entry.id != CATALOG_TABLE and entry.kind != EntryKind.ROLE
        ]

    @property
    def user_tables(self) -> dict[str, TableDef]:
        """Returns the permanent tables of all databases, with the `txstore_system_` ones that the servers create.

        They are in bytewise order of their names, and sorted at most once per catalog version.
        """
        if self._engine is not None and self._user_tables[0] != self.version:
            tables = [
                entry for entry in self.objects if entry.kind == EntryKind.TABLE and not temporary.schema_of(entry.name)
            ]
            self._user_tables = (
                self.version,
                {table.name: table for table in sorted(tables, key=lambda table: table.name)},
            )
        return self._user_tables[1]
