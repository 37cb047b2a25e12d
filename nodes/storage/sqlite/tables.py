"""Tracks an engine's tables and their versions, and applies DDL (docs/architecture/4-engine.md).

A table is *laid out*, which means that it gets SQLite tables, only when its first row reaches this shard. The reason is
that every connection parses the whole schema again after any change. (Measured with 5,000 tables: the first read after
each CREATE TABLE takes 1.2 s.) A definition alone is one row of `engine_tables`, so its cost does not depend on the
number of tables. Snapshots of a table that is not laid out read an empty one (empty.py).

Adding a column overwrites the table's definition, which SQLite documents as safe if the rows do not change. Older rows
are shorter, and SQLite supplies the column's default. So the cost does not depend on the table's size, whereas ALTER
TABLE would check every row on every replica's event loop. Existing columns keep their positions, so older plans and
snapshots still work. A dropped table keeps its rows and history until the horizon has passed the drop.

*Invariants*: the cache reflects the last commit or the current local transaction. Each DDL statement has a higher
version than the previous one. Only startup scans all tables.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import closing
from itertools import accumulate
from typing import NamedTuple

import msgspec

from nodes.sql.schema import (
    CATALOG_TABLE,
    TABLE,
    AddColumns,
    Change,
    CreateTable,
    Ddl,
    Fragment,
    Image,
    Lifetime,
    TableDef,
    as_change,
)
from nodes.storage.sqlite import catalog, empty
from nodes.storage.sqlite.connection import SqliteConnection
from nodes.storage.sqlite.layout import Layout, layout_of
from nodes.storage.sqlite.spills import seen_at
from txstore.errors import BadRequest, ConstraintViolation, ReplicaStopped, SnapshotTooOld

# `dropped` is 0 for a live table. A version is valid from `since` until the table's next version. The index lets
# helpers list the live tables without reading their definitions. Files of version 0.2.0 work without it.
DDL = """
CREATE TABLE engine_catalog (one INTEGER PRIMARY KEY CHECK (one = 1), version INTEGER NOT NULL) STRICT, WITHOUT ROWID;
INSERT INTO engine_catalog VALUES (1, 0);
CREATE TABLE engine_tables (id INTEGER PRIMARY KEY, definition BLOB NOT NULL, dropped INTEGER NOT NULL,
    laid_out INTEGER NOT NULL) STRICT, WITHOUT ROWID;
CREATE INDEX engine_dropped ON engine_tables (dropped);
CREATE TABLE engine_versions (table_id INTEGER NOT NULL, version INTEGER NOT NULL, since INTEGER NOT NULL,
    PRIMARY KEY (table_id, version)) STRICT, WITHOUT ROWID;
"""
PRUNED_BYTES, PAUSED_CALLS = 8 << 20, 10  # after deleting this much of one table, `forget` rests for some calls
PRUNED_AT_ONCE = 200  # limits the tables per call, because each needs its own statement on the event loop
REMOVED_AT_ONCE = 10  # the same for dropped tables, for each of which SQLite scans its whole schema


class _Table(NamedTuple):
    """`versions` holds (version, since) pairs, oldest first."""

    layout: Layout
    versions: tuple[tuple[int, int], ...]
    dropped: int = 0
    is_laid_out: bool = False

    @property
    def completed(self) -> int:
        """Returns the timestamp from which the table has all its rows."""
        return next(since for version, since in self.versions if version >= self.layout.table.complete_at)


class SqliteTables:
    """Works within the engine's local transactions. `layouts` holds the live tables by id, and `by_name` all tables by
    physical name. `named` holds the live definitions by the names that users know."""

    def __init__(self, connection: SqliteConnection) -> None:
        self._connection = connection
        self._paused_calls = 0
        self._tables: dict[int, _Table] = {}
        self.layouts: dict[int, Layout] = {}
        self.by_name: dict[str, Layout] = {}
        self.named: dict[str, TableDef] = {}
        self._dropped: dict[int, None] = {}
        self._aged: dict[int, int] = {}  # maps each table that may have history to the horizon of its last pruning
        self._before: dict[int, _Table | None] = {}  # the old state of the tables that this local transaction changed
        self._aged_before: dict[int, int | None] = {}  # the same for the entries of `_aged`
        self.version = 0
        self._load()

    def _load(self) -> None:
        execute = self._connection.execute
        versions: dict[int, list[tuple[int, int]]] = {}
        for id, version, since in execute("SELECT * FROM engine_versions ORDER BY table_id, version"):
            versions.setdefault(id, []).append((version, since))
        for table, definition, dropped, is_laid_out in execute("SELECT * FROM engine_tables ORDER BY id"):
            self._place(table, _Table(layout_of(definition), tuple(versions[table]), dropped, bool(is_laid_out)))
            if is_laid_out:
                self._aged[table] = -1
        ((self.version,),) = execute("SELECT version FROM engine_catalog")
        self._committed_version = self.version

    def _place(self, table: int, known: _Table | None) -> None:
        """Updates the cache. Entries that remain are overwritten in place, because other threads may be reading."""
        before, is_live = self._tables.get(table), known is not None and not known.dropped
        if known is not None:
            self._tables[table] = known
            self.by_name[known.layout.table.physical] = known.layout
        elif before is not None:
            del self._tables[table], self.by_name[before.layout.table.physical]
        old = None if before is None else before.layout.table
        is_gone = known is None or not is_live or (old is not None and old.name != known.layout.table.name)
        if old is not None and is_gone and old.name in self.named and self.named[old.name].id == table:
            del self.named[old.name]  # otherwise another table has taken the name
        if known is not None and is_live:
            self.layouts[table] = known.layout
            self.named[known.layout.table.name] = known.layout.table
        else:
            self.layouts.pop(table, None)
        if known is not None and known.dropped:
            self._dropped[table] = None
        else:
            self._dropped.pop(table, None)

    def _change(self, table: int, known: _Table | None) -> None:
        self._before.setdefault(table, self._tables.get(table))
        self._place(table, known)

    def _set_aged(self, table: int, pruned: int | None) -> None:
        """Changes an entry of `_aged` so that `restore` can undo it. None removes the entry."""
        self._aged_before.setdefault(table, self._aged.get(table))
        if pruned is None:
            self._aged.pop(table, None)
        else:
            self._aged[table] = pruned

    def keep(self) -> None:
        """Keeps the cached changes after a commit."""
        self._committed_version = self.version
        self._before.clear()
        self._aged_before.clear()

    def restore(self) -> None:
        """Resets the cache to the last commit."""
        for table in self._before:
            self._place(table, None)
        for table, known in self._before.items():
            self._place(table, known)
        for table, pruned in self._aged_before.items():
            self._set_aged(table, pruned)
        self.version = self._committed_version
        self._before.clear()
        self._aged_before.clear()

    # -- versions

    def check_version(self, table: int, version: int, ts: int) -> bool:
        """Returns whether a plan for this version may read at `ts`. It may if the version is that of `ts` or later,
        because columns are only added and old rows get their defaults. Raises SnapshotTooOld for a younger table."""
        known = self._tables.get(table)
        if known is None or version not in dict(known.versions):
            return False
        held = [held for held, begins in known.versions if begins <= ts]
        if not held or held[-1] < known.layout.table.complete_at:
            words = f"table {known.layout.table.name} was created at {known.completed}, after the snapshot's {ts}"
            raise SnapshotTooOld(words)
        return version >= held[-1] and not 0 < known.dropped <= ts

    def defined_at(self, table: int) -> int:
        known = self._tables.get(table)
        return 0 if known is None else known.versions[-1][1]

    def lifetimes(self) -> list[Lifetime]:
        return [Lifetime(each.layout.table, each.completed, each.dropped) for each in self._tables.values()]

    # -- tables in the file

    def is_laid_out(self, table: int) -> bool:
        """Returns whether the table's layout is committed, and so visible to every connection. This is thread-safe."""
        known = self._tables.get(table)
        return known is not None and known.is_laid_out and table not in self._before

    def not_laid_out(self, fragments: Sequence[Fragment], earlier: Sequence[Image]) -> dict[int, None]:
        """Returns the tables that are not laid out, although the fragments use them or a helper process has evaluated
        `earlier` images for them. DDL only uses the catalog table."""
        written = dict.fromkeys([image.table for image in earlier])
        found = {table: None for table in written if table in self._tables and not self._tables[table].is_laid_out}
        for fragment in fragments:
            for table, _ in fragment.tables:
                known = self._tables.get(table)
                if known is not None and not known.is_laid_out and (fragment.ddl is None or table == CATALOG_TABLE):
                    found[table] = None
        return found

    def lay_out(self, tables: Iterable[int]) -> None:
        """Creates the SQLite tables. Raises apsw.Error if SQLite refuses a definition."""
        for table in tables:
            known = self._tables[table]
            for sql in (known.layout.create, known.layout.create_history, known.layout.create_ends):
                self._connection.execute(sql)
            if known.layout.table.kind == TABLE:  # the others have no change feed
                self._connection.execute(known.layout.create_begins)
            self._connection.execute("UPDATE engine_tables SET laid_out = 1 WHERE id = ?", (table,))
            self._change(table, known._replace(is_laid_out=True))

    def expect(self, images: Sequence[Image]) -> None:
        """Prepares to install images: lays out their tables, and marks those that get history for pruning."""
        for image in images:
            if image.old_key is not None:
                if self._aged.get(image.table) != -1:
                    self._set_aged(image.table, -1)
            elif image.table in self._tables and not self._tables[image.table].is_laid_out:
                self.lay_out([image.table])

    # -- DDL

    def define(self, ddl: Ddl, at: int) -> None:
        """Applies DDL at the timestamp `at`. Raises apsw.Error or ReplicaStopped."""
        change, execute = as_change(ddl), self._connection.execute
        for table in change.dropped:
            execute("UPDATE engine_tables SET dropped = ? WHERE id = ?", (at, table))
            self._change(table, self._live(ddl, table)._replace(dropped=at))
        for entry in change.put:
            is_new = entry.id not in self._tables if isinstance(ddl, Change) else isinstance(ddl, CreateTable)
            if is_new and entry.id in self._tables:
                raise ReplicaStopped(f"{type(ddl).__name__}: table {entry.id} is there already")
            self._put(entry, None if is_new else self._live(ddl, entry.id), at)
        self.version = max(change.version, self.version)  # DDL on different tables may end in either order
        execute("UPDATE engine_catalog SET version = ?", (self.version,))

    def _live(self, ddl: Ddl, table: int) -> _Table:
        known = self._tables.get(table)
        if known is None or known.dropped:
            raise ReplicaStopped(
                f"{type(ddl).__name__}: table {table} is {'not there' if known is None else 'dropped'}"
            )
        return known

    def _put(self, table: TableDef, known: _Table | None, at: int) -> None:
        execute, definition = self._connection.execute, msgspec.msgpack.encode(table)
        layout, is_laid_out = layout_of(definition), known is not None and known.is_laid_out
        if known is not None and is_laid_out and known.layout.create != layout.create:
            self._rewrite(layout)
        if known is not None:
            catalog.keep(self._connection, known.layout.table, at)
        execute("INSERT OR REPLACE INTO engine_tables VALUES (?, ?, 0, ?)", (table.id, definition, int(is_laid_out)))
        execute("INSERT INTO engine_versions VALUES (?, ?, ?)", (table.id, table.version, at))
        versions = () if known is None else known.versions
        self._change(table.id, _Table(layout, (*versions, (table.version, at)), 0, is_laid_out))

    def attempt(self, ddl: Ddl) -> bool:
        """Tries out DDL, and raises ConstraintViolation if existing rows violate an AddColumns. Returns True if it
        changed the schema in the current local transaction, which the caller must then roll back."""
        if isinstance(ddl, AddColumns) and self._tables[ddl.table.id].is_laid_out:
            self._rewrite(Layout(ddl.table))
            refuse_misfits(self._connection, ddl, self.layouts[ddl.table.id].table, ddl.table.physical)
            return True
        if isinstance(ddl, CreateTable) and ddl.table.id in self._tables:
            raise BadRequest("relation already exists", sqlstate="42P07")
        for table in as_change(ddl).put:
            empty.connection_with(Layout(table))
        return False

    def _rewrite(self, layout: Layout) -> None:
        """Overwrites a table's definition, which must keep all existing columns (see the module docstring)."""
        execute, physical = self._connection.execute, layout.table.physical
        ((schema_version,),) = execute("PRAGMA schema_version")
        execute("PRAGMA writable_schema = ON")
        for name, sql in ((physical, layout.create), (f"{physical}__history", layout.create_history)):
            execute("UPDATE sqlite_schema SET sql = ? WHERE type = 'table' AND name = ?", (sql, name))
        execute(f"PRAGMA schema_version = {schema_version + 1}")
        execute("PRAGMA writable_schema = RESET")

    # -- pruning

    def forget(self, horizon: int, most: int) -> bool:
        """Deletes up to `most` rows that no snapshot at or above `horizon` can see, and the tables that were dropped
        before it. Returns True if more may remain."""
        if self._paused_calls:
            self._paused_calls -= 1
            return True
        due = [table for table, pruned in self._aged.items() if pruned < horizon]
        left = most
        for table in due[:PRUNED_AT_ONCE]:
            left -= self._prune(table, horizon, left)
            if left <= 0:
                return True
        if len(due) > PRUNED_AT_ONCE:
            return True
        expired = [table for table in self._dropped if self._tables[table].dropped <= horizon]
        for table in expired[:REMOVED_AT_ONCE]:
            left -= self._remove(table, horizon, left)
            if left <= 0:
                return True
        return len(expired) > REMOVED_AT_ONCE or catalog.forget(self._connection, horizon)

    def _prune(self, table: int, horizon: int, most: int) -> int:
        """Deletes expired history, and returns the number of deleted rows."""
        if table not in self._tables:
            self._set_aged(table, None)
            return 0
        layout = self._tables[table].layout
        removed = self._delete(layout.prune, layout.pruned_sizes, seen_at(self._connection, table, horizon), most)
        if removed < most:
            self._set_aged(table, horizon)
            if not list(self._connection.execute(f"SELECT 1 FROM {layout.table.physical}__history LIMIT 1")):
                self._set_aged(table, None)
        return removed

    def _delete(self, sql: str, sizes_sql: str, horizon: int, most: int) -> int:
        """Deletes up to `most` rows and returns their number, or returns `most` if it has stopped at PRUNED_BYTES."""
        with closing(self._connection.db.execute(sizes_sql, (horizon, most))) as sizes:
            totals = enumerate(accumulate(size for (size,) in sizes), 1)
            cut = next((count for count, total in totals if total >= PRUNED_BYTES), 0)
        removed = self._run(sql, (horizon, cut or most))
        self._paused_calls = PAUSED_CALLS if cut else 0
        return most if cut else removed

    def _remove(self, table: int, horizon: int, most: int) -> int:
        """Deletes rows of a dropped table and returns their number. Removes the table once it is empty."""
        known, removed = self._tables[table], 0
        if known.is_laid_out:
            removed = self._delete(known.layout.clear, known.layout.cleared_sizes, horizon, most)
            if removed >= most:
                return removed
            self._run(f"DROP TABLE {known.layout.table.physical}")
            self._run(f"DROP TABLE {known.layout.table.physical}__history")
        self._run("DELETE FROM engine_versions WHERE table_id = ?", (table,))
        self._run("DELETE FROM engine_tables WHERE id = ?", (table,))
        self._change(table, None)
        return removed

    def _run(self, sql: str, params: tuple[int, ...] = ()) -> int:
        self._connection.execute(sql, params)
        return self._connection.db.changes()


def refuse_misfits(connection: SqliteConnection, ddl: AddColumns, before: TableDef, rows: str) -> None:
    """Raises ConstraintViolation if any of `rows`, which already have the new columns, violates the definition."""

    def finds(condition: str) -> bool:
        return bool(list(connection.execute(f"SELECT 1 FROM {rows}{condition} LIMIT 1")))

    table = ddl.table
    for column in table.columns[-ddl.added :]:
        if column.not_null and column.default is None and finds(""):
            words = f'column "{column.name}" of relation "{table.name}" contains null values'
            raise ConstraintViolation(words, sqlstate="23502", detail={"table": table.name, "column": column.name})
    for check in table.checks:
        if check not in before.checks and finds(f" WHERE NOT ({check.expression})"):
            words = f'check constraint "{check.name}" of relation "{table.name}" is violated by some row'
            detail = {"table": table.name, "constraint": check.name}
            raise ConstraintViolation(words, sqlstate="23514", detail=detail)
