"""Keeps the definitions that DDL has replaced, and reads the catalog as of a timestamp (docs/architecture/4-engine.md).

*Invariant*: a definition stays until the horizon has passed its end. A catalog is returned completely, or refused.
"""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from nodes.sql.schema import TableDef
from nodes.storage.sqlite.connection import SqliteConnection
from txstore.errors import SnapshotTooOld

FORGOTTEN_AT_ONCE = 100

# The first change of an entry creates this table.
_TABLE = """
CREATE TABLE IF NOT EXISTS engine_replaced (table_id INTEGER NOT NULL, version INTEGER NOT NULL, end INTEGER NOT NULL,
    definition BLOB NOT NULL, PRIMARY KEY (table_id, version)) STRICT"""
_VERSIONS = """
SELECT id, max(version) FROM engine_tables JOIN engine_versions ON table_id = id
WHERE since <= ?1 AND (dropped = 0 OR dropped > ?1) GROUP BY id ORDER BY id"""
_NEWEST = """
SELECT definition FROM engine_tables
WHERE id = ?1 AND ?2 = (SELECT max(version) FROM engine_versions WHERE table_id = ?1)"""
_REPLACED = "SELECT definition FROM engine_replaced WHERE table_id = ? AND version = ?"
_FORGET = "DELETE FROM engine_replaced WHERE rowid IN (SELECT rowid FROM engine_replaced WHERE end <= ? LIMIT ?)"


def keep(connection: SqliteConnection, table: TableDef, end: int) -> None:
    connection.execute(_TABLE)
    row = (table.id, table.version, end, msgspec.msgpack.encode(table))
    connection.execute("INSERT INTO engine_replaced VALUES (?, ?, ?, ?)", row)


def forget(connection: SqliteConnection, horizon: int) -> bool:
    """Deletes some definitions that ended at or below `horizon`. Returns True if more may remain."""
    if not _has_table(connection):
        return False
    connection.execute(_FORGET, (horizon, FORGOTTEN_AT_ONCE))
    return connection.db.changes() == FORGOTTEN_AT_ONCE


def tables_at(connection: SqliteConnection, ts: int, decoded: Mapping[tuple[int, int], TableDef]) -> list[TableDef]:
    """`decoded` has definitions that need not be read again, by id and version. Raises SnapshotTooOld."""
    versions = list(connection.execute(_VERSIONS, (ts,)))
    found = [table for key in versions if (table := decoded.get(key) or _definition(connection, key))]
    ((horizon,),) = connection.execute("SELECT horizon FROM engine_marks")  # last, because it moves before a deletion
    if ts < horizon or len(found) < len(versions):
        raise SnapshotTooOld(f"the snapshot at {ts} is too old: its schema is no longer kept; read at a later time")
    return found


def _definition(connection: SqliteConnection, key: tuple[int, int]) -> TableDef | None:
    rows = list(connection.execute(_NEWEST, key))
    if not rows and _has_table(connection):
        rows = list(connection.execute(_REPLACED, key))
    return msgspec.msgpack.decode(rows[0][0], type=TableDef) if rows else None


def _has_table(connection: SqliteConnection) -> bool:
    """Looks at the schema that the connection's last statement has loaded."""
    return bool(connection.db.table_exists(None, "engine_replaced"))
