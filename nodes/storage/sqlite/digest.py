"""Computes a digest of rows as of a timestamp, so that nodes/replicas/consistency_check.py can compare replicas.

It hashes the versions that a snapshot at that timestamp sees, in key order, each with its commit timestamp `_ts`. These
may be current or in the table's history (layout.py). A table that is not *materialized*, and so does not exist in
SQLite yet (tables.py), counts as empty, because replicas materialize tables at different times.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence

import msgspec

from nodes.core.engine import Digest, TableRange
from nodes.sql.binding import version_conditions
from nodes.storage.sqlite.connection import SqliteConnection
from nodes.storage.sqlite.visibility import Snapshot, spills_after
from txstore.errors import SnapshotTooOld
from txstore.protocol.quoting import quote

# These limit what one digest covers. That much was measured at 5 ms of a worker's CPU time.
PART_ROWS = 2_000
PART_BYTES = 1 << 20

_encode = msgspec.msgpack.Encoder().encode


def digest_at(connection: SqliteConnection, tables: Sequence[TableRange], ts: int) -> Digest:
    """Returns the digest of the first rows of these ranges as of `ts`, and where it ends. It ends with the row that
    reaches PART_ROWS or PART_BYTES. Raises SnapshotTooOld if the history at `ts` is no longer kept, or apsw.Error.
    """
    connection.execute("BEGIN")
    try:
        ((horizon,),) = connection.execute("SELECT horizon FROM engine_marks")
        if ts < horizon:
            raise SnapshotTooOld(f"the snapshot at {ts} is too old: history is kept from {horizon} on")
        return _digest(connection, tables, ts)
    finally:
        connection.execute("ROLLBACK")


def _digest(connection: SqliteConnection, tables: Sequence[TableRange], ts: int) -> Digest:
    hasher = hashlib.blake2b(digest_size=16)
    row_count = 0
    size = 0
    for index, table in enumerate(tables):
        if not list(connection.execute("SELECT 1 FROM engine_tables WHERE id = ? AND laid_out", (table.table,))):
            continue
        key_width = len(table.keys)
        with Snapshot(connection, [spills_after(connection, table.table, ts)], ts) as floor:
            for row in connection.execute(_rows_of(table), (floor, PART_ROWS - row_count, *table.after)):
                encoded = _encode((table.table, row))
                hasher.update(encoded)
                row_count = row_count + 1
                size = size + len(encoded)
                if row_count >= PART_ROWS or size >= PART_BYTES:
                    return Digest(hasher.digest(), index, tuple(row[:key_width]))
    return Digest(hasher.digest(), len(tables))


def _rows_of(table: TableRange) -> str:
    """Returns a query whose rows begin with their key. It takes the timestamp, a row limit, and `table.after`."""
    keys = ", ".join(map(quote, table.keys))
    columns = ", ".join([keys, "_ts", *map(quote, table.columns)])
    placeholders = ", ".join(f"?{number + 3}" for number in range(len(table.after)))
    after_key = f" AND ({keys}) > ({placeholders})" if placeholders else ""
    order = ", ".join(str(number + 1) for number in range(len(table.keys)))
    is_current, was_current = version_conditions("?1")
    return (
        f"SELECT {columns} FROM {quote(table.physical)} WHERE {is_current}{after_key} UNION ALL "
        f"SELECT {columns} FROM {quote(table.physical + '__history')} WHERE {was_current}{after_key} "
        f"ORDER BY {order} LIMIT ?2"
    )
