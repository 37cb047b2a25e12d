"""The embedded engine: one SQLite database per shard replica, through apsw (docs/architecture/4-engine.md).

One connection applies and evaluates, so that its page cache stays warm; snapshot reads of a file have another one.
What does not fit its budget runs in a helper process, on a view of the same file (`sqlite_view.py`).

Evaluations share a local transaction that never commits, each within a savepoint of its own: it begins with the first
one after an apply and ends before the next. So the pages they look at stay in the cache. (Measured: an UPDATE by key
takes 3 us so, and 9 in a transaction of its own.) But pages that were gone back to count as changed, and when the cache
is full of them SQLite writes them out at every step, with a sync; and after a change of the schema it prepares every
text anew. So it ends early, too: with a definition, and before many rows were changed. (A savepoint must go, too: going
back to one that stays writes every page again that was changed since it was made, 20 us.)

*Invariants*: see `nodes/core/engine.py` and `sqlite_store.py`. Every evaluation is rolled back.
*Left out*: secondary indexes.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path

import apsw

from nodes.core.digests import Digest, TablePart
from nodes.core.engine import Evaluation, Marks
from nodes.errors import ExpectationFailed, ReplicaStopped, SnapshotTooOld, StoreError, TooLarge
from nodes.sql.patience import TakesLong
from nodes.sql.schema import Ddl, Fragment, Image, ShardRows, TableDef
from nodes.storage import sqlite_empty, sqlite_tables
from nodes.storage.images import Change, net_images
from nodes.storage.sqlite_connection import SqliteConnection, open_file
from nodes.storage.sqlite_digest import digest_at
from nodes.storage.sqlite_errors import BROKEN, FAULTS, describe, failure
from nodes.storage.sqlite_install import install, stage
from nodes.storage.sqlite_sandbox import NOTHING
from nodes.storage.sqlite_store import SqliteStore
from nodes.storage.sqlite_tables import SqliteTables

MOST_IMAGES = 10_000
CHANGES_TOGETHER = 256  # rows; each may touch a few of the thousand pages that the cache holds

_ENGINE_TABLES = """
CREATE TABLE engine_prepared (txn BLOB PRIMARY KEY, record BLOB NOT NULL) STRICT, WITHOUT ROWID;
CREATE TABLE engine_outcome (txn BLOB PRIMARY KEY, record BLOB NOT NULL) STRICT, WITHOUT ROWID;
CREATE TABLE engine_home_outcome (txn BLOB PRIMARY KEY, record BLOB NOT NULL) STRICT, WITHOUT ROWID;
CREATE TABLE engine_marks (one INTEGER PRIMARY KEY CHECK (one = 1), late INTEGER NOT NULL, home INTEGER NOT NULL,
    horizon INTEGER NOT NULL) STRICT, WITHOUT ROWID;
INSERT INTO engine_marks VALUES (1, 0, 0, 0);
"""
_OUTCOMES = {False: "engine_outcome", True: "engine_home_outcome"}
_PUT_OUTCOME = {home: f"INSERT OR REPLACE INTO {table} VALUES (?, ?)" for home, table in _OUTCOMES.items()}
_OUTCOME = {home: f"SELECT record FROM {table} WHERE txn = ?" for home, table in _OUTCOMES.items()}


READS_SCHEMA = "SELECT horizon FROM engine_marks"
"""After a change of the schema a connection parses all of it with its next statement. That takes long if there are wide
tables, so this one comes before a budget of time begins: what is interrupted would have to be parsed again."""


class SqliteEngine(SqliteStore):
    """An Engine over one SQLite file, or in memory (`path` None), where reads share the one connection.

    `clock` gives seconds for the budget of evaluations: CPU time, for a busy machine is no statement's fault.
    Corrupt if the file is not this engine's.
    """

    def __init__(self, path: Path | None, clock: Callable[[], float] = time.thread_time) -> None:
        self._reader: SqliteConnection | None = None  # opened by the first read
        self._changes: list[Change] = []
        self._touched = 0  # rows, since the local transaction of evaluations began
        super().__init__(path, sqlite_tables.DDL + _ENGINE_TABLES, clock)

    def _load(self) -> None:
        super()._load()
        self._tables = SqliteTables(self._main)
        ((late, home, horizon),) = self._main.read("SELECT late, home, horizon FROM engine_marks")
        self._marks = Marks(late, home, horizon, self._largest_ts)
        self._committed = self._marks

    # -- what is known
    @property
    def catalog_version(self) -> int:
        return self._tables.version

    def table(self, table: int) -> TableDef | None:
        layout = self._tables.layouts.get(table)
        return layout.table if layout else None

    def tables(self) -> list[TableDef]:
        return [self._tables.layouts[table].table for table in sorted(self._tables.layouts)]

    def table_named(self, name: str) -> TableDef | None:
        return self._tables.named.get(name)

    def dropped_since(self, ts: int) -> list[TableDef]:
        return self._tables.dropped_since(ts)

    def check_version(self, table: int, version: int, ts: int) -> bool:
        return self._tables.check_version(table, version, ts)

    # -- apply
    def commit(self) -> None:
        super().commit()
        self._committed = self._marks
        self._tables.keep()

    def rollback(self) -> None:
        super().rollback()
        self._marks = self._committed
        self._tables.restore()

    def install(self, images: Sequence[Image], commit_ts: int) -> None:
        assert self._applying, "images are installed between begin and commit"
        try:
            self._tables.expect(images)
            install(self._main, self._tables.layouts, images, commit_ts)
        except ReplicaStopped as refused:
            self._failed = str(refused)
            raise
        except apsw.Error as error:
            raise self._fail(error) from error

    def define(self, ddl: Ddl, commit_ts: int) -> None:
        """ReplicaStopped if it does not fit the tables that are there or SQLite refuses the definition."""
        assert self._applying, "tables are defined between begin and commit"
        try:
            self._tables.define(ddl, commit_ts)
        except (apsw.Error, ReplicaStopped) as error:
            raise self._fail(error) from error

    def put_prepared(self, records: Iterable[tuple[bytes, bytes]]) -> None:
        """Keep or replace the records."""
        self._many("INSERT OR REPLACE INTO engine_prepared VALUES (?, ?)", records)

    def drop_prepared(self, txns: Iterable[bytes]) -> None:
        self._many("DELETE FROM engine_prepared WHERE txn = ?", ((txn,) for txn in txns))

    def prepared(self) -> Iterator[tuple[bytes, bytes]]:
        """All prepared transactions, in the order of their ids."""
        return iter(self._main.read("SELECT txn, record FROM engine_prepared ORDER BY txn"))

    def put_outcomes(self, records: Iterable[tuple[bytes, bytes]], at_home: bool) -> None:
        """Keep or replace the records: which outcome is the first is the state machine's to know."""
        self._many(_PUT_OUTCOME[at_home], records)

    def outcome(self, txn: bytes, at_home: bool) -> bytes | None:
        for (record,) in self._main.read(_OUTCOME[at_home], (txn,)):
            return bytes(record)
        return None

    def home_outcomes_before(self, txn: bytes) -> list[tuple[bytes, bytes]]:
        return self._records_before(_OUTCOMES[True], txn)

    def newest_outcome(self) -> bytes:
        union = " UNION ALL ".join(f"SELECT max(txn) AS txn FROM {table}" for table in _OUTCOMES.values())
        ((newest,),) = self._main.read(f"SELECT max(txn) FROM ({union})")
        return bytes(newest or b"")

    @property
    def marks(self) -> Marks:
        return self._marks

    def set_marks(self, marks: Marks) -> None:
        assert self._applying, "marks are moved between begin and commit"
        seldom = (marks.late, marks.home, marks.horizon)
        if seldom != (self._marks.late, self._marks.home, self._marks.horizon):
            self._apply("UPDATE engine_marks SET late = ?, home = ?, horizon = ?", seldom)
        self._newest_ts = marks.largest_ts  # written with the applied slot
        self._marks = marks

    # -- forget
    def forget(self, most: int) -> bool:
        """See Engine. What goes lies below the marks, so nothing can show at which moment it goes."""
        assert not self._applying, "nothing is forgotten between begin and commit"
        left = most
        try:
            self.begin()
            for sql, bound in self._forgotten():
                if left > 0:
                    self._apply(sql, (bound, left))
                    left -= self._main.db.changes()
            is_more = left <= 0 or self._forget_rows(left)
            self.commit()
        except BaseException:
            self.rollback()
            raise
        return is_more

    def _forget_rows(self, most: int) -> bool:
        try:
            return self._tables.forget(self._marks.horizon, most)
        except apsw.Error as error:
            raise self._fail(error) from error

    def _forgotten(self) -> Iterator[tuple[str, bytes]]:
        """Statements that remove something; their parameters are a bound and a count."""
        marks = self._marks
        for at_home, table in _OUTCOMES.items():
            oldest_kept = (marks.home if at_home else marks.late) + 1  # ids begin with their time
            chosen = f"SELECT txn FROM {table} WHERE txn < ? ORDER BY txn LIMIT ?"
            yield f"DELETE FROM {table} WHERE txn IN ({chosen})", oldest_kept.to_bytes(8, "big")

    # -- evaluate
    def evaluate(
        self, fragments: Sequence[Fragment], earlier: Sequence[Image] = (), budget_ms: float = 0
    ) -> Evaluation:
        """See Evaluator. ReplicaStopped or StoreBlocked if the file or the machine fails, whatever the client sent."""
        assert not self._applying, "nothing is evaluated between begin and commit"
        main, changes = self._main, self._changes
        statement, rows = -1, []
        try:
            self._lay_out(fragments)
            if not main.db.in_transaction:
                main.execute("BEGIN")
                list(main.execute(READS_SCHEMA))
                self._touched = 0
            main.execute("SAVEPOINT evaluation")
            if earlier:
                stage(main, self._tables.layouts, earlier)
            main.patience.begin(budget_ms)
            main.db.preupdate_hook(self._on_change)
            for fragment in fragments:
                statement = fragment.statement
                rows.append(self._run(fragment))
            return Evaluation(rows, net_images(changes, self._tables.by_name, self._tables.layouts, earlier))
        except BROKEN as error:
            self.rollback()  # what else can be gone back to is not certain
            raise failure(error, self.path) from error
        except FAULTS as error:
            return Evaluation([], [], describe(error, self._tables.by_name, statement))
        finally:
            main.db.preupdate_hook(None)
            self._touched += len(changes) + len(earlier)
            changes.clear()
            main.patience.end()
            main.sandbox.open()
            self._end_evaluation()

    def _lay_out(self, fragments: Sequence[Fragment]) -> None:
        """Rows may come to these tables soon. In a local transaction of its own, for it says nothing of the log."""
        if missing := self._tables.not_laid_out(fragments):
            self._roll_back()
            self._main.execute("BEGIN IMMEDIATE")
            self._tables.lay_out(missing)
            self._main.execute("COMMIT")
            self._tables.keep()

    def _end_evaluation(self) -> None:
        """As if it had not been. Some errors have ended the whole local transaction already."""
        if self._touched >= CHANGES_TOGETHER:
            self._roll_back()
        elif self._main.db.in_transaction:
            self._main.execute("ROLLBACK TO evaluation; RELEASE evaluation")

    def _on_change(self, change: apsw.PreUpdate) -> None:
        self._changes.append((change.table_name, change.old, change.new))

    def _run(self, fragment: Fragment) -> ShardRows:
        """One fragment inside the evaluation; FAULTS for what it does wrong."""
        if fragment.ddl is not None:
            self._main.db.preupdate_hook(None)  # SQLite's own tables give no images
            if self._tables.attempt(fragment.ddl):
                self._touched = CHANGES_TOGETHER
            self._main.db.preupdate_hook(self._on_change)
        if not fragment.sql:
            return ShardRows([], 0)
        if fragment.writes:
            rows = self._main.run(fragment.sql, fragment.params, fragment.tables)
            count = self._main.db.changes()
        else:
            rows = self._main.run(fragment.sql, fragment.params, NOTHING)
            count = len(rows)
        check_counts(fragment, count, self._changes)
        if self._main.patience.is_over():
            raise TakesLong
        return ShardRows(rows, count)

    # -- read
    def read(self, fragment: Fragment, ts: int, budget_ms: float = 0) -> ShardRows:
        """See Evaluator; in memory it sees what is not committed yet, so it belongs outside begin and commit there."""
        if self.path is None:
            assert not self._applying, "nothing is read between begin and commit in memory"
            self._roll_back()  # the transaction of evaluations: it has this connection, too
        try:
            if self._reader is None:
                self._reader = self._main if self.path is None else open_file(self.path, self._clock, reader=True)
            return read_at(self._reader, fragment, ts, self._tables.is_laid_out, budget_ms)
        except BROKEN as error:
            raise failure(error, self.path) from error
        except FAULTS as error:
            raise StoreError.of(describe(error, self._tables.by_name, fragment.statement)) from error

    def digest(self, tables: Sequence[TablePart], ts: int) -> Digest:
        """See Evaluator. On the connection of evaluations: only the simulator, which has no helpers, asks here."""
        assert not self._applying, "nothing is read between begin and commit"
        self._roll_back()
        try:
            return digest_at(self._main, tables, ts)
        except BROKEN as error:
            raise failure(error, self.path) from error

    def close(self) -> None:
        """Close all connections; the last one closed checkpoints the WAL."""
        if self._reader is not None and self._reader is not self._main:
            self._reader.close()
        super().close()


def read_at(
    connection: SqliteConnection,
    fragment: Fragment,
    ts: int,
    has: Callable[[int], bool] = lambda table: False,
    budget_ms: float = 0,
) -> ShardRows:
    """The rows of a snapshot, in a local transaction. FAULTS and BROKEN as SQLite has them. `has` tells whether the
    file certainly has SQLite tables for a table. The budget is for the user's statement alone."""
    try:
        connection.execute("BEGIN")
        # Within the read's own local transaction, so that no pruning comes between.
        ((horizon,),) = connection.execute(READS_SCHEMA)
        if fragment.tables and ts < horizon:
            words = f"the snapshot at {ts} is too old: history is kept from {horizon} on; read at a later time"
            raise SnapshotTooOld(words, statement=fragment.statement)
        params = [*fragment.params, ts] if fragment.tables else fragment.params
        is_here = all(has(table) for table, _ in fragment.tables)
        holder = connection if is_here else sqlite_empty.holder_of(fragment, connection)
        with holder.patience.lasting(budget_ms):
            rows = holder.run(fragment.snapshot_sql, params, NOTHING)
        return ShardRows(rows, len(rows))
    finally:
        if connection.db.in_transaction:
            connection.execute("COMMIT")


def check_counts(fragment: Fragment, count: int, changes: Sequence[Change]) -> None:
    """TooLarge or ExpectationFailed for an evaluated statement that changed or found `count` rows."""
    if len(changes) > MOST_IMAGES:
        raise TooLarge(f"the statements change over {MOST_IMAGES} rows on one shard: split them")
    if 0 <= fragment.expect_rows != count:
        raise ExpectationFailed.of_rows(fragment.expect_rows, count)
