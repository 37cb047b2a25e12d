"""Remembers where a transaction has removed a row and given its key to another (docs/architecture/features.md#undo).

Such a *reinsert* leaves the same versions as an update, so `engine_reinserts` records its key and its timestamp. A
large transaction may remove the row in one spill (spills.py) and insert the other later. That needs no record, because
it leaves a gap between the key's versions, which an update never does.

A store gets the table with its first write. One of txstore 0.5.0 or earlier has versions by then, so the record of the
table 0 says up to which timestamp nothing was recorded.

*Invariant*: a record stays as long as the versions that it is about.
"""

from __future__ import annotations

from typing import Any

from nodes.sql.images import Image
from nodes.sql.schema import UNCOMMITTED, EntryKind, TableDef
from nodes.sql.versions import identity
from nodes.storage.sqlite.connection import SqliteConnection
from nodes.storage.sqlite.layout import Layout
from nodes.storage.sqlite.visibility import TableSpills

GC_BATCH_RECORDS = 1_000
_UNRECORDED = 0  # as a `table_id`, it marks the end of the time without records

_TABLE = """
CREATE TABLE engine_reinserts (table_id INTEGER NOT NULL, key BLOB NOT NULL, ts INTEGER NOT NULL,
    PRIMARY KEY (table_id, key, ts)) STRICT, WITHOUT ROWID;
CREATE INDEX engine_reinserts_by_ts ON engine_reinserts (ts);
"""
_INSERT = "INSERT OR IGNORE INTO engine_reinserts VALUES (?, ?, ?)"
_FIND = "SELECT ts FROM engine_reinserts WHERE table_id = ? AND key = ? AND ts > ? AND ts <= ?"
_ANY_OF_TABLE = "SELECT ts FROM engine_reinserts WHERE table_id = ? LIMIT 1"
_PRUNE = """
DELETE FROM engine_reinserts WHERE (table_id, key, ts) IN (SELECT * FROM engine_reinserts WHERE ts <= ? LIMIT ?)"""


def _has_table(connection: SqliteConnection) -> bool:
    """Returns whether `engine_reinserts` exists, in the schema that the connection's last statement has loaded."""
    return bool(connection.db.table_exists(None, "engine_reinserts"))


def create_table(connection: SqliteConnection, largest_ts: int) -> None:
    """Creates the table if the store lacks it. `largest_ts` is the store's newest commit timestamp."""
    if not _has_table(connection):
        connection.execute(_TABLE)
        connection.execute(_INSERT, (_UNRECORDED, b"", largest_ts))


def record(connection: SqliteConnection, layout: Layout, image: Image, at: int) -> None:
    """Records an image that reinserts its key or changes it. Another row may take the old key, or have had the new."""
    if layout.table.kind == EntryKind.TABLE:
        for key in (image.old_key or [], layout.key_of(image.row or [])):
            connection.execute(_INSERT, (image.table, identity(list(key)), at))


def forget_spill(connection: SqliteConnection, table: int, ts: int) -> None:
    """Deletes the records of the spill at `ts`, which is being undone."""
    connection.execute("DELETE FROM engine_reinserts WHERE ts = ? AND +table_id = ?", (ts, table))


def collect_garbage(connection: SqliteConnection, until: int) -> bool:
    """Deletes some records up to the timestamp `until`. Returns True if more may remain."""
    connection.execute(_PRUNE, (until, GC_BATCH_RECORDS))
    return connection.db.changes() == GC_BATCH_RECORDS


class ReinsertFinder:
    """Tells the reinserts in one table from its updates. Use it after the horizon was read, as in versions.py."""

    def __init__(self, connection: SqliteConnection, table: TableDef, spills: TableSpills) -> None:
        self._connection = connection
        self._spills = spills
        self._first_spills = {interval.end: interval.begin for interval in spills.intervals.values()}
        self._table = table.id
        self._unrecorded_until = UNCOMMITTED
        self._has_records = False
        if _has_table(connection):
            marks = connection.read_within_budget(_ANY_OF_TABLE, [_UNRECORDED])
            self._unrecorded_until = marks[0][0] if marks else 0
            self._has_records = bool(connection.read_within_budget(_ANY_OF_TABLE, [table.id]))
        keys = [table.columns[position].sql for position in table.primary_key]
        has_key = " AND ".join([f"{key} = ?{number}" for number, key in enumerate(keys, 3)])
        history = f"{table.physical}__history"
        successors = [
            f"NOT EXISTS (SELECT 1 FROM {versions} WHERE {has_key} AND _ts = ended._end)"
            for versions in (table.physical, history)
        ]
        # This query takes two timestamps and a key, and finds the ends between them that have no successor.
        self._gap = (
            f"SELECT _end FROM {history} AS ended WHERE {has_key} AND _end > ?1 AND _end < ?2"
            f" AND {' AND '.join(successors)}"
        )

    def is_reinsert(self, key: list[Any], commit_ts: int) -> bool | None:
        """Returns whether a commit that leaves a row at `key` has first removed one there, or None if unknown."""
        earlier_ts = self._first_spills.get(commit_ts, commit_ts) - 1
        if earlier_ts < self._unrecorded_until:
            return None
        read = self._connection.read_within_budget
        removals = read(_FIND, [self._table, identity(key), earlier_ts, commit_ts]) if self._has_records else []
        if commit_ts in self._first_spills:
            removals += read(self._gap, [earlier_ts, commit_ts, *key])
        # Other transactions may have written the key after the first spill.
        return any(self._spills.counts_from(ts) == commit_ts for (ts,) in removals)
