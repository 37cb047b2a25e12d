"""Keeps the source current after the cutover, from the history of the store's rows (docs/architecture/18-backups.md).

The *position* is a timestamp of the store. It is stored at the source, in the same transaction as the rows.

*Invariant*: the source's tables have exactly the rows that the store had at the position. So each commit of the store
arrives whole and once, wherever the mover is killed.

*Left out*: sequences and materialized views, which the mover sets once, when it returns to the source.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import chain
from typing import NamedTuple

from psycopg.sql import SQL, Identifier

from txstore.client import Cluster
from txstore.errors import SnapshotTooOld
from txstore.protocol.versions import DefinitionVersion, VersionsPage
from txstore.server.backups import dump, schema
from txstore.server.backups.terminal import one_line
from txstore.server.moving import reading
from txstore.server.moving.changes import Table
from txstore.server.moving.columns import Column, source_columns, store_columns
from txstore.server.moving.errors import MoveError, SchemaChanged
from txstore.server.moving.findings import listed
from txstore.server.moving.reading import Name
from txstore.server.moving.source.address import Connection, source_errors
from txstore.server.moving.source.locks import fence_pass
from txstore.server.moving.source.staging import Sign, Stage, image_of

POSITION_TABLE = "position"
NO_POSITION = 0  # the source's rows are unknown, so all are compared with the store's
SAVE_EVERY_S = 5.0  # an idle way back stores its position this often, so that the next mover finds its history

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
        conn.execute(fence_pass(name))
        conn.execute(SQL(_BEGIN).format(position=Identifier(name, POSITION_TABLE), ts=ts))


class _Catalog(NamedTuple):
    """The store's schema at `ts`: the definitions of all databases by their ids, and the moved database's tables."""

    ts: int
    definitions: dict[int, DefinitionVersion]
    tables: dict[Name, DefinitionVersion]


class _PositionMoved(Exception):
    """Somebody else has stored a position since it was read."""


class WayBack:
    """Applies the commits of the store's `database` to the `tables` of the source, once `begin` was called.

    `conn` is the control connection, and `name` that of the move. Its role must own the tables, and must be allowed to
    create temporary tables and to set session_replication_role.
    """

    def __init__(self, cluster: Cluster, database: str, conn: Connection, name: str, tables: list[Table]) -> None:
        self._cluster = cluster
        self._database = database
        self._conn = conn
        self._name = name
        self._tables = {(table.schema, table.name): table for table in tables}
        self._position_table = Identifier(name, POSITION_TABLE)
        self._namespace = reading.namespace(cluster, database)
        self._stored_position = NO_POSITION
        self._stored_at = time.monotonic()
        # Its timestamp is the true position, which is ahead of the stored one while the store is idle.
        self._catalog: _Catalog | None = None
        self._checked_tables: dict[Name, DefinitionVersion] | None = None
        self._columns: dict[Name, list[Column]] = {}  # those that the checked tables have in the store

    def catch_up(self, until_ts: int = 0) -> int:
        """Applies the commits up to `until_ts`, or up to now, in one transaction. Returns the new position.

        That is above `until_ts` if the source was beyond it already, or if the store has forgotten that time. Raises
        SchemaChanged, Diverged, another MoveError or a StoreError; the next call then goes on from the stored position.
        """
        try:
            with source_errors():
                while True:
                    with suppress(_PositionMoved):
                        return self._catch_up(until_ts or dump.now(self._cluster))
                    self._catalog = None
        except BaseException:
            self._catalog = None  # the transaction may have committed
            raise

    def _catch_up(self, until: int) -> int:
        if self._catalog is None:
            self._stored_position = self._read_position()
        position = self._stored_position if self._catalog is None else self._catalog.ts
        if until <= position:
            return position
        with suppress(SnapshotTooOld):
            if position != NO_POSITION:
                return self._advance(self._catalog or self._read_catalog(position), until)
        with suppress(SnapshotTooOld):
            return self._advance(None, until)
        return self._advance(None, dump.now(self._cluster))

    def _advance(self, old: _Catalog | None, until: int) -> int:
        """Brings the source from the time of `old` to `until`. Without `old`, it replaces the rows of all tables."""
        new = self._read_catalog(until) if old is None else self._later_catalog(old, until)
        if new.tables != self._checked_tables:
            self._check_store(new)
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
        return until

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

    def _check_store(self, catalog: _Catalog) -> None:
        """Raises SchemaChanged unless the store has the tables that were moved, with the source's columns."""
        if odd_tables := catalog.tables.keys() ^ self._tables.keys():
            raise _schema_changed("only one side has", odd_tables)
        self._columns = store_columns(self._cluster, self._database, catalog.ts)
        self._check_source(list(self._tables.values()))
        self._checked_tables = catalog.tables

    def _check_source(self, tables: list[Table]) -> None:
        at_source = source_columns(self._conn, tables)
        names = [(table.schema, table.name) for table in tables]
        if odd_tables := [name for name in names if at_source.get(name) != self._columns.get(name)]:
            raise _schema_changed("the store and the source have different columns in", odd_tables)

    # -- the rows

    def _write(self, catalog: _Catalog, pages: Iterable[VersionsPage], replaced: list[Name]) -> None:
        stage = Stage(self._conn, self._name)
        by_id = {version.object.id: (self._tables[name], version) for name, version in catalog.tables.items()}
        for page in pages:
            stage.add(_images(page, by_id))
        # An image has no names, so it would silently fit a table whose columns have changed places.
        self._check_source([*stage.tables, *(self._tables[name] for name in replaced)])
        for name in replaced:
            stage.lose_all(self._tables[name])
        stage.apply()


def _images(page: VersionsPage, by_id: dict[int, tuple[Table, DefinitionVersion]]) -> Iterator[tuple[Table, Sign, str]]:
    """Yields what the page's versions have lost and gained. A page of a snapshot has only gains."""
    for row, old_values in zip(page.rows, page.replaced or [None] * len(page.rows), strict=True):
        table, definition = by_id[row.table]
        for sign, values in ((Sign.LOST, old_values), (Sign.GAINED, row.values)):
            if values is not None:
                yield table, sign, image_of([column.value_in(values) for column in definition.columns])


def _schema_changed(finding: str, tables: Iterable[Name]) -> SchemaChanged:
    names = one_line(listed(sorted(".".join(name) for name in tables)))
    advice = "Undo that schema change, or give up the way back with `txstore move finish`"
    return SchemaChanged(f"{finding} {names}, so the source gets no more changes. {advice}")
