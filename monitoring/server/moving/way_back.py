"""Keeps the source current after the cutover, from the history of the store's rows.

The *position* is a timestamp of the store. It is stored at the source, in the same transaction as the rows.

*Invariant*: the source has exactly the schema and the rows that the store had at the position. So each commit of the
store arrives whole and once, wherever the mover is killed.

A *migration* is a commit that has changed the schema (schema_log.py). The history does not tell how its writes and its
statements took turns. So the source gets it in three steps, within one transaction:

    delete the old versions of the written rows ── run the statements ── insert the new versions

The statements thus meet only rows that they have met in the store too, and so pass the same checks. A table that the
store has copied, as for a new type, is emptied in the first step and filled in the last. So is one that fails a check
nonetheless, as when a new foreign key finds no parent before the last step. A materialized view that
the commit has filled then gets the store's rows too, because its query could give others.

*Left out*: the values of sequences, which the mover sets when it returns to the source.
See docs/architecture/features.md#moves.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from itertools import chain
from typing import NamedTuple

from psycopg.errors import UnsafeNewEnumValueUsage
from psycopg.sql import SQL, Identifier

from monitoring.server.backups import dump, schema
from monitoring.server.backups.terminal import one_line
from monitoring.server.moving import reading, schema_log
from monitoring.server.moving.changes import Table
from monitoring.server.moving.columns import Column, source_columns, store_columns
from monitoring.server.moving.errors import MoveError, SchemaChanged
from monitoring.server.moving.findings import listed
from monitoring.server.moving.reading import Name
from monitoring.server.moving.source import migrating
from monitoring.server.moving.source.address import Connection, source_errors
from monitoring.server.moving.source.catalog import list_tables, set_sequences
from monitoring.server.moving.source.locks import write_fence_pass
from monitoring.server.moving.source.migrating import Migrator, StatementFailed
from monitoring.server.moving.source.staging import Sign, Stage, image_of
from txstore.client import Cluster
from txstore.errors import SnapshotTooOld
from txstore.protocol.versions import DefinitionVersion, VersionsPage

POSITION_TABLE = "position"
NO_POSITION = 0  # the source's rows are unknown, so all are compared with the store's
SAVE_EVERY_S = 5.0  # an idle way back stores its position this often, so that the next mover finds its history

_TablesById = dict[int, tuple[Table, DefinitionVersion]]  # each table of the source, with its definition in the store

# The table needs a key in case the source has a publication of all tables, which would otherwise refuse to change it.
_BEGIN = """
CREATE TABLE IF NOT EXISTS {position} (ts bigint PRIMARY KEY);
DELETE FROM {position};
INSERT INTO {position} VALUES ({ts})"""


def begin(conn: Connection, name: str, ts: int) -> None:
    """Records that the source has the rows which the store had at `ts`. With NO_POSITION, the first `catch_up` of a
    new WayBack makes all rows of the source equal to the store's.
    """
    with source_errors(), conn.transaction():
        conn.execute(write_fence_pass(name))
        conn.execute(SQL(_BEGIN).format(position=Identifier(name, POSITION_TABLE), ts=ts))


class _Catalog(NamedTuple):
    """The store's schema at `ts`: the definitions of all databases by their ids, and the moved database's tables."""

    ts: int
    definitions: dict[int, DefinitionVersion]
    tables: dict[Name, DefinitionVersion]

    @property
    def scripts(self) -> dict[Name, str]:
        return {name: version.object.script for name, version in self.tables.items()}

    def ids_of(self, names: Iterable[Name]) -> list[int]:
        return [self.tables[name].object.id for name in names]

    def names_in(self, ids: Collection[int]) -> list[Name]:
        return [name for name, version in self.tables.items() if version.object.id in ids]


class _PositionMoved(Exception):
    """Somebody else has stored a position since it was read."""


class WayBack:
    """Applies the commits of the store's `database` to the source, once `begin` was called.

    `conn` is the control connection, and `name` that of the move. Its role must own the tables, and must be allowed to
    create temporary tables and to set session_replication_role.
    """

    def __init__(self, cluster: Cluster, database: str, conn: Connection, name: str) -> None:
        self.migration_count = 0  # how often it has changed the source's schema
        self._cluster = cluster
        self._database = database
        self._conn = conn
        self._name = name
        self._position_table = Identifier(name, POSITION_TABLE)
        self._namespace = reading.namespace(cluster, database)
        self._stored_position = NO_POSITION
        self._stored_at = time.monotonic()
        # Its timestamp is the true position, which is ahead of the stored one while the store is idle.
        self._catalog: _Catalog | None = None
        # These describe the tables that both sides were last found to have.
        self._checked_scripts: dict[Name, str] | None = None
        self._tables: dict[Name, Table] = {}
        self._columns: dict[Name, list[Column]] = {}
        with source_errors():
            migrating.prepare(conn, name)

    def catch_up(self, until_ts: int = 0) -> int:
        """Applies the commits up to `until_ts`, or up to now. Returns the new position.

        That is above `until_ts` if the source was beyond it already, or if the store has forgotten that time. Raises
        SchemaChanged, Diverged, another MoveError or a StoreError; the next call then goes on from the stored position.
        """
        try:
            with source_errors():
                while True:
                    with suppress(_PositionMoved):
                        return self._catch_up(until_ts or dump.now(self._cluster))
                    self._catalog = self._checked_scripts = None
        except BaseException:
            self._catalog = self._checked_scripts = None  # the transaction may have committed
            raise

    def _catch_up(self, until: int) -> int:
        if self._catalog is None:
            self._stored_position = self._read_position()
        position = self._stored_position if self._catalog is None else self._catalog.ts
        if until <= position:
            return position
        with suppress(SnapshotTooOld):
            if position != NO_POSITION:
                return self._follow(self._catalog or self._read_catalog(position), until)
        with suppress(SnapshotTooOld):
            return self._replace_all(until)
        return self._replace_all(dump.now(self._cluster))

    def _follow(self, old: _Catalog, until: int) -> int:
        """Brings the source from the time of `old` to `until`, and stops before and after each migration."""
        newest = self._later_catalog(old, until)
        for migration in self._migrations(old.ts, newest):
            before = self._later_catalog(old, migration.ts - 1)
            self._advance(old, before)
            old = self._later_catalog(before, migration.ts)
            self._migrate(before, old, Migrator(self._conn, self._name, migration.statements))
        self._advance(old, newest)
        return until

    def _replace_all(self, until: int) -> int:
        """Brings the source to `until` without the history of the rows."""
        new = self._read_catalog(until)
        whole_log = self._migrations(0, new)
        migrator = Migrator(self._conn, self._name, whole_log[0].statements if whole_log else {})
        if migrator.has_work():
            self._migrate(None, new, migrator)
        else:
            self._advance(None, new)
        return until

    def _migrations(self, after: int, new: _Catalog) -> list[schema_log.Migration]:
        return schema_log.read_migrations(self._cluster, self._database, new.definitions.values(), after, new.ts)

    def _advance(self, old: _Catalog | None, new: _Catalog) -> None:
        """Applies the commits between two times, without a migration. Without `old`, it replaces all rows."""
        until = new.ts
        self._check_store(new)
        if old is not None and old.ts == until:
            self._catalog = new
            return
        # TRUNCATE gives a table a new id, whose history says nothing about the old rows.
        old_ids = {version.object.id for version in old.tables.values()} if old else set()
        kept = [version.object.id for version in new.tables.values() if version.object.id in old_ids]
        replaced = {name: version.object.id for name, version in new.tables.items() if version.object.id not in old_ids}
        all_pages = chain(
            reading.version_pages(self._cluster, kept, old.ts if old else 0, until),
            reading.version_pages(self._cluster, list(replaced.values()), 0, until),
        )
        pages = (page for page in all_pages if page.rows)
        if (first_page := next(pages, None)) or replaced:
            with reading.holding(self._cluster, until), self._conn.transaction():
                self._store_position(until)
                self._write(new, chain([first_page] if first_page else [], pages), list(replaced))
            self._note_stored(until)
        elif time.monotonic() - self._stored_at >= SAVE_EVERY_S:
            with self._conn.transaction():
                self._store_position(until)
            self._note_stored(until)
        self._catalog = new

    # -- migrations

    def _migrate(self, old: _Catalog | None, new: _Catalog, migrator: Migrator) -> None:
        """Applies the one commit between two times. Without `old`, it empties and fills all tables."""
        before = self._source_tables() if old is None else self._tables
        old_ids = set(old.ids_of(old.tables)) if old else set()
        kept = old_ids & set(new.ids_of(new.tables))
        names = set(before) - set(old.names_in(kept) if old else ())  # the store has dropped or copied these
        emptied = names & set(new.tables) if old else names  # one that is only dropped need not be emptied
        is_first_attempt = True
        while True:
            try:
                with reading.holding(self._cluster, old.ts if old else new.ts), self._conn.transaction():
                    self._store_position(new.ts)
                    self._tables = before
                    changed = self._delete_old_rows(old, new, kept, emptied)
                    migrator.run()
                    self._adopt_source(new)
                    self._insert_new_rows(old, new, kept - set(old.ids_of(emptied) if old else ()), changed)
                    self._fill_views(new, migrator.filled_views())
                break
            except StatementFailed as failure:
                suspects = names | {name for name, table in before.items() if table.oid == failure.table}
                if suspects <= emptied and not is_first_attempt:
                    raise
                emptied |= suspects
                is_first_attempt = False
                # The source's sequences stand still, so they may lie outside of their new limits.
                sequences = reading.read_sequences(self._cluster, self._database, (old or new).ts)
                set_sequences(self._conn, sequences, is_strict=False)
            except UnsafeNewEnumValueUsage:
                if not migrator.commit_labels():
                    raise
        self._note_stored(new.ts)
        self._catalog = new
        self.migration_count += migrator.changes_schema

    def _delete_old_rows(self, old: _Catalog | None, new: _Catalog, kept: set[int], emptied: set[Name]) -> set[int]:
        """Takes the first step. Returns the ids of the `kept` tables whose rows the commit has written."""
        stage = Stage(self._conn, self._name)
        changed = set[int]()
        for name in sorted(emptied):
            stage.empty(self._tables[name])
        if old is not None:
            by_id = self._by_id(old)
            for page in reading.version_pages(self._cluster, sorted(kept - set(old.ids_of(emptied))), old.ts, new.ts):
                changed.update(row.table for row in page.rows)
                stage.add(_images(page, by_id, [Sign.LOST]))
        stage.apply()
        stage.clear()
        return changed

    def _insert_new_rows(self, old: _Catalog | None, new: _Catalog, kept: set[int], changed: set[int]) -> None:
        """Takes the last step. The `kept` tables have lost only their written rows, and the `changed` ones had any."""
        stage = Stage(self._conn, self._name)
        for name in new.names_in(kept):
            version = new.tables[name]
            old_positions = {column.position for column in old.definitions[version.object.id].columns} if old else ()
            for column in version.columns:
                # A default such as now() has another value at the source.
                is_stored = column.name in self._tables[name].columns
                if column.position not in old_positions and column.missing_value is not None and is_stored:
                    stage.fill_column(self._tables[name], column.name, column.missing_value)
        by_id = self._by_id(new)
        for page in reading.version_pages(self._cluster, sorted(changed), new.ts - 1, new.ts):
            stage.add(_images(page, by_id, [Sign.GAINED]))
        replaced = [name for name, version in new.tables.items() if version.object.id not in kept]
        for name in replaced:
            stage.empty(self._tables[name])
        for page in reading.version_pages(self._cluster, new.ids_of(replaced), 0, new.ts):
            stage.add(_images(page, by_id, [Sign.GAINED]))
        stage.apply()

    def _fill_views(self, catalog: _Catalog, views: list[Table]) -> None:
        versions = reading.user_objects(catalog.definitions.values(), schema.TABLE, self._namespace, are_views=True)
        for view in views:
            version = versions[view.schema, view.name]
            stage = Stage(self._conn, self._name, for_views=True)
            stage.empty(view)
            for page in reading.version_pages(self._cluster, [version.object.id], 0, catalog.ts):
                stage.add(_images(page, {version.object.id: (view, version)}, [Sign.GAINED]))
            stage.apply()

    # -- the position

    def _read_position(self) -> int:
        for (ts,) in self._conn.execute(SQL("SELECT ts FROM {}").format(self._position_table)):
            return int(ts)
        raise MoveError(f"the source has lost the position in the schema {self._name}, so the way back cannot go on")

    def _store_position(self, ts: int) -> None:
        """Compares and sets the position. Its row stays locked until the transaction ends."""
        statement = SQL("UPDATE {} SET ts = %s WHERE ts = %s").format(self._position_table)
        if self._conn.execute(statement, [ts, self._stored_position]).rowcount != 1:
            raise _PositionMoved

    def _note_stored(self, ts: int) -> None:
        self._stored_position = ts
        self._stored_at = time.monotonic()

    # -- the schema

    def _read_catalog(self, ts: int) -> _Catalog:
        return self._catalog_of(ts, schema.catalog_after({}, dump.read_definitions(self._cluster, 0, ts)[1]))

    def _later_catalog(self, old: _Catalog, ts: int) -> _Catalog:
        if changes := dump.read_definitions(self._cluster, old.ts, ts)[1]:
            return self._catalog_of(ts, schema.catalog_after(old.definitions, changes))
        return old._replace(ts=ts)

    def _catalog_of(self, ts: int, definitions: dict[int, DefinitionVersion]) -> _Catalog:
        return _Catalog(ts, definitions, reading.user_objects(definitions.values(), schema.TABLE, self._namespace))

    def _source_tables(self) -> dict[Name, Table]:
        return {(table.schema, table.name): table for table in list_tables(self._conn)}

    def _find_tables(self, catalog: _Catalog) -> None:
        """Finds the store's tables at the source. Raises SchemaChanged if it lacks one."""
        at_source = self._source_tables()
        if missing := catalog.tables.keys() - at_source.keys():
            raise _schema_changed("only one side has", missing)
        self._tables = {name: table for name, table in at_source.items() if name in catalog.tables}

    def _check_store(self, catalog: _Catalog) -> None:
        """Raises SchemaChanged unless the source has the store's tables, with the same columns."""
        if (scripts := catalog.scripts) != self._checked_scripts:
            self._find_tables(catalog)
            self._columns = store_columns(self._cluster, self._database, catalog.ts)
            self._check_source(list(self._tables.values()))
            self._checked_scripts = scripts

    def _adopt_source(self, catalog: _Catalog) -> None:
        """Works like `_check_store` after a migration. The same statements have made the columns on both sides, so it
        compares only their names, which spares the store from loading its whole schema.
        """
        self._find_tables(catalog)
        self._columns = source_columns(self._conn, self._tables.values())
        if odd_tables := [
            name
            for name, version in catalog.tables.items()
            if [column.name for column in version.columns] != [column.name for column in self._columns.get(name, [])]
        ]:
            raise _schema_changed("the store and the source have different columns in", odd_tables)
        self._checked_scripts = catalog.scripts

    def _check_source(self, tables: list[Table]) -> None:
        at_source = source_columns(self._conn, tables)
        names = [(table.schema, table.name) for table in tables]
        if odd_tables := [name for name in names if at_source.get(name) != self._columns.get(name)]:
            raise _schema_changed("the store and the source have different columns in", odd_tables)

    # -- the rows

    def _by_id(self, catalog: _Catalog) -> _TablesById:
        return {version.object.id: (self._tables[name], version) for name, version in catalog.tables.items()}

    def _write(self, catalog: _Catalog, pages: Iterable[VersionsPage], replaced: list[Name]) -> None:
        stage = Stage(self._conn, self._name)
        by_id = self._by_id(catalog)
        for page in pages:
            stage.add(_images(page, by_id, list(Sign)))
        # An image has no names, so it would silently fit a table whose columns have changed places.
        self._check_source([*stage.tables, *(self._tables[name] for name in replaced)])
        for name in replaced:
            stage.lose_all(self._tables[name])
        stage.apply()


def _images(page: VersionsPage, by_id: _TablesById, signs: list[Sign]) -> Iterator[tuple[Table, Sign, str]]:
    """Yields what the page's versions have lost or gained. A page of a snapshot has only gains."""
    for row, old_values in zip(page.rows, page.replaced or [None] * len(page.rows), strict=True):
        table, definition = by_id[row.table]
        for sign, values in ((Sign.LOST, old_values), (Sign.GAINED, row.values)):
            if values is not None and sign in signs:
                yield table, sign, image_of([column.value_in(values) for column in definition.columns])


def _schema_changed(finding: str, tables: Iterable[Name]) -> SchemaChanged:
    names = one_line(listed(sorted(".".join(name) for name in tables)))
    advice = "Undo that schema change, or give up the way back with `txstore move finish`"
    return SchemaChanged(f"{finding} {names}, so the source gets no more changes. {advice}")
