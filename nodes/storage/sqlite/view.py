"""Lets a worker process read a replica's file and evaluate writes in memory (docs/architecture/storage.md#row-images).

The main database is in memory, and the store is attached read-only. Before a statement writes to a table, the rows that
it can find are copied to an in-memory table of the same name, which hides the store's. So the same SQL runs here and on
the replica, and produces the same images. Copying a row is called *fetching*, and the in-memory table is the *overlay*.
A second in-memory table lists the keys that were fetched, which are called *seen*.

    UPDATE t2_1 SET … WHERE c   1. The rows of store.t2_1 for which c holds are copied into main.t2_1.
                                2. The UPDATE runs there; the pre-update hook reports what it changed.
                                3. Rows of store.t2_1 that have one of its new keys are copied, too, and it runs again.

A SELECT that searches such a table copies nothing. It reads a view of the rows in memory and the store's other rows.

*Invariants*: the store is never written. All reads of one evaluation see the state that was committed when it began.
The caller holds locks on everything that the statements read, so that state is still current when the answer arrives.
Each row is fetched only once, so later statements see the changes of earlier ones.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

import apsw
import msgspec

from nodes.core.engine import Digest, Evaluation, TableRange
from nodes.sql import sizes
from nodes.sql.binding import snapshot_of
from nodes.sql.fragments import Fragment, ShardRows
from nodes.sql.images import Image
from nodes.sql.pushdown.expressions import last_parameter
from nodes.sql.schema import UNCOMMITTED, Change, TableDef
from nodes.sql.time_budget import length_of
from nodes.sql.values import functions
from nodes.storage.sqlite.connection import NO_TABLES, open_attached, too_many_bytes
from nodes.storage.sqlite.digest import digest_at
from nodes.storage.sqlite.engine import READS_SCHEMA, check_counts, read_at
from nodes.storage.sqlite.errors import (
    STATEMENT_ERRORS,
    STORAGE_ERRORS,
    describe,
    insertion_error,
    may_name_duplicate,
    storage_error,
)
from nodes.storage.sqlite.images import PreUpdate, net_images, stage
from nodes.storage.sqlite.layout import Layout, layout_of
from nodes.storage.sqlite.tables import catalog_at, try_definition
from nodes.storage.sqlite.visibility import Snapshot, discarded_in, spills_after, with_floor
from txstore.errors import ErrorInfo, StoreError
from txstore.protocol.limits import MAX_MESSAGE_BYTES

# A write that searches for its rows may find this many bytes of them, counting only those from `sizes.NARROW_BYTES` on.
# Beyond that the gateway runs it page by page, or else all shards of a node would install that much at once.
MAX_SEARCHED_BYTES = 4 << 20
MAX_KEPT_PAGES = 64  # the in-memory database may keep this many pages between evaluations


class StoreView:
    """Runs users' statements on a replica's file from a worker process, as an `Evaluator` (nodes/core/engine.py).

    It ignores budgets, because the node kills this process when its time is up. Its methods raise ReplicaStopped if the
    file cannot be read.
    """

    def __init__(self, path: Path) -> None:
        self.path: Path | None = path
        self._connection = open_attached(path)
        self._fetched: dict[int, Layout] = {}  # the tables that this evaluation has in memory
        self._changes: list[PreUpdate] = []
        self._entries: dict[tuple[int, int], TableDef] = {}  # caches the live definitions by id and version

    def close(self) -> None:
        self._connection.close()

    # -- the catalog

    @property
    def catalog_version(self) -> int:
        ((version,),) = self._connection.execute("SELECT version FROM engine_catalog")
        return int(version)

    def tables(self) -> list[TableDef]:
        """Returns the live entries. It decodes only the definitions that are new since the last call."""
        execute = self._connection.execute
        cached = self._entries
        newest = "SELECT id, (SELECT max(version) FROM engine_versions WHERE table_id = id) FROM engine_tables"
        keys = list(execute(f"{newest} WHERE dropped = 0"))
        self._entries = {key: cached.get(key) or self._definition(key[0]) for key in keys}
        return list(self._entries.values())

    def _definition(self, table: int) -> TableDef:
        ((definition,),) = self._connection.execute("SELECT definition FROM engine_tables WHERE id = ?", (table,))
        return msgspec.msgpack.decode(definition, type=TableDef)

    def tables_at(self, ts: int) -> list[TableDef]:
        return catalog_at(self._connection, ts, self._entries)

    # -- read

    def read(self, fragment: Fragment, ts: int, budget_ms: float = 0) -> ShardRows:
        try:
            return read_at(self._connection, fragment, ts)
        except apsw.NoMemError as error:
            raise too_many_bytes() from error
        except STORAGE_ERRORS as error:
            raise storage_error(error) from error
        except STATEMENT_ERRORS as error:
            raise StoreError.of(self._describe(error, fragment)) from error

    def digest(self, tables: Sequence[TableRange], ts: int) -> Digest:
        try:
            return digest_at(self._connection, tables, ts)
        except STORAGE_ERRORS as error:
            raise storage_error(error) from error

    def size_of(self, table: TableDef) -> tuple[int, int, int]:
        """Returns the table's number of rows, their bytes, and the bytes of its old versions."""
        # A table without row ids has one B-tree cell for each row.
        # In the totals, `pageno` counts the pages. `pgsize` would take their size from `main`, and not from the store.
        sql = "SELECT total(ncell), total(pageno) FROM dbstat('store', 1) WHERE name = ?"
        try:
            ((page_bytes,),) = self._connection.execute("PRAGMA store.page_size")
            ((rows, pages),) = self._connection.execute(sql, (table.physical,))
            ((_, history_pages),) = self._connection.execute(sql, (f"{table.physical}__history",))
        except STORAGE_ERRORS as error:
            raise storage_error(error) from error
        return int(rows), int(pages) * page_bytes, int(history_pages) * page_bytes

    # -- evaluate

    def evaluate(self, fragments: Sequence[Fragment], staged: Sequence[Image] = (), budget_ms: float = 0) -> Evaluation:
        rows: list[ShardRows] = []
        fragment = fragments[0]  # an error names the running fragment, or this one if staging fails
        self._connection.execute("BEGIN")
        try:
            self._stage(staged)
            for fragment in fragments:
                rows.append(self._run(fragment))
            by_name = {layout.table.physical: layout for layout in self._fetched.values()}
            images = net_images(self._changes, by_name, self._fetched, staged)
            self._drop_overlays()
            return Evaluation(rows, images)
        except apsw.NoMemError:
            return Evaluation([], [], self._describe(too_many_bytes(), fragment))
        except STORAGE_ERRORS as error:
            raise storage_error(error) from error
        except STATEMENT_ERRORS as error:
            return Evaluation([], [], self._describe(error, fragment))
        finally:
            self._connection.db.preupdate_hook(None)
            self._changes.clear()
            self._fetched.clear()
            self._roll_back()  # after a large or failed evaluation, this also drops the in-memory tables

    def _run(self, fragment: Fragment) -> ShardRows:
        """Runs one fragment of an evaluation. Raises STATEMENT_ERRORS if the statement fails."""
        if fragment.ddl is not None:
            self._validate_ddl(fragment.ddl)
        if fragment.reader:
            list(self._connection.execute(READS_SCHEMA))
            spills = spills_after(self._connection, fragment.tables[0][0], fragment.read_ts)
            with Snapshot(self._connection, [spills], fragment.read_ts, fragment.reader) as floor:
                return self._run(with_floor(fragment, floor))
        if not fragment.sql or (fragment.needs_rows and self._is_empty(fragment.tables[0][0])):
            return ShardRows([], 0)
        if fragment.batch:  # rare here: only large rows or slow checks make a batch exceed the event loop's budget
            singles = [msgspec.structs.replace(fragment, params=params, batch=[]) for params in fragment.batch]
            return ShardRows([], sum([self._run(single).row_count for single in singles]))
        if not fragment.point:
            self._connection.count_scans()
        try:
            rows = self._search(fragment)
            if rows is None:
                self._fetch_for(fragment)
            if rows is None and not fragment.writes:
                rows = self._select(fragment)
        finally:
            scanned = 0 if fragment.point else self._connection.scanned_rows(is_counted=True)
        # A write has searched the store when it fetched, and now runs only on the rows that it has fetched.
        if rows is None:
            rows = self._change(fragment)
        count = self._connection.db.changes() if fragment.writes else len(rows)
        check_counts(fragment, count, self._changes)
        return ShardRows(rows, count, scanned)

    def _is_empty(self, table: int) -> bool:
        """Returns whether the table certainly has no rows. One with an overlay counts as not empty."""
        if table in self._fetched or not self._is_materialized(table):
            return table not in self._fetched
        return not list(self._connection.execute(f"SELECT 1 FROM store.{self._layout(table).table.physical} LIMIT 1"))

    def _fetch_for(self, fragment: Fragment) -> None:
        """Prepares the overlays that a fragment needs. A SELECT of an unchanged table reads the store itself."""
        for table, _ in fragment.tables:
            if not self._is_materialized(table):
                self._create_overlay(self._layout(table))  # the table has no rows yet
            elif fragment.writes or table in self._fetched:
                self._fetch(self._layout(table), fragment)

    def _search(self, fragment: Fragment) -> list[list[Any]] | None:
        """Runs a SELECT on a table that this evaluation has changed, without fetching rows, so that a LIMIT ends it
        early. A temporary view of the table's name joins the overlay and the store's unseen rows.

        Returns None for any other fragment, and the caller then fetches. It also does so after an error, because SQLite
        may have applied the condition to a row that the statement would not reach (see `_fetch`).
        """
        if fragment.writes or fragment.point or len(fragment.tables) != 1:
            return None
        layout = self._fetched.get(fragment.tables[0][0])
        if layout is None or not self._is_materialized(layout.table.id):
            return None
        name = layout.table.physical
        keys = ", ".join(_keys(layout.table))
        merged = f"SELECT * FROM main.{name} UNION ALL SELECT * FROM store.{name} WHERE {_is_unseen(layout.table)}"
        self._connection.execute(f"CREATE TEMP VIEW {name} AS {merged} ORDER BY {keys}")
        rows = None
        with suppress(StoreError):
            rows = self._select(fragment)
        self._connection.execute(f"DROP VIEW temp.{name}")
        return rows

    def _select(self, fragment: Fragment) -> list[list[Any]]:
        """Runs a SELECT. If there are in-memory tables, it is prepared again, or it would still read the store's."""
        return self._connection.run(fragment.sql, fragment.params, NO_TABLES, reprepare=bool(self._fetched))

    def _change(self, fragment: Fragment) -> list[list[Any]]:
        """Runs a write, and repeats it until no new key collides with an unfetched row. SQLite works row by row, so the
        first error is the same as in the replica's engine."""
        connection = self._connection
        first_change = len(self._changes)
        while True:
            connection.execute("SAVEPOINT change")
            connection.db.preupdate_hook(self._on_change)
            error: Exception | None = None
            rows: list[list[Any]] = []
            try:
                rows = connection.run(fragment.sql, fragment.params, fragment.tables)
            except STATEMENT_ERRORS as raised:
                error = raised
            connection.db.preupdate_hook(None)
            collisions = self._colliding_keys(self._changes[first_change:])
            if not collisions and isinstance(error, apsw.ConstraintError) and may_name_duplicate(fragment):
                query = partial(connection.run, writable=())
                layout = self._fetched[fragment.tables[0][0]]
                raise insertion_error(error, layout, fragment, fragment.params, query, self.tables) from error
            if not collisions and error is not None:
                raise error
            if not collisions:
                connection.execute("RELEASE change")
                return rows
            # With the colliding rows in the overlay, the next run meets the same duplicates as it would on the replica.
            connection.execute("ROLLBACK TO change")
            del self._changes[first_change:]
            for layout, key in collisions:
                has_key = " AND ".join(
                    f"{column} = ?{position + 1}" for position, column in enumerate(_keys(layout.table))
                )
                self._fetch_where(layout.table, f" WHERE {has_key}", key, MAX_MESSAGE_BYTES)

    def _on_change(self, change: apsw.PreUpdate) -> None:
        self._changes.append((change.table_name, change.old, change.new))

    # -- tables in memory

    def _create_overlay(self, layout: Layout) -> None:
        """Creates the empty in-memory table, and a second one that lists the fetched keys."""
        table = layout.table
        if table.id not in self._fetched:
            # READ COMMITTED also searches the history, which the store has only for a materialized table.
            for sql in [layout.create] if self._is_materialized(table.id) else layout.create_readable:
                self._connection.execute(sql)
            keys = ", ".join(_keys(table))
            self._connection.execute(f"CREATE TABLE {_seen(table)} ({keys}, PRIMARY KEY ({keys})) WITHOUT ROWID")
            self._fetched[table.id] = layout

    def _drop_overlays(self) -> None:
        """Drops the overlays of a small evaluation and commits, which is cheaper than a rollback.

        After a rollback of CREATE TABLE, SQLite parses the store's whole schema again. But only a rollback frees the
        memory, so a large evaluation is left to the caller's rollback.
        """
        execute = self._connection.execute
        ((pages,),) = execute("PRAGMA main.page_count")
        if pages <= MAX_KEPT_PAGES:
            for layout in self._fetched.values():
                table = layout.table
                for name in f"main.{table.physical}", f"main.{table.physical}__history", _seen(table):
                    execute(f"DROP TABLE IF EXISTS {name}")
                if layout.postings is not None:
                    layout.postings.drop(self._connection.db)
            execute("COMMIT")

    def _is_materialized(self, table: int) -> bool:
        """Returns whether the store has SQLite tables for this table (tables.py)."""
        return bool(list(self._connection.execute("SELECT 1 FROM engine_tables WHERE id = ? AND laid_out", (table,))))

    def _stage(self, staged: Sequence[Image]) -> None:
        """Restores the rows that an earlier evaluation of the same transaction wrote."""
        for table in dict.fromkeys(image.table for image in staged):
            self._create_overlay(self._layout(table))
        for image in staged:
            if image.old_key is not None:
                self._mark_fetched(self._fetched[image.table].table, image.old_key)
        stage(self._connection, self._fetched, staged)

    def _mark_fetched(self, table: TableDef, key: Sequence[Any]) -> None:
        placeholders = ", ".join("?" * len(key))
        self._connection.execute(f"INSERT OR IGNORE INTO {_seen(table)} VALUES ({placeholders})", tuple(key))

    def _fetch(self, layout: Layout, fragment: Fragment) -> None:
        """Copies the rows that match the fragment's condition from the store, unless they were fetched before."""
        self._create_overlay(layout)
        # These offsets enclose the statement's WHERE clause.
        begin, end = fragment.condition
        condition = fragment.sql[begin:end]
        if not condition and fragment.writes and fragment.point:
            return  # an INSERT finds no rows
        max_bytes = MAX_SEARCHED_BYTES if fragment.writes and not fragment.point else MAX_MESSAGE_BYTES
        try:
            self._fetch_where(layout.table, condition, fragment.params, max_bytes)
        except StoreError:
            # The condition may have failed on a row that the statement never reaches: the stored version of one that
            # the transaction has changed, or one beyond a LIMIT. So such rows are fetched, and the statement decides.
            if not condition or (fragment.writes and not self._has_seen(layout.table)):
                raise
            with self._matching_failures(condition) as lenient_condition:
                self._fetch_where(layout.table, lenient_condition, fragment.params, max_bytes)

    @contextmanager
    def _matching_failures(self, condition: str) -> Iterator[str]:
        """Yields a WHERE clause that holds wherever `condition` holds or fails. It is valid only within the block."""
        has_failed = False

        def on_error() -> None:
            nonlocal has_failed
            has_failed = True

        def holds_or_fails(*holds: Any) -> bool:
            nonlocal has_failed
            matches = has_failed or bool(holds[0])
            has_failed = False
            return matches

        connection = self._connection
        connection.db.create_scalar_function("holds_or_fails", holds_or_fails, 1)
        functions.register_scalars(connection.db, connection.budget, on_error)
        try:
            yield f" WHERE holds_or_fails({condition.removeprefix(' WHERE ')})"
        finally:
            functions.register_scalars(connection.db, connection.budget)

    def _fetch_where(self, table: TableDef, condition: str, params: Sequence[Any], max_bytes: int) -> None:
        """Copies the store's unseen rows that match `condition` into the overlay, and marks them as seen. `condition`
        is a whole WHERE clause, or "". Raises TooLarge if they exceed `max_bytes`, not counting rows below
        `sizes.NARROW_BYTES`.
        """
        keys = ", ".join(_keys(table))
        seen = _seen(table)
        matching = f"(SELECT * FROM store.{table.physical}{condition}) AS {table.physical}"
        # The LIMIT keeps SQLite from merging the queries, so only the bytes of these rows are counted.
        unseen = f"SELECT * FROM {matching} WHERE {_is_unseen(table)} LIMIT -1"
        within_limit = f"SELECT * FROM ({unseen}) WHERE {sizes.byte_limit_sql(table.columns, max_bytes)}"
        self._connection.counted_bytes = 0
        values = tuple(params[: last_parameter(condition)])
        self._connection.skips_checks = True  # these rows were checked when they were written
        try:
            insert = f"INSERT INTO main.{table.physical} {within_limit} RETURNING {keys}"
            fetched = list(self._connection.execute(insert, values))
        finally:
            self._connection.skips_checks = False
        placeholders = ", ".join("?" * len(table.primary_key))
        self._connection.cursor.executemany(f"INSERT INTO {seen} VALUES ({placeholders})", fetched)

    def _has_seen(self, table: TableDef) -> bool:
        """Returns whether this evaluation has fetched any row of the table."""
        return bool(list(self._connection.execute(f"SELECT 1 FROM {_seen(table)} LIMIT 1")))

    def _colliding_keys(self, changes: Sequence[PreUpdate]) -> list[tuple[Layout, tuple[Any, ...]]]:
        """Returns the new keys that collide with unfetched rows of the store."""
        collisions = []
        for layout in self._fetched.values():
            table = layout.table
            name = layout.table.physical
            key_of = layout.stored_key_of
            written = [(old, key_of(new)) for changed, old, new in changes if changed == name and new is not None]
            new_keys = [key for old, key in written if old is None or key_of(old) != key]
            if new_keys and self._is_materialized(table.id):
                has_key = " AND ".join(f"{column} = ?{position + 1}" for position, column in enumerate(_keys(table)))
                unseen = f"NOT EXISTS (SELECT 1 FROM {_seen(table)} WHERE {has_key})"
                find_unseen = f"SELECT {', '.join(_keys(table))} FROM store.{name} WHERE {has_key} AND {unseen}"
                collisions += [(layout, key) for key in self._connection.cursor.executemany(find_unseen, new_keys)]
        return collisions

    # -- definitions

    def _validate_ddl(self, ddl: Change) -> None:
        """Checks that SQLite accepts each new definition, and that added columns make no existing row too big."""
        for table in ddl.put:
            old = self._layout(table.id).table if self._is_materialized(table.id) else None
            try_definition(old, table)
            if old is not None:
                self._check_grown_rows(old, table)

    def _check_grown_rows(self, old: TableDef, table: TableDef) -> None:
        """Raises TooLarge if the defaults of new columns make a stored row too big.

        The change has locked the table, so its open spills are the transaction's own. The discarded ones do not count,
        but the rows that their purge will restore do.
        """
        added = [
            column.missing_value for column in table.columns[len(old.columns) :] if column.missing_value is not None
        ]
        if added:
            wide = f"SELECT * FROM {snapshot_of(old, 1)} WHERE {sizes.bytes_sql(old.columns)} > ?2"
            with (
                Snapshot(self._connection, [discarded_in(self._connection, old.id)], UNCOMMITTED - 1) as floor,
                closing(self._connection.db.execute(wide, (floor, sizes.SAFE_BYTES - length_of(added)))) as rows,
            ):
                for row in rows:
                    sizes.check_row([*row, *added])

    def _layout(self, table: int) -> Layout:
        ((definition,),) = self._connection.execute("SELECT definition FROM engine_tables WHERE id = ?", (table,))
        return layout_of(definition)

    def _describe(self, error: Exception, fragment: Fragment) -> ErrorInfo:
        """Returns the client's view of an error that the fragment has caused."""
        layouts = [self._layout(table) for table, _ in fragment.tables]
        return describe(error, {layout.table.physical: layout for layout in layouts}, fragment.statement)

    def _roll_back(self) -> None:
        if self._connection.db.in_transaction:
            self._connection.execute("ROLLBACK")


def _keys(table: TableDef) -> list[str]:
    """Returns the quoted names of the primary key's columns."""
    return [table.columns[position].sql for position in table.primary_key]


def _seen(table: TableDef) -> str:
    """Returns the name of the in-memory table that lists the fetched keys."""
    return f"main.{table.physical}__seen"


def _is_unseen(table: TableDef) -> str:
    """Returns the condition that a row of the store has not been fetched.

    With composite keys, NOT IN would scan all fetched keys for each row. So would this form without the `+`, because
    the fetched keys have no affinity.
    """
    same = " AND ".join(f"seen.{key} = +{table.physical}.{key}" for key in _keys(table))
    return f"NOT EXISTS (SELECT 1 FROM {_seen(table)} AS seen WHERE {same})"
