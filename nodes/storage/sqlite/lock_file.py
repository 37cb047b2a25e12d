"""Keeps the row locks of one large transaction in a temporary SQLite database (nodes/core/spilled_locks.py).

SQLite holds the database in its cache, and creates a nameless file in the temporary directory only when that is full.
So closing it frees any number of locks at once, and a crash leaves nothing behind.
"""

from __future__ import annotations

from collections.abc import Sequence

import apsw

from nodes.core.engine import StoreBlocked

_CACHE_KIB = 2_048
_TABLE = """
CREATE TABLE locks (table_id INTEGER, key BLOB, batch INTEGER, statement INTEGER, mode INTEGER,
    PRIMARY KEY (table_id, key, batch, statement, mode)) WITHOUT ROWID"""


class SqliteLockFile:
    """Implements `LockFile` (nodes/core/engine.py)."""

    def __init__(self) -> None:
        self._db = apsw.Connection("")
        self._db.pragma("journal_mode", "off")  # after a failure, the file is not used again
        self._db.pragma("cache_size", -_CACHE_KIB)
        self._db.execute(_TABLE)

    def add(self, locks: Sequence[tuple[int, bytes, int, int, int]]) -> None:
        try:
            self._db.execute("BEGIN")
            self._db.executemany("INSERT INTO locks VALUES (?, ?, ?, ?, ?)", locks)
            self._db.execute("COMMIT")
        except apsw.Error as error:
            raise StoreBlocked(f"a temporary file for locks cannot be written: {error}") from error

    def find(self, table: int, key: bytes) -> list[tuple[int, ...]]:
        sql = "SELECT batch, statement, mode FROM locks WHERE table_id = ? AND key = ?"
        try:
            return list(self._db.execute(sql, (table, key)))
        except apsw.Error as error:
            raise StoreBlocked(f"a temporary file for locks cannot be read: {error}") from error

    def close(self) -> None:
        self._db.close(True)
