"""Opens and configures all connections to a replica's SQLite file (docs/architecture/storage.md).

SQLite's checksum VFS ends each page with a checksum, and verifies it on every read from the database file. So a damaged
page of that file causes an error (errors.py) instead of a wrong row. This does not cover the write-ahead log, whose
pages SQLite verifies only when it recovers that log. Cached pages are not verified again, so statements cost the same,
and a commit takes 5 % more CPU time.

*Invariants*: a user's statement runs only in the sandbox, and its result stays within the limits of
docs/reference/limits.md. A process has many small files, so caches are small and grow only with use.

The *sandbox* limits what a user's statement may access on a SQLite connection, and how long it may run. It is *closed*
while such a statement runs, and *open* for the engine's own statements.

A closed sandbox allows reading users' tables with their histories and postings (layout.py), and writing the tables that
the caller names. It denies everything else, such as ATTACH, PRAGMA, DDL and transaction control. SQLite authorizes a
statement only when it prepares it. That suffices as long as the engine, users' reads and users' writes never share a
prepared statement. So each of the three prepares with its own flags, which are part of the key in apsw's statement
cache.

*Left out*: allowed functions, which the planner checks, and memory limits.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Container, Iterable, Sequence
from pathlib import Path
from typing import Any

import apsw
import apsw.sqlite_extra

from nodes.sql.binding import IS_SEEN
from nodes.sql.sizes import COUNT_BYTES
from nodes.sql.time_budget import BudgetExceeded, TimeBudget
from nodes.sql.values import functions
from nodes.storage.sqlite import postings
from nodes.storage.sqlite.errors import STATEMENT_ERRORS, STORAGE_ERRORS, storage_error
from txstore.errors import ReplicaStopped, StoreDamaged, TooLarge, internal_error
from txstore.protocol.limits import MAX_MESSAGE_BYTES, NUMBER_BYTES

USER_WRITE = apsw.SQLITE_PREPARE_PERSISTENT
USER_READ = USER_WRITE | apsw.SQLITE_PREPARE_NORMALIZE  # this flag has no effect, except on the key of the cache
# The budget is checked after this many steps of SQLite's virtual machine, which runs several million per second.
PROGRESS_STEPS = 500

STEPS_PER_ROW = 10  # in a typical search of a range of keys

IS_UNDONE = "is_undone"  # an SQL function

NO_TABLES: Sequence[tuple[int, int]] = ()  # the writable tables of a statement that only reads

_CURRENT = re.compile(r"t(\d+)_\d+")
_READABLE = re.compile(r"json_each|t\d+_\d+(__history|__seen)?")  # `__seen` is a worker's table (view.py)
_RESERVED = re.compile(r"(sqlite|engine|pragma)_", re.IGNORECASE)
_WRITES = frozenset((apsw.SQLITE_INSERT, apsw.SQLITE_UPDATE, apsw.SQLITE_DELETE))
_ALWAYS_ALLOWED = frozenset((apsw.SQLITE_SELECT, apsw.SQLITE_RECURSIVE, apsw.SQLITE_FUNCTION))


class Sandbox:
    """Acts as a connection's authorizer, and interrupts a user's statement when `budget` runs out.

    It interrupts one of the engine's own only if that `reads_user_rows`, because the others do not expect it.
    """

    __slots__ = ("_writable", "closed", "budget", "reads_user_rows", "steps")

    def __init__(self, connection: apsw.Connection, budget: TimeBudget) -> None:
        self.budget = budget
        self._writable = NO_TABLES
        self.closed = False
        self.reads_user_rows = False
        self.steps = 0  # of SQLite's virtual machine, since `close`
        connection.set_progress_handler(self._on_progress, PROGRESS_STEPS)
        connection.authorizer = self._authorize

    def _on_progress(self) -> bool:
        """Counts the steps, and returns True if SQLite should interrupt the statement."""
        self.steps += PROGRESS_STEPS
        return (self.closed or self.reads_user_rows) and self.budget.is_exhausted()

    def close(self, writable: Sequence[tuple[int, int]]) -> None:
        """Restricts the next statements. They may write only the `writable` tables, given as (id, version)."""
        self._writable = writable
        self.closed = True
        # The first call of `_on_progress` does not count, because it includes steps of the statement's earlier runs.
        self.steps = -PROGRESS_STEPS

    def open(self) -> None:
        """Lifts the restrictions for the engine's own statements."""
        self.closed = False

    def _authorize(
        self, action: int, first: str | None, second: str | None, database: str | None, inner: str | None
    ) -> int:
        """Answers SQLite's question whether a statement may do `action`. For a read or a write, `first` is the table
        and `second` the column.
        """
        if not self.closed or action in _ALWAYS_ALLOWED:
            return apsw.SQLITE_OK
        if action == apsw.SQLITE_READ and _readable(first or "", second or ""):
            return apsw.SQLITE_OK
        if action == apsw.SQLITE_PRAGMA and first == "data_version":  # FTS5 asks whether its cache is current
            return apsw.SQLITE_OK
        # Only the engine may set `_ts`, which is the commit timestamp of a row's version.
        if action in _WRITES and database == "main" and second != "_ts" and self._may_write(first or ""):
            return apsw.SQLITE_OK
        return apsw.SQLITE_DENY

    def _may_write(self, name: str) -> bool:
        current = _CURRENT.fullmatch(name)
        return current is not None and any(int(current[1]) == table for table, _ in self._writable)


def _readable(table: str, column: str) -> bool:
    """Returns whether a user's statement may read the column. SQLite reports the column "" for a source whose columns
    are not read, and for common table expressions.
    """
    if _READABLE.fullmatch(table) is not None or postings.TABLE_NAME.fullmatch(table) is not None:
        return True
    return column == "" and _RESERVED.match(table) is None


RESULT_ROWS = 10_000
RESULT_BYTES = MAX_MESSAGE_BYTES

# A row stays within its page only if it fills at most a quarter of it. Otherwise its rest takes a whole further page,
# so with SQLite's default of 4 KiB, rows of 1 KB took four times their size. The files of 0.4.0 keep that default.
PAGE_BYTES = 8 << 10
_CACHE_KIB = 5_120
_CHECKPOINT_BYTES = 16 << 20  # the WAL grows to this size before a checkpoint, which syncs and should be rare
_WAL_KEPT_BYTES = 32 << 20
BUSY_MS = 5_000
_VALUE_BYTES = MAX_MESSAGE_BYTES  # a user's statement must not build values that no result could carry
_SHORT_VALUE_BYTES = 64 << 10  # applies under a time budget, because copying or comparing a value cannot be interrupted
_SHORT_SQL_CHARACTERS = 32_000  # likewise for preparing, which takes 7 ms for 1,000 comparisons and 700 for 11,000
_INTERNAL_VALUE_BYTES = 256 << 20  # the engine itself must handle log entries of any length
_CHECKSUM_BYTES = 8
_SCAN_TRACE = "scans"  # tells our tracer from others

apsw.sqlite_extra.load(apsw.Connection(":memory:"), "cksumvfs")  # applies to every file that this process opens later


class SqliteConnection:
    """A connection to SQLite with our SQL functions, a sandbox and a time budget.

    `db` is the apsw connection. `execute` runs the engine's own statements on a reused cursor, and `run` those of
    users. While `skips_checks` is set, potentially slow CHECK constraints are skipped, because the rows have already
    passed them. `is_seen` decides about the changes above the floor of the running snapshot (visibility.py).
    While keys are purged, `undone` has the timestamps for which IS_UNDONE is true (spills.py).
    """

    __slots__ = (
        "_full_scan_rows", "counted_bytes", "cursor", "db", "execute", "skips_checks", "limit", "budget", "sandbox",
        "is_seen", "undone",
    )  # fmt: skip

    def __init__(self, db: apsw.Connection, clock: Callable[[], float]) -> None:
        db.set_busy_timeout(BUSY_MS)
        db.pragma("temp_store", "MEMORY")
        # An unknown "name" is an error, as in PostgreSQL, and never a string.
        db.config(apsw.SQLITE_DBCONFIG_DQS_DML, 0)
        db.config(apsw.SQLITE_DBCONFIG_DQS_DDL, 0)
        # A statement keeps its plan for all parameters. Otherwise SQLite prepares many statements again at every call
        # (measured: an INSERT with a sub-select takes 40 us instead of 6).
        db.config(apsw.SQLITE_DBCONFIG_ENABLE_QPSG, 1)
        db.limit(apsw.SQLITE_LIMIT_ATTACHED, 0)
        db.limit(apsw.SQLITE_LIMIT_LENGTH, _INTERNAL_VALUE_BYTES)
        self.db = db
        self.skips_checks = False
        self._full_scan_rows = 0  # since `count_scans`
        self.budget = TimeBudget(clock)
        functions.register(db, self.budget, lambda: self.skips_checks)
        self.counted_bytes = 0  # what `_count_bytes` has added up for the current statement
        db.create_scalar_function(COUNT_BYTES, self._count_bytes, 2)
        self.is_seen: Callable[[int], bool] | None = None
        db.create_scalar_function(IS_SEEN, self._is_seen, 1)
        self.undone: Container[int] = ()
        db.create_scalar_function(IS_UNDONE, lambda *arguments: arguments[0] in self.undone, 1)
        self.sandbox = Sandbox(db, self.budget)
        self.cursor = db.cursor()
        self.execute = self.cursor.execute
        self.limit = db.limit

    def _is_seen(self, *arguments: Any) -> bool:
        return self.is_seen is not None and self.is_seen(arguments[0])

    def _count_bytes(self, *arguments: Any) -> bool:
        """Implements the SQL function that adds up the sizes of a statement's large rows (`byte_limit_sql` in
        nodes/sql/sizes.py). It takes one row's size and the limit for the sum, and raises TooLarge beyond that limit,
        before these rows fill the memory.
        """
        size, max_bytes = arguments
        self.counted_bytes += size
        if self.counted_bytes > max_bytes:
            raise too_many_bytes()
        return True

    def read(self, sql: str, params: Sequence[Any] = ()) -> list[Any]:
        """Returns all rows of one of the engine's own queries. Raises ReplicaStopped if the file cannot be read."""
        try:
            return list(self.execute(sql, params))
        except STORAGE_ERRORS as error:
            raise storage_error(error) from error

    def read_within_budget(self, sql: str, params: Sequence[Any]) -> list[Any]:
        """Runs one of the engine's own queries over users' rows. Like `run`, it raises BudgetExceeded if it exceeds
        `budget`, but its result may have any size."""
        self.limit(apsw.SQLITE_LIMIT_LENGTH, _SHORT_VALUE_BYTES if self.budget.is_limited else _INTERNAL_VALUE_BYTES)
        self.sandbox.reads_user_rows = True
        try:
            return list(self.db.execute(sql, params))
        except (apsw.InterruptError, apsw.TooBigError) as error:
            raise BudgetExceeded from error
        finally:
            self.sandbox.reads_user_rows = False
            self.limit(apsw.SQLITE_LIMIT_LENGTH, _INTERNAL_VALUE_BYTES)

    def run(
        self,
        sql: str,
        params: Any,
        writable: Sequence[tuple[int, int]],
        *,
        reprepare: bool = False,
        is_batch: bool = False,
    ) -> list[list[Any]]:
        """Runs a user's statement in the sandbox, and returns its rows.

        It may write only the `writable` tables, given as (id, version). `reprepare` bypasses the statement cache,
        because a cached statement keeps reading the tables that its names referred to when it was prepared. With
        `is_batch`, the statement runs once for each item of `params`.

        Raises STATEMENT_ERRORS if it fails, TooLarge for an oversized result, and BudgetExceeded if it exceeds
        `budget`.
        """
        if len(sql) > _SHORT_SQL_CHARACTERS and self.budget.is_limited:
            raise BudgetExceeded
        self.sandbox.close(writable)
        self.counted_bytes = 0
        self.limit(apsw.SQLITE_LIMIT_LENGTH, _SHORT_VALUE_BYTES if self.budget.is_limited else _VALUE_BYTES)
        flags = USER_WRITE if writable else USER_READ
        execute: Any = self.cursor.executemany if is_batch else self.execute
        try:
            return collect_rows(execute(sql, params, prepare_flags=flags, can_cache=not reprepare))
        except BaseException as error:
            # A new cursor keeps the remains of the failed statement away from the next one.
            self.cursor.close(True)
            self.cursor = self.db.cursor()
            self.execute = self.cursor.execute
            if self.budget.is_limited and isinstance(error, (apsw.InterruptError, apsw.TooBigError)):
                raise BudgetExceeded from error
            if isinstance(error, Exception) and not isinstance(error, (*STATEMENT_ERRORS, BudgetExceeded)):
                raise internal_error(error) from error  # one of our SQL functions raised it
            raise
        finally:
            self.limit(apsw.SQLITE_LIMIT_LENGTH, _INTERNAL_VALUE_BYTES)
            self.sandbox.closed = False

    def count_scans(self) -> None:
        """Counts the rows of full scans until `scanned_rows` is called. This costs a call for each statement, so reads
        by key go without it."""
        self.sandbox.steps = -PROGRESS_STEPS
        self._full_scan_rows = 0
        self.db.trace_v2(apsw.SQLITE_TRACE_PROFILE, self._on_finished, id=_SCAN_TRACE)

    def _on_finished(self, event: dict[str, Any]) -> None:
        # SQLite counts the steps from one row to the next, which are one fewer than the rows.
        if steps := event["stmt_status"]["SQLITE_STMTSTATUS_FULLSCAN_STEP"]:
            self._full_scan_rows += steps + 1

    def scanned_rows(self, is_counted: bool) -> int:
        """Returns how many rows the last `run`, or all statements since `count_scans`, have looked at.

        The caller says whether it `is_counted` by that method. SQLite counts only full scans. The rows in a range of
        keys are estimated from its steps, and a short search gives 0.
        """
        if is_counted:
            self.db.trace_v2(0, None, id=_SCAN_TRACE)
            if self._full_scan_rows:
                return self._full_scan_rows
        return max(0, self.sandbox.steps) // STEPS_PER_ROW

    def search(
        self, sql: str, params: Any, writable: Sequence[tuple[int, int]], may_scan: bool
    ) -> tuple[list[list[Any]], int]:
        """Works like `run`, and also returns the `scanned_rows`. Unless it `may_scan`, the statement names its keys."""
        if may_scan:
            self.count_scans()
        try:
            rows = self.run(sql, params, writable)
        finally:
            scanned = self.scanned_rows(may_scan)
        return rows, scanned

    def close(self) -> None:
        self.db.close(True)


def open_file(path: Path | None, clock: Callable[[], float]) -> SqliteConnection:
    """Opens a replica's file, or an in-memory database. Raises ReplicaStopped if the file cannot be read."""
    try:
        db = apsw.Connection(str(path or ":memory:"), statementcachesize=functions.MAX_CACHED_STATEMENTS)
    except STORAGE_ERRORS as error:
        raise storage_error(error, path) from error
    try:
        if path is not None:
            set_page_format(db, PAGE_BYTES)
            allow_shrinking(db)
        db.pragma("journal_mode", "wal")
        db.pragma("synchronous", "NORMAL")
        db.pragma("journal_size_limit", _WAL_KEPT_BYTES)
        db.wal_autocheckpoint(_CHECKPOINT_BYTES // db.pragma("page_size"))
        db.pragma("cache_size", -_CACHE_KIB)  # a negative size means KiB instead of pages
    except (*STORAGE_ERRORS, ReplicaStopped) as error:
        db.close(True)
        raise storage_error(error, path) from error
    return SqliteConnection(db, clock)


def set_page_format(db: apsw.Connection, page_bytes: int) -> None:
    """Gives a new file pages of this size, with checksums. An existing file keeps its format."""
    db.pragma("page_size", page_bytes)
    db.reserve_bytes(reserve=_CHECKSUM_BYTES)


def allow_shrinking(db: apsw.Connection) -> None:
    """Lets a new file give unused pages back to the file system. An existing one, as of 0.4.0, cannot learn that."""
    if not db.pragma("page_count"):
        db.pragma("auto_vacuum", "INCREMENTAL")


def require_checksums(db: apsw.Connection, schema: str = "main") -> None:
    """Raises StoreDamaged if checksums are not verified, which means that the file's header is damaged."""
    if db.pragma("checksum_verification", schema=schema) != "1":
        raise StoreDamaged("its store is damaged: its header says that it has no checksums")


def open_attached(path: Path) -> SqliteConnection:
    """Opens an in-memory database with a replica's file attached read-only as `store`, for a worker
    process (view.py)."""
    flags = apsw.SQLITE_OPEN_READWRITE | apsw.SQLITE_OPEN_CREATE | apsw.SQLITE_OPEN_URI
    db = apsw.Connection(":memory:", flags=flags, statementcachesize=functions.MAX_CACHED_STATEMENTS)
    db.execute("ATTACH ? AS store", (f"{path.absolute().as_uri()}?mode=ro",))
    db.execute(f"PRAGMA store.cache_size = -{_CACHE_KIB}")
    require_checksums(db, "store")
    return SqliteConnection(db, time.monotonic)


def too_many_bytes() -> TooLarge:
    """Returns the error for a statement whose rows do not fit into memory."""
    return TooLarge("the statement needs too many bytes of rows on one shard at once: split it")


def collect_rows(source: Iterable[Sequence[Any]]) -> list[list[Any]]:
    """Collects the rows of a result. Raises TooLarge if there are too many rows or bytes."""
    rows: list[list[Any]] = []
    size = 0
    for row in source:
        rows.append(list(row))
        for value in row:
            kind = value.__class__
            if kind is str:
                size += _size(value)
            elif kind is bytes:
                size += len(value)
            else:
                size += NUMBER_BYTES
        if len(rows) > RESULT_ROWS or size > RESULT_BYTES:
            message = f"a result has at most {RESULT_ROWS} rows and {RESULT_BYTES} bytes, on each shard and altogether"
            raise TooLarge(f"{message} (groups, distinct values and the rows before an OFFSET count): ask for less")
    return rows


def _size(text: str) -> int:
    """Returns the length of a text in UTF-8, without encoding it if it is ASCII."""
    return len(text) if text.isascii() else len(text.encode())
