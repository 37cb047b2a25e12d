"""Tracks an engine's tables and their versions, and applies DDL (docs/architecture/storage.md).

Every entry of the catalog counts as a table here, also one without rows, such as a view. The *horizon* is the oldest
timestamp at which a snapshot may still read.

A table is *materialized*, which means that it gets SQLite tables, only when this shard needs them: for its first row,
or to evaluate a write or a read by key (`unmaterialized`). The reason is that every connection parses the whole schema
again after any change. (Measured with 5,000 tables: the first read after each CREATE TABLE takes 1.2 s.) A definition
alone is one row of `engine_tables`, so its cost does not depend on the number of tables. Snapshots of a table that is
not materialized read an empty one in memory.

Adding a column overwrites the table's definition, which SQLite documents as safe if the rows do not change. Older rows
are shorter, and SQLite supplies the column's default. So the cost does not depend on the table's size, whereas ALTER
TABLE would check every row on every replica's event loop. Existing columns keep their positions, so older plans and
snapshots still work. A dropped table keeps its rows and history until the horizon has passed the drop.

A spilled schema change (spills.py) is applied at the timestamp UNCOMMITTED, so no snapshot sees it. `publish` gives it
its commit timestamp, and `undo` takes it back.

*Invariants*: the cache reflects the last commit or the current local transaction. The versions of an entry only rise.
Applying DDL looks only at the entries that it changes.
A replaced definition stays until the horizon has passed its end. A past catalog is returned completely, or refused.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Container, Iterable, Mapping, Sequence
from contextlib import closing
from itertools import accumulate
from typing import NamedTuple

import msgspec

from nodes.sql.fragments import Fragment
from nodes.sql.images import Image
from nodes.sql.schema import CATALOG_TABLE, UNCOMMITTED, Change, EntryKind, TableDef, TableLifetime
from nodes.storage.sqlite.connection import SqliteConnection, open_file
from nodes.storage.sqlite.layout import Layout, layout_of, pointer_indexes_sql
from nodes.storage.sqlite.visibility import intervals_after
from txstore.errors import ReplicaStopped, SnapshotTooOld

# `dropped` is the timestamp of the drop, or 0 for a live table. `laid_out` says whether the table is materialized. A
# version is valid from `since` until the table's next version. The index lets workers list the live tables without
# reading their definitions.
CATALOG_DDL = """
CREATE TABLE engine_catalog (one INTEGER PRIMARY KEY CHECK (one = 1), version INTEGER NOT NULL) STRICT, WITHOUT ROWID;
INSERT INTO engine_catalog VALUES (1, 0);
CREATE TABLE engine_tables (id INTEGER PRIMARY KEY, definition BLOB NOT NULL, dropped INTEGER NOT NULL,
    laid_out INTEGER NOT NULL) STRICT, WITHOUT ROWID;
CREATE INDEX engine_dropped ON engine_tables (dropped);
CREATE TABLE engine_versions (table_id INTEGER NOT NULL, version INTEGER NOT NULL, since INTEGER NOT NULL,
    PRIMARY KEY (table_id, version)) STRICT, WITHOUT ROWID;
"""
# After deleting PRUNED_BYTES of one table at once, `collect_garbage` does nothing for the next PAUSED_CALLS calls.
PRUNED_BYTES = 8 << 20
PAUSED_CALLS = 10
PRUNE_BATCH_TABLES = 200  # limits the tables per call, because each needs its own statement on the event loop
DROP_BATCH_TABLES = 10  # the same for dropped tables, for each of which SQLite scans its whole schema


class _Table(NamedTuple):
    """Caches what the file says about one table.

    `layout` is that of the newest definition. `versions` holds (version, timestamp from which it is valid) pairs,
    oldest first. `dropped` is the timestamp of the drop, or 0.
    """

    layout: Layout
    versions: tuple[tuple[int, int], ...]
    dropped: int = 0
    is_materialized: bool = False

    @property
    def completed(self) -> int:
        """Returns the timestamp from which the table has all its rows. A schema change may have been filling it until
        then.
        """
        return next(since for version, since in self.versions if version >= self.layout.table.complete_at)


class SqliteTables:
    """Keeps a shard's table definitions in its file, and caches them.

    It works within the engine's local transactions, which end with a call of `commit` or `restore`. `layouts` holds the
    live tables by id, and `by_name` all tables by physical name. `named` holds the live definitions by the names that
    users know. `version` is the catalog version of the newest change.
    """

    def __init__(self, connection: SqliteConnection) -> None:
        self._connection = connection
        self._paused_calls = 0  # how many more calls of `collect_garbage` do nothing
        self._tables: dict[int, _Table] = {}
        self.layouts: dict[int, Layout] = {}
        self.by_name: dict[str, Layout] = {}
        self.named: dict[str, TableDef] = {}
        self.ids_by_name: dict[str, set[int]] = {}  # the ids of the entries that may have had each name
        self._former_names: dict[int, set[str]] = {}  # the names that each entry may have had
        self._dropped: dict[int, None] = {}  # an ordered set of the dropped tables that are still kept
        # Maps each table that may have history to the horizon of its last pruning, or to -1 if pruning is due anyway.
        self._pruned_at: dict[int, int] = {}
        self._undo: dict[int, _Table | None] = {}  # the old state of the tables that this local transaction changed
        self._pruned_at_before: dict[int, int | None] = {}  # the same for the entries of `_pruned_at`
        self.version = 0
        self._load()

    def _load(self) -> None:
        execute = self._connection.execute
        versions: dict[int, list[tuple[int, int]]] = {}
        for id, version, since in execute("SELECT * FROM engine_versions ORDER BY table_id, version"):
            versions.setdefault(id, []).append((version, since))
        for table, definition, dropped, is_materialized in execute("SELECT * FROM engine_tables ORDER BY id"):
            self._cache(table, _Table(layout_of(definition), tuple(versions[table]), dropped, bool(is_materialized)))
            if is_materialized:
                self._pruned_at[table] = -1
        for cached in self._tables.values():  # the versions before 0.6.0 have not made these
            if cached.is_materialized and cached.layout.table.is_searched_by_pointer:
                execute(";".join(pointer_indexes_sql(cached.layout.table)))
        if _has_replaced(self._connection):
            for table, definition in execute("SELECT table_id, definition FROM engine_replaced"):
                self._note_name(table, msgspec.msgpack.decode(definition, type=TableDef).name)
        ((self.version,),) = execute("SELECT version FROM engine_catalog")
        self._committed_version = self.version

    def _cache(self, table: int, cached: _Table | None) -> None:
        """Puts a table's state into all caches, or removes it if `cached` is None. Entries that remain are overwritten
        in place, because other threads may be reading.
        """
        before = self._tables.get(table)
        is_live = cached is not None and not cached.dropped
        if cached is not None:
            self._tables[table] = cached
            self._note_name(table, cached.layout.table.name)
            self.by_name[cached.layout.table.physical] = cached.layout
        elif before is not None:
            del self._tables[table], self.by_name[before.layout.table.physical]
        old = None if before is None else before.layout.table
        loses_name = cached is None or not is_live or (old is not None and old.name != cached.layout.table.name)
        # Another table may have taken the old name already, and then keeps it.
        if old is not None and loses_name and old.name in self.named and self.named[old.name].id == table:
            del self.named[old.name]
        if cached is not None and is_live:
            self.layouts[table] = cached.layout
            self.named[cached.layout.table.name] = cached.layout.table
        else:
            self.layouts.pop(table, None)
        if cached is not None and cached.dropped:
            self._dropped[table] = None
        else:
            self._dropped.pop(table, None)

    def _note_name(self, table: int, name: str) -> None:
        self.ids_by_name.setdefault(name, set()).add(table)
        self._former_names.setdefault(table, set()).add(name)

    def _forget_names(self, table: int) -> None:
        for name in self._former_names.pop(table, set()):
            self.ids_by_name[name].discard(table)
            if not self.ids_by_name[name]:
                del self.ids_by_name[name]

    def _change(self, table: int, cached: _Table | None) -> None:
        """Works like `_cache`, and lets `restore` undo it."""
        self._undo.setdefault(table, self._tables.get(table))
        self._cache(table, cached)

    def _set_pruned_at(self, table: int, pruned: int | None) -> None:
        """Changes an entry of `_pruned_at` so that `restore` can undo it. None removes the entry."""
        self._pruned_at_before.setdefault(table, self._pruned_at.get(table))
        if pruned is None:
            self._pruned_at.pop(table, None)
        else:
            self._pruned_at[table] = pruned

    def commit(self) -> None:
        """Keeps the cached changes after a commit."""
        for table in self._undo:
            if table not in self._tables:
                self._forget_names(table)
        self._committed_version = self.version
        self._undo.clear()
        self._pruned_at_before.clear()

    def restore(self) -> None:
        """Resets the cache to the last commit."""
        for table in self._undo:
            self._cache(table, None)
        for table, cached in self._undo.items():
            self._cache(table, cached)
        for table, pruned in self._pruned_at_before.items():
            self._set_pruned_at(table, pruned)
        self.version = self._committed_version
        self._undo.clear()
        self._pruned_at_before.clear()

    # -- versions

    def check_version(self, table: int, version: int, ts: int) -> bool:
        """Returns whether a plan for this version of the table may read at `ts`. Raises SnapshotTooOld for a table that
        is younger than `ts`.

        The plan may read if its version is that of `ts` or a later one, because columns are only added and old rows get
        their defaults.
        """
        cached = self._tables.get(table)
        if cached is None or version not in dict(cached.versions):
            return False
        versions_until_ts = [number for number, since in cached.versions if since <= ts]
        if not versions_until_ts or versions_until_ts[-1] < cached.layout.table.complete_at:
            message = f"table {cached.layout.table.name} was created at {cached.completed}, after the snapshot's {ts}"
            raise SnapshotTooOld(message)
        return version >= versions_until_ts[-1] and not 0 < cached.dropped <= ts

    def had_name(self, name: str, ts: int) -> bool:
        """Returns whether an entry had that name at `ts`."""
        return any(self._name_at(table, ts) == name for table in self.ids_by_name.get(name, set()))

    def _name_at(self, table: int, ts: int) -> str:
        """Returns the name that the entry had at `ts`, or "" if it did not exist."""
        cached = self._tables.get(table)
        if cached is None or cached.versions[0][1] > ts or 0 < cached.dropped <= ts:
            return ""
        if cached.versions[-1][1] <= ts:
            return cached.layout.table.name
        version = max([version for version, since in cached.versions if since <= ts])
        older = read_definition(self._connection, (table, version))
        return "" if older is None else older.name

    def kept_layout(self, table: int) -> Layout | None:
        """Returns the newest layout of a table that is live or dropped, or None if it is no longer kept."""
        cached = self._tables.get(table)
        return None if cached is None else cached.layout

    def defined_at(self, table: int) -> int:
        """Returns the timestamp of an entry's newest version, or 0 if the entry is unknown."""
        cached = self._tables.get(table)
        return 0 if cached is None else cached.versions[-1][1]

    def definitions_since(self, table: int, ts: int) -> list[TableLifetime]:
        """Returns the definitions that an entry had at `ts` and later, newest first. Raises SnapshotTooOld."""
        cached = self._tables.get(table)
        if cached is None:
            return []
        definitions: list[TableLifetime] = []
        end = cached.dropped
        for version, since in reversed(cached.versions):
            if 0 < end <= ts:
                break
            definition = read_definition(self._connection, (table, version)) if definitions else cached.layout.table
            if definition is None:
                raise SnapshotTooOld(f"the time {ts} is too old: its schema is no longer kept; read at a later time")
            definitions.append(TableLifetime(definition, since, end))
            end = since
        return definitions

    def lifetimes(self) -> list[TableLifetime]:
        """Returns all entries, including the dropped ones whose rows are still kept."""
        return [
            TableLifetime(cached.layout.table, cached.completed, cached.dropped) for cached in self._tables.values()
        ]

    # -- tables in the file

    def is_materialized(self, table: int) -> bool:
        """Returns whether the table's SQLite tables exist and are committed, and so are visible to every connection."""
        cached = self._tables.get(table)
        return cached is not None and cached.is_materialized and table not in self._undo

    def unmaterialized(self, fragments: Sequence[Fragment], staged: Sequence[Image]) -> dict[int, None]:
        """Returns the ids of the tables that must be materialized before an evaluation, as an ordered set.

        These are the tables that the fragments write, or read by a key or a key prefix. They are also those of the
        transaction's earlier `staged` images, which a worker process may have evaluated without changing the file. A
        read of a whole table needs none, because it can use an empty table in memory. DDL needs only the catalog's own
        table.
        """
        written = dict.fromkeys([image.table for image in staged])
        missing = {
            table: None for table in written if table in self._tables and not self._tables[table].is_materialized
        }
        for fragment in fragments:
            for table, _ in fragment.tables if fragment.writes or fragment.point or fragment.is_narrow else []:
                cached = self._tables.get(table)
                if (
                    cached is not None
                    and not cached.is_materialized
                    and (fragment.ddl is None or table == CATALOG_TABLE)
                ):
                    missing[table] = None
        return missing

    def materialize(self, tables: Iterable[int]) -> None:
        """Creates the SQLite tables. Raises apsw.Error if SQLite refuses a definition."""
        for table in tables:
            cached = self._tables[table]
            for sql in (*cached.layout.create_readable, *cached.layout.create_indexes):
                self._connection.execute(sql)
            self._connection.execute("UPDATE engine_tables SET laid_out = 1 WHERE id = ?", (table,))
            self._change(table, cached._replace(is_materialized=True))

    def before_install(self, images: Sequence[Image]) -> None:
        """Prepares to install images: materializes their tables, and marks those that get history for pruning."""
        for image in images:
            # An image that replaces a version adds to the history. Any other may be the table's first row.
            if image.old_key is not None:
                if self._pruned_at.get(image.table) != -1:
                    self._set_pruned_at(image.table, -1)
            elif image.table in self._tables and not self._tables[image.table].is_materialized:
                self.materialize([image.table])

    # -- DDL

    def define(self, change: Change, at: int) -> None:
        """Applies DDL at the timestamp `at`. Raises apsw.Error or ReplicaStopped."""
        execute = self._connection.execute
        for table in change.dropped:
            execute("UPDATE engine_tables SET dropped = ? WHERE id = ?", (at, table))
            self._change(table, self._live(table)._replace(dropped=at))
        for entry in change.put:
            self._put(entry, self._live(entry.id) if entry.id in self._tables else None, at)
        self.version = max(change.version, self.version)  # DDL on different tables may end in either order
        execute("UPDATE engine_catalog SET version = ?", (self.version,))

    def _live(self, table: int) -> _Table:
        """Returns a table that DDL changes. Raises ReplicaStopped if it is missing or dropped."""
        cached = self._tables.get(table)
        if cached is None or cached.dropped:
            raise ReplicaStopped(f"DDL changes table {table}, which is {'not there' if cached is None else 'dropped'}")
        return cached

    def _put(self, table: TableDef, cached: _Table | None, at: int) -> None:
        """Adds a version of a definition at the timestamp `at`. `cached` has the previous one, or is None for a new
        table.
        """
        if cached is not None:
            _archive_definition(self._connection, cached.layout.table, at)
            table = with_gaps_of(cached.layout.table, table)
        self._connection.execute("INSERT INTO engine_versions VALUES (?, ?, ?)", (table.id, table.version, at))
        versions = () if cached is None else cached.versions
        self._store(table, cached, (*versions, (table.version, at)))

    def _store(self, table: TableDef, cached: _Table | None, versions: tuple[tuple[int, int], ...]) -> None:
        """Makes `table` the current definition of a live table, in the file and in the cache."""
        definition = msgspec.msgpack.encode(table)
        layout = layout_of(definition)
        is_materialized = cached is not None and cached.is_materialized
        if cached is not None and is_materialized and cached.layout.create != layout.create:
            self._rewrite(layout)
        row = (table.id, definition, int(is_materialized))
        self._connection.execute("INSERT OR REPLACE INTO engine_tables VALUES (?, ?, 0, ?)", row)
        self._change(table.id, _Table(layout, versions, 0, is_materialized))

    def publish(self, tables: Iterable[int], at: int) -> None:
        """Commits the spilled schema changes of these entries at the timestamp `at`."""
        execute = self._connection.execute
        for table in tables:
            cached = self._tables[table]
            row = (at, table, UNCOMMITTED)
            execute("UPDATE engine_versions SET since = ? WHERE table_id = ? AND since = ?", row)
            execute("UPDATE engine_tables SET dropped = ? WHERE id = ? AND dropped = ?", row)
            if _has_replaced(self._connection):
                execute("UPDATE engine_replaced SET end = ? WHERE table_id = ? AND end = ?", row)
            # UNCOMMITTED is the largest timestamp, so `min` replaces it with `at` and keeps all earlier ones.
            versions = tuple([(version, min(since, at)) for version, since in cached.versions])
            self._change(table, _Table(cached.layout, versions, min(cached.dropped, at), cached.is_materialized))

    def undo(self, tables: Iterable[int], written: Container[int]) -> None:
        """Undoes the newest spilled schema change of these entries, which has dropped, created or altered each of them.
        `written` has the entries whose rows were written since that change.
        """
        for table in tables:
            cached = self._tables[table]
            if cached.dropped:
                self._store(cached.layout.table, cached, cached.versions)
            elif len(cached.versions) == 1:
                self._forget(table)
            else:
                self._revert(cached, table in written)

    def _revert(self, cached: _Table, is_written: bool) -> None:
        """Returns a table to its previous definition. If rows were written meanwhile, the added columns become gaps
        (layout.py).
        """
        execute = self._connection.execute
        newer = cached.layout.table
        sql = "DELETE FROM engine_replaced WHERE table_id = ? AND version = ? RETURNING definition"
        previous_version, _ = cached.versions[-2]
        ((definition,),) = execute(sql, (newer.id, previous_version))
        execute("DELETE FROM engine_versions WHERE table_id = ? AND version = ?", (newer.id, newer.version))
        older = layout_of(definition).table
        added = len(newer.columns) + len(newer.gaps) - len(older.columns) - len(older.gaps)
        new_gaps = [len(older.columns)] * (added if is_written else 0)
        gaps = (*older.gaps, *new_gaps)
        self._store(msgspec.structs.replace(older, gaps=gaps), cached, cached.versions[:-1])

    def _rewrite(self, layout: Layout) -> None:
        """Overwrites a table's definition, which must keep all existing columns (see the module docstring)."""
        execute = self._connection.execute
        physical = layout.table.physical
        ((schema_version,),) = execute("PRAGMA schema_version")
        execute("PRAGMA writable_schema = ON")
        for name, sql in ((physical, layout.create), (f"{physical}__history", layout.create_history)):
            execute("UPDATE sqlite_schema SET sql = ? WHERE type = 'table' AND name = ?", (sql, name))
        # A new schema version makes all connections parse the schema again.
        execute(f"PRAGMA schema_version = {schema_version + 1}")
        execute("PRAGMA writable_schema = RESET")

    # -- pruning

    def collect_garbage(self, horizon: int, limit: int) -> bool:
        """Deletes up to `limit` rows that no snapshot at or above `horizon` can see, and the tables that were dropped
        before it. Returns True if more may remain."""
        if self._paused_calls:
            self._paused_calls -= 1
            return True
        due = [table for table, pruned in self._pruned_at.items() if pruned < horizon]
        remaining = limit
        for table in due[:PRUNE_BATCH_TABLES]:
            remaining -= self._prune(table, horizon, remaining)
            if remaining <= 0:
                return True
        if len(due) > PRUNE_BATCH_TABLES:
            return True
        expired = [table for table in self._dropped if self._tables[table].dropped <= horizon]
        for table in expired[:DROP_BATCH_TABLES]:
            remaining -= self._remove(table, horizon, remaining)
            if remaining <= 0:
                return True
        return len(expired) > DROP_BATCH_TABLES or _prune_definitions(self._connection, horizon)

    def _prune(self, table: int, horizon: int, limit: int) -> int:
        """Deletes expired history, and returns the number of deleted rows."""
        if table not in self._tables:
            self._set_pruned_at(table, None)
            return 0
        layout = self._tables[table].layout
        # A spill that was not committed by the horizon still needs the versions that it has ended.
        read_ts = min(
            [horizon, *[interval.begin - 1 for interval in intervals_after(self._connection, table, horizon)]]
        )
        removed = self._delete(layout.prune, layout.pruned_sizes, read_ts, limit)
        if layout.postings is not None:  # each ended entry has a version in the history, so these are done no later
            layout.postings.prune(self._connection.db, read_ts, limit)
        if removed < limit:
            self._set_pruned_at(table, horizon)
            if not list(self._connection.execute(f"SELECT 1 FROM {layout.table.physical}__history LIMIT 1")):
                self._set_pruned_at(table, None)
        return removed

    def _delete(self, sql: str, sizes_sql: str, horizon: int, limit: int) -> int:
        """Deletes up to `limit` rows and returns their number. If it has stopped at PRUNED_BYTES, it returns `limit`
        instead, so that the caller stops too. `sizes_sql` returns the sizes of the rows that `sql` would delete.
        """
        with closing(self._connection.db.execute(sizes_sql, (horizon, limit))) as sizes:
            totals = enumerate(accumulate(size for (size,) in sizes), 1)
            # This is the number of rows with which the limit of bytes is reached, or 0 if all rows stay below it.
            cut = next((count for count, total in totals if total >= PRUNED_BYTES), 0)
        removed = self._run(sql, (horizon, cut or limit))
        self._paused_calls = PAUSED_CALLS if cut else 0
        return limit if cut else removed

    def _remove(self, table: int, horizon: int, limit: int) -> int:
        """Deletes rows of a dropped table and returns their number. Removes the table once it is empty."""
        cached = self._tables[table]
        removed = 0
        if cached.is_materialized:
            removed = self._delete(cached.layout.clear, cached.layout.cleared_sizes, horizon, limit)
            if cached.layout.postings is not None:
                cached.layout.postings.clear(self._connection.db, limit)
        if removed < limit:
            self._forget(table)
        return removed

    def _forget(self, table: int) -> None:
        """Removes a table and all its versions from the file and the cache."""
        cached = self._tables[table]
        if cached.is_materialized:
            self._run(f"DROP TABLE {cached.layout.table.physical}")
            self._run(f"DROP TABLE {cached.layout.table.physical}__history")
            if cached.layout.postings is not None:
                cached.layout.postings.drop(self._connection.db)
        self._run("DELETE FROM engine_versions WHERE table_id = ?", (table,))
        self._run("DELETE FROM engine_tables WHERE id = ?", (table,))
        self._change(table, None)

    def _run(self, sql: str, params: tuple[int, ...] = ()) -> int:
        """Runs a statement, and returns the number of rows that it has changed."""
        self._connection.execute(sql, params)
        return self._connection.db.changes()


def with_gaps_of(older: TableDef | None, table: TableDef) -> TableDef:
    """Returns the definition `table` with the gaps (layout.py) of this shard's `older` one, because only the shard
    knows them.
    """
    return msgspec.structs.replace(table, gaps=older.gaps) if older is not None and older.gaps else table


# -- replaced definitions, and the catalog as of a timestamp

PRUNE_BATCH_DEFINITIONS = 100

# The first change of an entry creates this table.
_CREATE_REPLACED = """
CREATE TABLE IF NOT EXISTS engine_replaced (table_id INTEGER NOT NULL, version INTEGER NOT NULL, end INTEGER NOT NULL,
    definition BLOB NOT NULL, PRIMARY KEY (table_id, version)) STRICT"""
# This returns the id and version of each entry that exists at a timestamp.
VERSIONS_AT = """
SELECT id, max(version) FROM engine_tables JOIN engine_versions ON table_id = id
WHERE since <= ?1 AND (dropped = 0 OR dropped > ?1) GROUP BY id ORDER BY id"""
_NEWEST = """
SELECT definition FROM engine_tables
WHERE id = ?1 AND ?2 = (SELECT max(version) FROM engine_versions WHERE table_id = ?1)"""
_REPLACED = "SELECT definition FROM engine_replaced WHERE table_id = ? AND version = ?"
_PRUNE_REPLACED = (
    "DELETE FROM engine_replaced WHERE rowid IN (SELECT rowid FROM engine_replaced WHERE end <= ? LIMIT ?)"
)


def _archive_definition(connection: SqliteConnection, table: TableDef, end: int) -> None:
    """Keeps a definition that was replaced at the timestamp `end`, for older snapshots."""
    connection.execute(_CREATE_REPLACED)
    row = (table.id, table.version, end, msgspec.msgpack.encode(table))
    connection.execute("INSERT INTO engine_replaced VALUES (?, ?, ?, ?)", row)


def _prune_definitions(connection: SqliteConnection, horizon: int) -> bool:
    """Deletes some definitions that ended at or below `horizon`. Returns True if more may remain."""
    if not _has_replaced(connection):
        return False
    connection.execute(_PRUNE_REPLACED, (horizon, PRUNE_BATCH_DEFINITIONS))
    return connection.db.changes() == PRUNE_BATCH_DEFINITIONS


def catalog_at(connection: SqliteConnection, ts: int, decoded: Mapping[tuple[int, int], TableDef]) -> list[TableDef]:
    """Returns the entries that existed at `ts`, as they were defined then. Raises SnapshotTooOld.

    `decoded` has definitions that need not be read again, by id and version.
    """
    versions = list(connection.execute(VERSIONS_AT, (ts,)))
    entries = [table for key in versions if (table := decoded.get(key) or read_definition(connection, key))]
    # The horizon is read last. It moves before anything is deleted, so if it is still at most `ts`, nothing was missed.
    ((horizon,),) = connection.execute("SELECT horizon FROM engine_marks")
    if ts < horizon or len(entries) < len(versions):
        raise SnapshotTooOld(f"the snapshot at {ts} is too old: its schema is no longer kept; read at a later time")
    return entries


def read_definition(connection: SqliteConnection, key: tuple[int, int]) -> TableDef | None:
    """Returns the definition whose (id, version) is `key`, or None if it is no longer kept."""
    rows = list(connection.execute(_NEWEST, key))
    if not rows and _has_replaced(connection):
        rows = list(connection.execute(_REPLACED, key))
    return msgspec.msgpack.decode(rows[0][0], type=TableDef) if rows else None


def _has_replaced(connection: SqliteConnection) -> bool:
    """Returns whether `engine_replaced` exists, in the schema that the connection's last statement has loaded."""
    return bool(connection.db.table_exists(None, "engine_replaced"))


# -- empty tables in memory, to read a table that is not materialized and to try new definitions

MAX_EMPTY_TABLES = 50  # a full database is replaced, because its schema is parsed again whenever a table changes

_local = threading.local()


def connection_with_empty(layout: Layout) -> SqliteConnection:
    """Returns this thread's in-memory connection, with an empty table of this layout in it. Raises apsw.Error if SQLite
    refuses the definition.
    """
    # This maps the physical name of each table in the database to its CREATE TABLE. The database is replaced if it is
    # full, or if it has another definition of this table.
    existing: dict[str, str] | None = getattr(_local, "existing", None)
    if (
        existing is None
        or len(existing) >= MAX_EMPTY_TABLES
        or existing.get(layout.table.physical, layout.create) != layout.create
    ):
        close_empty_tables()
        existing = _local.existing = {}
        _local.connection = open_file(None, time.thread_time)
    connection: SqliteConnection = _local.connection
    if layout.table.physical not in existing:
        for sql in layout.create_readable:
            connection.execute(sql)
        existing[layout.table.physical] = layout.create
    return connection


def try_definition(old: TableDef | None, entry: TableDef) -> None:
    """Creates an entry in memory as a test, and raises apsw.Error if SQLite refuses it. `old` is its previous
    definition. A refusal after the commit would stop all replicas.

    Only tables are tried, because no other entry has columns and constraints that its user chooses.
    """
    if entry.kind == EntryKind.TABLE:
        connection_with_empty(layout_of(msgspec.msgpack.encode(with_gaps_of(old, entry))))


def connection_for(fragment: Fragment, reader: SqliteConnection) -> SqliteConnection:
    """Returns the connection on which a fragment reads. That is `reader` if its local transaction sees the table
    materialized, or else one with an empty table.
    """
    for table, _ in fragment.tables:
        sql = "SELECT definition FROM engine_tables WHERE id = ? AND laid_out = 0"
        for (definition,) in list(reader.execute(sql, (table,))):
            return connection_with_empty(layout_of(definition))
    return reader


def close_empty_tables() -> None:
    """Closes this thread's connection with empty tables, if it has one."""
    if getattr(_local, "existing", None) is not None:
        _local.existing = None
        _local.connection.close()
