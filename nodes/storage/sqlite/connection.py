"""Opens and configures all connections to a replica's SQLite file (docs/architecture/4-engine.md).

SQLite's checksum VFS ends each page with a checksum, and verifies it on every read from the file. So a damaged page
causes an error (errors.py), never a wrong row. Cached pages are not verified again, so statements cost the same,
and a commit takes 5 % more CPU time. SQLite verifies pages in the write-ahead log only when it recovers that log.

*Invariants*: a user's statement runs only in the sandbox, and its result stays within the limits of docs/operations.md.
A process has many small files, so caches are small and grow only with use.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any

import apsw
import apsw.sqlite_extra

from nodes.sql.patience import Patience, TakesLong
from nodes.sql.sizes import COUNT_BYTES
from nodes.sql.values import functions
from nodes.storage.sqlite.errors import BROKEN, FAULTS, failure
from nodes.storage.sqlite.sandbox import USER_TEXT, Sandbox
from txstore.errors import ReplicaStopped, StoreDamaged, TooLarge, fault
from txstore.protocol.limits import MAX_MESSAGE_BYTES, NUMBER_BYTES

RESULT_ROWS, RESULT_BYTES = 10_000, MAX_MESSAGE_BYTES

_STATEMENTS_KEPT = 256
_WRITER_CACHE_KIB, _READER_CACHE_KIB = 4_096, 1_024
_CHECKPOINT_PAGES = 4_000  # 16 MiB of WAL: a checkpoint syncs, so it should be rare
_WAL_KEPT_BYTES = 32 << 20
_BUSY_MS = 5_000
_VALUE_BYTES = MAX_MESSAGE_BYTES  # a user's statement must not build values that no result could carry
_SHORT_VALUE_BYTES = 64 << 10  # applies under a time budget, because copying or comparing a value cannot be interrupted
_OWN_BYTES = 256 << 20  # the engine itself must handle log entries of any length
_CHECKSUM_BYTES = 8

apsw.sqlite_extra.load(apsw.Connection(":memory:"), "cksumvfs")  # applies to every file that this process opens later


class SqliteConnection:
    """Wraps the apsw connection `db`. `execute` runs the engine's own statements on a reused cursor. While
    `is_trusting` is set, potentially slow CHECK constraints are skipped, because the rows have already passed them."""

    __slots__ = ("counted_bytes", "cursor", "db", "execute", "is_trusting", "limit", "patience", "sandbox")

    def __init__(self, db: apsw.Connection, clock: Callable[[], float]) -> None:
        db.set_busy_timeout(_BUSY_MS)
        db.pragma("temp_store", "MEMORY")
        # An unknown "name" is an error, as in PostgreSQL, and never a string.
        db.config(apsw.SQLITE_DBCONFIG_DQS_DML, 0)
        db.config(apsw.SQLITE_DBCONFIG_DQS_DDL, 0)
        # A statement keeps its plan for all parameters. Otherwise SQLite prepares many statements again at every call
        # (measured: an INSERT with a sub-select takes 40 us instead of 6).
        db.config(apsw.SQLITE_DBCONFIG_ENABLE_QPSG, 1)
        db.limit(apsw.SQLITE_LIMIT_ATTACHED, 0)
        db.limit(apsw.SQLITE_LIMIT_LENGTH, _OWN_BYTES)
        self.db = db
        self.is_trusting = False
        self.patience = Patience(clock)
        functions.register(db, self.patience, lambda: self.is_trusting)
        self.counted_bytes = 0  # by the current statement
        db.create_scalar_function(COUNT_BYTES, self._count_bytes, 2)
        self.sandbox = Sandbox(db, self.patience)
        self.cursor = db.cursor()
        self.execute = self.cursor.execute
        self.limit = db.limit

    def _count_bytes(self, *arguments: Any) -> bool:
        """Stops a statement before it fills the memory with wide rows (nodes/sql/sizes.py)."""
        size, max_bytes = arguments
        self.counted_bytes += size
        if self.counted_bytes > max_bytes:
            raise too_many_bytes()
        return True

    def read(self, sql: str, params: Sequence[Any] = ()) -> list[Any]:
        """Returns all rows of one of the engine's own queries. Raises ReplicaStopped if the file cannot be read."""
        try:
            return list(self.execute(sql, params))
        except BROKEN as error:
            raise failure(error) from error

    def read_patiently(self, sql: str, params: Sequence[Any]) -> list[Any]:
        """Runs one of the engine's own queries over users' rows. Like `run`, it raises TakesLong if it exceeds
        `patience`, but its result may have any size."""
        self.limit(apsw.SQLITE_LIMIT_LENGTH, _SHORT_VALUE_BYTES if self.patience.is_limited else _OWN_BYTES)
        try:
            return list(self.db.execute(sql, params))
        except (apsw.InterruptError, apsw.TooBigError) as error:
            raise TakesLong from error
        finally:
            self.limit(apsw.SQLITE_LIMIT_LENGTH, _OWN_BYTES)

    def run(self, sql: str, params: Any, writable: Sequence[tuple[int, int]], *, anew: bool = False) -> list[list[Any]]:
        """Runs a user's statement. Raises one of FAULTS if it fails, TooLarge for an oversized result, and TakesLong if
        it exceeds `patience`. `anew` bypasses the statement cache, because a cached statement keeps reading the tables
        that its names referred to when it was prepared."""
        self.sandbox.close(writable)
        self.counted_bytes = 0
        self.limit(apsw.SQLITE_LIMIT_LENGTH, _SHORT_VALUE_BYTES if self.patience.is_limited else _VALUE_BYTES)
        try:
            return collected(self.execute(sql, params, prepare_flags=USER_TEXT, can_cache=not anew))
        except BaseException as error:
            # A new cursor keeps the remains of the failed statement away from the next one.
            self.cursor.close(True)
            self.cursor = self.db.cursor()
            self.execute = self.cursor.execute
            if self.patience.is_limited and isinstance(error, (apsw.InterruptError, apsw.TooBigError)):
                raise TakesLong from error
            if isinstance(error, Exception) and not isinstance(error, (*FAULTS, TakesLong)):
                raise fault(error) from error  # one of our SQL functions raised it
            raise
        finally:
            self.limit(apsw.SQLITE_LIMIT_LENGTH, _OWN_BYTES)
            self.sandbox.closed = False

    def close(self) -> None:
        self.db.close(True)


def open_file(path: Path | None, clock: Callable[[], float], *, reader: bool = False) -> SqliteConnection:
    """Opens a replica's file, or an in-memory database. Raises ReplicaStopped if the file cannot be read."""
    flags = apsw.SQLITE_OPEN_READWRITE | (0 if reader else apsw.SQLITE_OPEN_CREATE)
    try:
        db = apsw.Connection(str(path or ":memory:"), flags=flags, statementcachesize=_STATEMENTS_KEPT)
    except BROKEN as error:
        raise failure(error, path) from error
    try:
        if not reader:
            if path is not None:
                keep_checksums(db)
            db.pragma("journal_mode", "wal")
            db.pragma("synchronous", "NORMAL")
            db.pragma("journal_size_limit", _WAL_KEPT_BYTES)
            db.wal_autocheckpoint(_CHECKPOINT_PAGES)
        db.pragma("cache_size", -(_READER_CACHE_KIB if reader else _WRITER_CACHE_KIB))
        db.pragma("query_only", reader)
        if reader:
            demand_checksums(db)
    except (*BROKEN, ReplicaStopped) as error:
        db.close(True)
        raise failure(error, path) from error
    return SqliteConnection(db, clock)


def keep_checksums(db: apsw.Connection) -> None:
    """Enables checksums for a new file."""
    db.reserve_bytes(reserve=_CHECKSUM_BYTES)


def demand_checksums(db: apsw.Connection, schema: str = "main") -> None:
    """Raises StoreDamaged if checksums are not verified, which means that the file's header is damaged."""
    if db.pragma("checksum_verification", schema=schema) != "1":
        raise StoreDamaged("its store is damaged: its header says that it has no checksums")


def open_beside(path: Path) -> SqliteConnection:
    """Opens an in-memory database with a replica's file attached read-only as `store`."""
    flags = apsw.SQLITE_OPEN_READWRITE | apsw.SQLITE_OPEN_CREATE | apsw.SQLITE_OPEN_URI
    db = apsw.Connection(":memory:", flags=flags, statementcachesize=_STATEMENTS_KEPT)
    db.execute("ATTACH ? AS store", (f"{path.absolute().as_uri()}?mode=ro",))
    db.execute(f"PRAGMA store.cache_size = -{_WRITER_CACHE_KIB}")
    demand_checksums(db, "store")
    return SqliteConnection(db, time.monotonic)


def too_many_bytes() -> TooLarge:
    """Its detail makes the gateway run an UPDATE or a DELETE page by page."""
    return TooLarge("the statement needs too many bytes of rows on one shard at once: split it", detail={"changes": 0})


def collected(found: Iterable[Sequence[Any]]) -> list[list[Any]]:
    """Collects the rows of a result. Raises TooLarge if there are too many rows or bytes."""
    rows: list[list[Any]] = []
    size = 0
    for row in found:
        rows.append(list(row))
        for value in row:
            kind = value.__class__
            size += _size(value) if kind is str else len(value) if kind is bytes else NUMBER_BYTES
        if len(rows) > RESULT_ROWS or size > RESULT_BYTES:
            words = f"a result has at most {RESULT_ROWS} rows and {RESULT_BYTES} bytes, on each shard and altogether"
            raise TooLarge(f"{words} (groups, distinct values and the rows before an OFFSET count): ask for less")
    return rows


def _size(text: str) -> int:
    return len(text) if text.isascii() else len(text.encode())
