"""Implements `Engine` with one SQLite database per shard replica, through apsw (docs/architecture/storage.md).

nodes/core/engine.py documents the methods. The engine *applies* log entries, which changes the file. It *evaluates* a
user's statement by running it, noting the changed rows as *images* (images.py), and rolling back. And it *reads*
snapshots. A *local transaction* is one of SQLite, as opposed to one of a user. A *fragment* is this shard's part of a
statement, and a table is *materialized* once it exists in SQLite (tables.py).

One connection applies, evaluates and reads, because SQLite empties the page cache of all others at each commit.
The engine runs on the node's event loop, so a statement has a *budget* of time. One that exceeds it runs again in a
worker process, on a view of the same file (view.py).

All evaluations between two applies share one local transaction that never commits, which keeps their pages cached.
(Measured: an UPDATE by key takes 3 us this way, and 9 us in its own transaction.) That transaction also ends after DDL,
which makes SQLite prepare every statement again, and after MAX_DIRTY_ROWS rows: rolled-back pages count as dirty, and
once they fill the cache SQLite writes and syncs at every step. Each evaluation releases its own savepoint, because
rolling back to a lasting savepoint rewrites every page changed since its creation (20 us).

*Invariants*: every evaluation is rolled back. See also nodes/core/engine.py and store.py.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import apsw
import msgspec

from nodes.core.engine import Digest, Evaluation, LockFile, SpillInfo, TableRange, Watermarks
from nodes.sql.fragments import FeedPart, FeedScan, Fragment, ShardRows, has_only_ready_rows
from nodes.sql.images import Image
from nodes.sql.schema import UNCOMMITTED, Change, EntryKind, TableDef, TableLifetime
from nodes.sql.time_budget import BudgetExceeded
from nodes.storage.sqlite import reinserts, spills, visibility
from nodes.storage.sqlite.connection import NO_TABLES, SqliteConnection
from nodes.storage.sqlite.digest import digest_at
from nodes.storage.sqlite.errors import (
    STATEMENT_ERRORS,
    STORAGE_ERRORS,
    describe,
    insertion_error,
    may_name_duplicate,
    storage_error,
)
from nodes.storage.sqlite.feed import ChangeScanner
from nodes.storage.sqlite.images import PreUpdate, install, net_images, stage
from nodes.storage.sqlite.layout import COMMITTED
from nodes.storage.sqlite.lock_file import SqliteLockFile
from nodes.storage.sqlite.store import SqliteStore
from nodes.storage.sqlite.tables import (
    CATALOG_DDL,
    SqliteTables,
    catalog_at,
    connection_for,
    try_definition,
)
from nodes.storage.sqlite.versions import read_versions
from txstore.errors import ExpectationFailed, ReplicaStopped, SnapshotTooOld, StoreError, TooLarge

MAX_IMAGES = 10_000  # the row changes of one evaluation
SMALL_TABLE_ROWS = 200  # scanning this many rows costs less than asking a worker
MAX_DIRTY_ROWS = 128  # rows; each may touch a few of the 600 pages that the cache holds

# `engine_home_outcome` has the outcomes of the transactions whose commit group this shard is, and `engine_outcome` all
# others. In `engine_marks`, `late` is the `txn_horizon` of the `Watermarks`, and `home` is their `outcome_horizon`.
_ENGINE_TABLES = """
CREATE TABLE engine_prepared (txn BLOB PRIMARY KEY, record BLOB NOT NULL) STRICT, WITHOUT ROWID;
CREATE TABLE engine_outcome (txn BLOB PRIMARY KEY, record BLOB NOT NULL) STRICT, WITHOUT ROWID;
CREATE TABLE engine_home_outcome (txn BLOB PRIMARY KEY, record BLOB NOT NULL) STRICT, WITHOUT ROWID;
CREATE TABLE engine_marks (one INTEGER PRIMARY KEY CHECK (one = 1), late INTEGER NOT NULL, home INTEGER NOT NULL,
    horizon INTEGER NOT NULL) STRICT, WITHOUT ROWID;
INSERT INTO engine_marks VALUES (1, 0, 0, 0);
"""
# These three are keyed by whether this shard is the transaction's commit group.
_OUTCOMES = {False: "engine_outcome", True: "engine_home_outcome"}
_PUT_OUTCOME = {kind: f"INSERT OR REPLACE INTO {table} VALUES (?, ?)" for kind, table in _OUTCOMES.items()}
_OUTCOME = {kind: f"SELECT record FROM {table} WHERE txn = ?" for kind, table in _OUTCOMES.items()}


READS_SCHEMA = "SELECT horizon FROM engine_marks"
"""After a schema change, a connection's next statement parses the whole schema, which is slow with wide tables. This
statement runs before a time budget starts, because an interrupted parse would have to start over."""


class SqliteEngine(SqliteStore):
    """Keeps a shard in one SQLite file, or in memory if `path` is None. Raises Corrupt for a file of another format.

    `clock` measures evaluation budgets in seconds. It uses CPU time, so a busy machine does not count against them.
    """

    def __init__(self, path: Path | None, clock: Callable[[], float] = time.thread_time) -> None:
        self._hidden: dict[int, visibility.TableSpills] = {}  # caches the spills of each table
        self._changes: list[PreUpdate] = []  # the row changes of the running evaluation
        self._dirty_rows = 0  # rows changed in the evaluations' current local transaction
        super().__init__(path, CATALOG_DDL + _ENGINE_TABLES, clock)

    def _load(self) -> None:
        super()._load()
        self._tables = SqliteTables(self._main)
        ((txn_horizon, outcome_horizon, horizon),) = self._main.read("SELECT late, home, horizon FROM engine_marks")
        self._watermarks = Watermarks(txn_horizon, outcome_horizon, horizon, self._largest_ts)
        self._committed = self._watermarks  # a rollback returns to these

    # -- catalog
    @property
    def catalog_version(self) -> int:
        return self._tables.version

    def table(self, table: int) -> TableDef | None:
        layout = self._tables.layouts.get(table)
        return layout.table if layout else None

    def tables(self) -> list[TableDef]:
        return [self._tables.layouts[table].table for table in sorted(self._tables.layouts)]

    def is_small(self, table: int) -> bool:
        if not self._tables.is_materialized(table):
            return True
        live = self.table(table)
        if live is None:  # it was dropped, but a stale plan or a read of the past may name it
            return False
        return not self._main.read(f"SELECT 1 FROM {live.physical} LIMIT 1 OFFSET {SMALL_TABLE_ROWS}")

    def table_named(self, name: str) -> TableDef | None:
        return self._tables.named.get(name)

    def tables_at(self, ts: int) -> list[TableDef]:
        return catalog_at(self._main, ts, {(table.id, table.version): table for table in self.tables()})

    def lifetimes(self) -> list[TableLifetime]:
        return self._tables.lifetimes()

    def ids_named(self, name: str) -> list[int]:
        return sorted(self._tables.ids_by_name.get(name, ()))

    def definitions_since(self, table: int, ts: int) -> list[TableLifetime]:
        return self._tables.definitions_since(table, ts)

    def knows_name(self, name: str) -> bool:
        return name in self._tables.ids_by_name

    def had_name(self, name: str, ts: int) -> bool:
        return self._tables.had_name(name, ts)

    def defined_at(self, table: int) -> int:
        return self._tables.defined_at(table)

    def check_version(self, table: int, version: int, ts: int) -> bool:
        if ts < self._watermarks.horizon and not self._tables.defined_at(table):
            raise SnapshotTooOld(f"the snapshot at {ts} is too old: its table is no longer kept; read at a later time")
        return self._tables.check_version(table, version, ts)

    # -- changes since a snapshot
    def read_timestamp(self, table: int, ts: int) -> int:
        return self._spills_in(table).floor(ts)

    def _spills_in(self, table: int) -> visibility.TableSpills:
        if table not in self._hidden:
            try:
                list(self._main.execute(READS_SCHEMA))
                self._hidden[table] = visibility.spills_after(self._main, table, 0)
            except STORAGE_ERRORS as error:
                raise storage_error(error, self.path) from error
        return self._hidden[table]

    def last_change(self, table: int) -> int:
        definition = self.table(table)
        if definition is None or not self._tables.is_materialized(table):
            return 0
        maxima = self._main.read(f"SELECT max(_end) FROM {definition.physical}__history")
        if definition.kind == EntryKind.TABLE or definition.is_inverted:  # the others have no SQLite index on `_ts`
            maxima += self._main.read(f"SELECT max(_ts) FROM {definition.physical} WHERE {COMMITTED}")
        return max([int(ts or 0) for (ts,) in maxima])

    def may_have_changed(self, table: int, prefixes: Sequence[Sequence[Any]], ts: int) -> bool:
        if not self._tables.is_materialized(table):
            return False
        try:
            return visibility.may_differ(
                self._main, self._tables.layouts[table].table, self._spills_in(table), prefixes, ts
            )
        except STORAGE_ERRORS as error:
            raise storage_error(error, self.path) from error

    # -- apply
    def begin(self) -> None:
        super().begin()
        try:
            reinserts.create_table(self._main, self._largest_ts)
        except apsw.Error as error:
            raise self._fail(error) from error

    def commit(self) -> None:
        super().commit()
        self._committed = self._watermarks
        self._tables.commit()

    def rollback(self) -> None:
        super().rollback()
        self._hidden.clear()  # so the next read loads the schema before its budget starts; see READS_SCHEMA
        self._watermarks = self._committed
        self._tables.restore()

    def install(self, images: Sequence[Image], commit_ts: int) -> None:
        assert self._applying, "images are installed between begin and commit"
        try:
            self._tables.before_install(images)
            install(self._main, self._tables.layouts, images, commit_ts)
        except ReplicaStopped as refused:
            self._failed = str(refused)
            raise
        except apsw.Error as error:
            raise self._fail(error) from error

    def define(self, ddl: Change, commit_ts: int) -> None:
        """Applies a schema change. Raises ReplicaStopped if it does not match the tables or SQLite refuses it."""
        assert self._applying, "tables are defined between begin and commit"
        self._hidden.clear()  # forgets dropped tables
        try:
            self._tables.define(ddl, commit_ts)
        except (apsw.Error, ReplicaStopped) as error:
            raise self._fail(error) from error

    def put_prepared(self, records: Iterable[tuple[bytes, bytes]]) -> None:
        self._apply_many("INSERT OR REPLACE INTO engine_prepared VALUES (?, ?)", records)

    def drop_prepared(self, txns: Iterable[bytes]) -> None:
        self._apply_many("DELETE FROM engine_prepared WHERE txn = ?", ((txn,) for txn in txns))

    def prepared(self) -> Iterator[tuple[bytes, bytes]]:
        """Yields the id and record of each prepared transaction, ordered by id."""
        return iter(self._main.read("SELECT txn, record FROM engine_prepared ORDER BY txn"))

    def put_outcomes(self, records: Iterable[tuple[bytes, bytes]], is_commit_group: bool) -> None:
        """Stores (id, outcome) records, and replaces existing ones. The state machine ensures that only the first
        outcome counts.
        """
        self._apply_many(_PUT_OUTCOME[is_commit_group], records)

    def outcome(self, txn: bytes, is_commit_group: bool) -> bytes | None:
        for (record,) in self._main.read(_OUTCOME[is_commit_group], (txn,)):
            return bytes(record)
        return None

    def own_outcomes_before(self, txn: bytes) -> list[tuple[bytes, bytes]]:
        return self._records_before(_OUTCOMES[True], txn)

    def newest_outcome(self) -> bytes:
        union = " UNION ALL ".join(f"SELECT max(txn) AS txn FROM {table}" for table in _OUTCOMES.values())
        ((newest,),) = self._main.read(f"SELECT max(txn) FROM ({union})")
        return bytes(newest or b"")

    @property
    def watermarks(self) -> Watermarks:
        return self._watermarks

    def set_watermarks(self, watermarks: Watermarks) -> None:
        assert self._applying, "watermarks are moved between begin and commit"
        rarely_changed = (watermarks.txn_horizon, watermarks.outcome_horizon, watermarks.horizon)
        if rarely_changed != (self._watermarks.txn_horizon, self._watermarks.outcome_horizon, self._watermarks.horizon):
            self._apply("UPDATE engine_marks SET late = ?, home = ?, horizon = ?", rarely_changed)
        self._pending_ts = watermarks.largest_ts  # written with the applied slot
        self._watermarks = watermarks

    # -- spills
    def spill(self, txn: bytes, number: int, images: Sequence[Image], ts: int) -> None:
        self.install(images, ts)
        self._hide(images[0].table, txn, number, images, ts)

    def _hide(self, table: int, txn: bytes, number: int, images: Sequence[Image], ts: int) -> None:
        """Records a spill that was just installed."""
        self._step(lambda: spills.hide(self._main, self._tables.layouts[table], txn, number, images, ts))
        if table in self._hidden:
            self._hidden[table].add(txn, ts)

    def spill_ddl(self, txn: bytes, number: int, change: Change, ts: int) -> None:
        self.define(change, UNCOMMITTED)  # this also clears the cached spills
        self._step(lambda: spills.hide_ddl(self._main, txn, number, change, ts))

    def undo_spill(self, txn: bytes, number: int) -> None:
        def undo() -> None:
            ddl = spills.undo(self._main, self._tables.layouts, txn, number)
            self._tables.undo(ddl.tables, ddl.written)

        self._hidden.clear()
        self._step(undo)

    def discard_spills(self, txn: bytes, kept: int) -> None:
        self._hidden.clear()
        self._step(lambda: spills.discard(self._main, txn, kept))

    def purge_spill(self, table: int) -> None:
        hidden = self._spills_in(table)
        ts = min(hidden.discarded)
        self._step(lambda: spills.purge(self._main, table, self._tables.kept_layout(table), ts, hidden.discarded))
        hidden.remove(ts)

    def purge_rows(self, table: int, keys: Sequence[Sequence[Any]]) -> None:
        if (layout := self._tables.kept_layout(table)) is not None:
            self._step(partial(spills.purge_keys, self._main, layout, keys, self._spills_in(table).discarded))

    def discarded(self) -> dict[int, int]:
        return spills.discarded(self._main)

    def discarded_keys(
        self, table: int, prefixes: Sequence[Sequence[Any]], are_pointers: bool
    ) -> list[list[Any]] | None:
        search = spills.discarded_entries if are_pointers else spills.discarded_keys
        discarded = self._spills_in(table).discarded
        keys: list[list[Any]] = []
        for prefix in prefixes:
            under = search(self._main, self._tables.layouts[table].table, prefix, discarded)
            if under is None:
                return None
            keys += under
        return keys

    def new_lock_file(self) -> LockFile:
        return SqliteLockFile()

    def publish_spills(self, txn: bytes, commit_ts: int) -> None:
        self._hidden.clear()
        self._step(lambda: self._tables.publish(spills.publish_spills(self._main, txn, commit_ts), commit_ts))

    def spilled(self) -> dict[bytes, SpillInfo]:
        return spills.spilled(self._main)

    def _step(self, step: Callable[[], object]) -> None:
        """Runs an operation on spills within the open local transaction. The caller sees to the cached spills."""
        assert self._applying, "spills are written between begin and commit"
        try:
            step()
        except (apsw.Error, ReplicaStopped) as error:
            raise self._fail(error) from error

    # -- garbage collection
    def collect_garbage(self, limit: int) -> bool:
        """Deletes up to `limit` expired outcomes and row versions. Returns True if more may remain.

        It deletes only data below the watermarks, so no reader can observe when that happens.
        """
        assert not self._applying, "no garbage is collected between begin and commit"
        remaining = limit
        try:
            self.begin()
            for sql, bound in self._expired_outcomes():
                if remaining > 0:
                    self._apply(sql, (bound, remaining))
                    remaining -= self._main.db.changes()
            may_have_more = remaining <= 0 or self._prune_rows(remaining)
            self.commit()
        except BaseException:
            self.rollback()
            raise
        return may_have_more

    def _prune_rows(self, limit: int) -> bool:
        """Deletes expired history, and after that the expired records of spills and of reinserts. Returns True if more
        may remain.
        """
        try:
            horizon = self._watermarks.horizon
            if self._tables.collect_garbage(horizon, limit):
                return True
            self._hidden.clear()
            if spills.collect_garbage(self._main, horizon):
                return True
            # The records of a spill are older than its commit.
            return reinserts.collect_garbage(self._main, spills.before_all_hidden(self._main, horizon))
        except apsw.Error as error:
            raise self._fail(error) from error

    def _expired_outcomes(self) -> Iterator[tuple[str, bytes]]:
        """Yields a DELETE for each table of outcomes, and the id below which they have expired. The statement's
        parameters are that id and a row limit.
        """
        watermarks = self._watermarks
        for is_commit_group, table in _OUTCOMES.items():
            # An id begins with its timestamp, in eight big-endian bytes.
            oldest_kept = (watermarks.outcome_horizon if is_commit_group else watermarks.txn_horizon) + 1
            chosen = f"SELECT txn FROM {table} WHERE txn < ? ORDER BY txn LIMIT ?"
            yield f"DELETE FROM {table} WHERE txn IN ({chosen})", oldest_kept.to_bytes(8, "big")

    # -- evaluate
    def evaluate(self, fragments: Sequence[Fragment], staged: Sequence[Image] = (), budget_ms: float = 0) -> Evaluation:
        """Runs the fragments, rolls back, and returns their rows and one image for each changed row.

        `staged` has the images of the transaction's earlier statements. The fragments see these rows, and the returned
        images include them.

        A statement's own error is returned in the Evaluation. Raises BudgetExceeded after a nonzero `budget_ms`. Raises
        ReplicaStopped or StoreBlocked only if the file or the machine fails.
        """
        assert not self._applying, "nothing is evaluated between begin and commit"
        main = self._main
        changes = self._changes
        statement = -1  # the number of the running statement, for its error
        rows = []
        # Ready rows are new rows whose values the gateway has computed, so they are their own images. SQLite still
        # tries them, because a row that it refuses only when the commit is applied would stop all replicas.
        is_ready = not staged and has_only_ready_rows(fragments)
        ready = (
            [Image(fragment.tables[0][0], None, 0, row) for fragment in fragments for row in fragment.batch]
            if is_ready
            else []
        )
        try:
            self._materialize(fragments, staged)
            if not main.db.in_transaction:
                main.execute("BEGIN")
                list(main.execute(READS_SCHEMA))
                self._dirty_rows = 0
            main.execute("SAVEPOINT evaluation")
            if staged:
                stage(main, self._tables.layouts, staged)
            main.budget.begin(budget_ms)
            main.db.preupdate_hook(None if is_ready else self._on_change)
            for fragment in fragments:
                statement = fragment.statement
                rows.append(self._run(fragment, budget_ms))
            return Evaluation(rows, ready or net_images(changes, self._tables.by_name, self._tables.layouts, staged))
        except STORAGE_ERRORS as error:
            self.rollback()  # the savepoint may no longer exist
            raise storage_error(error, self.path) from error
        except STATEMENT_ERRORS as error:
            return Evaluation([], [], describe(error, self._tables.by_name, statement))
        finally:
            main.db.preupdate_hook(None)
            self._dirty_rows += len(changes) + len(staged) + len(ready)
            changes.clear()
            main.budget.end()
            main.sandbox.open()
            self._end_evaluation()

    def _materialize(self, fragments: Sequence[Fragment], staged: Sequence[Image]) -> None:
        """Creates the SQLite tables that an evaluation needs. This applies no entry, so it commits on its own."""
        if missing := self._tables.unmaterialized(fragments, staged):
            self._roll_back()
            self._main.execute("BEGIN IMMEDIATE")
            self._tables.materialize(missing)
            self._main.execute("COMMIT")
            self._tables.commit()

    def _end_evaluation(self) -> None:
        """Undoes the evaluation. Some errors have already rolled back the whole local transaction."""
        if self._dirty_rows >= MAX_DIRTY_ROWS:
            self._roll_back()
        elif self._main.db.in_transaction:
            self._main.execute("ROLLBACK TO evaluation; RELEASE evaluation")

    def _on_change(self, change: apsw.PreUpdate) -> None:
        self._changes.append((change.table_name, change.old, change.new))

    def _run(self, fragment: Fragment, budget_ms: float) -> ShardRows:
        """Runs one fragment of an evaluation. Raises STATEMENT_ERRORS if the statement fails."""
        if fragment.ddl is not None:
            for table in fragment.ddl.put:
                try_definition(self.table(table.id), table)
        if not fragment.sql:
            return ShardRows([], 0)
        if fragment.reader:
            hidden = [self._spills_in(fragment.tables[0][0])]
            with visibility.Snapshot(self._main, hidden, fragment.read_ts, fragment.reader) as floor:
                return self._run(visibility.with_floor(fragment, floor), budget_ms)
        scanned = 0
        changes_before = self._main.db.total_changes() if fragment.batch else 0
        try:
            if fragment.batch:
                rows = self._main.run(fragment.sql, fragment.batch, fragment.tables, is_batch=True)
                count = self._main.db.total_changes() - changes_before
            elif fragment.writes:
                if fragment.point:
                    rows = self._main.run(fragment.sql, fragment.params, fragment.tables)
                else:
                    rows, scanned = self._main.search(fragment.sql, fragment.params, fragment.tables, may_scan=True)
                count = self._main.db.changes()
            else:
                rows, scanned = self._select(fragment, budget_ms)
                count = len(rows)
        except apsw.ConstraintError as error:
            if not may_name_duplicate(fragment):
                raise
            # Each item of a batch before the failed one has inserted its row.
            inserted = self._main.db.total_changes() - changes_before
            params = fragment.batch[inserted] if fragment.batch else fragment.params
            query = partial(self._main.run, writable=NO_TABLES)
            layout = self._tables.layouts[fragment.tables[0][0]]
            raise insertion_error(error, layout, fragment, params, query, self.tables) from error
        check_counts(fragment, count, self._changes)
        if self._main.budget.is_exhausted():
            raise BudgetExceeded
        return ShardRows(rows, count, scanned)

    def _select(self, fragment: Fragment, budget_ms: float) -> tuple[list[list[Any]], int]:
        """Runs a fragment that only reads, on an empty table in memory if its own is not materialized.

        Returns its rows, and how many it has scanned.
        """
        # `_materialize` has already created the tables that are read by a key or a key prefix.
        source = self._main if fragment.point or fragment.is_narrow else connection_for(fragment, self._main)
        if source is self._main:
            if fragment.point:
                return source.run(fragment.sql, fragment.params, NO_TABLES), 0
            return source.search(fragment.sql, fragment.params, NO_TABLES, not fragment.is_narrow)
        with source.budget.limited_to(budget_ms):
            return source.run(fragment.sql, fragment.params, NO_TABLES), 0

    # -- read
    def read(self, fragment: Fragment, ts: int, budget_ms: float = 0) -> ShardRows:
        assert not self._applying, "nothing is read between begin and commit"
        # Such a fragment reads nothing. It carries only checks, which the caller has made.
        if not (fragment.snapshot_sql or fragment.tables or fragment.versions):
            return ShardRows([], 0)
        try:
            if self._has_plain_rows(fragment, ts):
                # The query takes a timestamp for each table after the statement's own parameters.
                hidden = [self._spills_in(table) for table, _ in fragment.tables]
                with visibility.Snapshot(self._main, hidden, ts) as floor:
                    return _read_rows(self._main, fragment, fragment.params + [floor] * len(hidden), budget_ms)
            self._roll_back()  # ends the evaluations' transaction
            if fragment.since is not None and self._has_no_changes(fragment.tables[0][0], fragment.since):
                return ShardRows([[[], 0]], 1)
            return read_at(self._main, fragment, ts, self._tables.is_materialized, budget_ms)
        except STORAGE_ERRORS as error:
            raise storage_error(error, self.path) from error
        except STATEMENT_ERRORS as error:
            raise StoreError.of(describe(error, self._tables.by_name, fragment.statement)) from error

    def _has_no_changes(self, table: int, since: FeedScan) -> bool:
        """Returns whether a feed has certainly nothing to report, which is cheaper to tell than to scan for."""
        live = self.table(table)
        if live is None or live.kind != EntryKind.TABLE or since.part != FeedPart.ALL_CHANGES:
            return False
        return since.ts >= self._watermarks.horizon and self.last_change(table) <= self.read_timestamp(table, since.ts)

    def _has_plain_rows(self, fragment: Fragment, ts: int) -> bool:
        """Returns whether a read can skip `read_at` and its look-ups in the file. That needs an ordinary query over
        materialized tables, at a timestamp whose history is still kept.
        """
        if fragment.since is not None or fragment.versions is not None or ts < self._watermarks.horizon:
            return False
        return all(self._tables.is_materialized(table) for table, _ in fragment.tables)

    def digest(self, tables: Sequence[TableRange], ts: int) -> Digest:
        """Hashes the next rows as of `ts` (digest.py). Only the simulator calls this, because it has no worker
        processes.
        """
        assert not self._applying, "nothing is read between begin and commit"
        self._roll_back()
        try:
            return digest_at(self._main, tables, ts)
        except STORAGE_ERRORS as error:
            raise storage_error(error, self.path) from error


def read_at(
    connection: SqliteConnection,
    fragment: Fragment,
    ts: int,
    exists: Callable[[int], bool] = lambda table: False,
    budget_ms: float = 0,
) -> ShardRows:
    """Reads a snapshot at `ts` in a local transaction of its own. The fragment asks for a query's rows, for a page of a
    change feed, or for a page of a backup.

    `exists` says whether a table is certainly materialized in the file. The budget covers only the user's statement.
    Raises SnapshotTooOld below the horizon, and does not translate SQLite's errors.
    """
    try:
        connection.execute("BEGIN")
        # The horizon is read in the same local transaction as the rows, so pruning cannot come between them.
        ((horizon,),) = connection.execute(READS_SCHEMA)
        if fragment.since is not None:
            return _changes_at(connection, fragment, fragment.since, ts, horizon, budget_ms)
        if fragment.versions is not None:
            page = read_versions(connection, fragment.versions, ts, horizon)
            return ShardRows([[msgspec.msgpack.encode(page)]], 1, len(page.rows))
        if fragment.tables and ts < horizon:
            message = (
                f"the snapshot at {ts} is too old: history is kept from {horizon} on; read at a later time. A snapshot"
                " expires when nobody reads it for history_kept_ms, or when it reaches snapshot_age_max_ms"
            )
            raise SnapshotTooOld(message, statement=fragment.statement)
        hidden = [visibility.spills_after(connection, table, ts) for table, _ in fragment.tables]
        all_exist = all(exists(table) for table, _ in fragment.tables)
        source = connection if all_exist else connection_for(fragment, connection)
        with visibility.Snapshot(connection, hidden, ts) as floor:
            return _read_rows(source, fragment, fragment.params + [floor] * len(hidden), budget_ms)
    finally:
        if connection.db.in_transaction:
            connection.execute("COMMIT")


def _read_rows(connection: SqliteConnection, fragment: Fragment, params: list[Any], budget_ms: float) -> ShardRows:
    """Runs a fragment's snapshot query, and counts the rows that it has scanned."""
    may_scan = not (fragment.point or fragment.is_narrow)
    connection.budget.begin(budget_ms)
    try:
        rows, scanned = connection.search(fragment.snapshot_sql, params, NO_TABLES, may_scan)
    finally:
        connection.budget.end()
    return ShardRows(rows, len(rows), scanned)


def _changes_at(
    connection: SqliteConnection, fragment: Fragment, since: FeedScan, ts: int, horizon: int, budget_ms: float
) -> ShardRows:
    """Reads a page of a change feed. Returns one row with the result of `ChangeScanner.read`: the changes, and the
    commit timestamp of the next one or 0.
    """
    if since.ts < horizon:
        message = f"the position {since.ts} is too old, because history is kept from {horizon} on"
        raise SnapshotTooOld(f"{message}: read the whole table again, and follow it from that snapshot")
    if connection_for(fragment, connection) is not connection:
        # The table is not materialized, so it has never had a row on this shard.
        return ShardRows([[[], 0]], 1)
    with connection.budget.limited_to(budget_ms):
        return ShardRows([list(ChangeScanner(connection, fragment.tables[0][0], since).read(ts))], 1)


def check_counts(fragment: Fragment, count: int, changes: Sequence[PreUpdate]) -> None:
    """Raises TooLarge for too many changes, or ExpectationFailed if `count` differs from `expect_rows`."""
    if len(changes) > MAX_IMAGES:
        raise TooLarge(f"the statements change over {MAX_IMAGES} rows on one shard: split them")
    # An `expect_rows` of -1 accepts any number.
    if 0 <= fragment.expect_rows != count:
        raise ExpectationFailed.of_rows(fragment.expect_rows, count)
