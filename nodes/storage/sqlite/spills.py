"""Hides the rows that large transactions have spilled, and undoes their spills (docs/architecture/storage.md#spills).

A large transaction moves its uncommitted writes into the store in numbered batches, its *spills*. A spill is installed
like a commit at its own timestamp. `engine_hidden` has a *hidden interval* `[begin, end)` for each table with spills.
It reaches from the first spill to the commit timestamp, and is open until that is known. A snapshot within the interval
reads the table as it was just before. `engine_spills` has the keys that each spill wrote, and the history has the
versions that it replaced. The first spill creates both tables.

For example, after spills at 21 and 22 and a commit at 50, the snapshots from 21 to 49 read the table at 20.

A schema change within a transaction is spilled too. It opens intervals for its entries, and tables.py applies it. A
change of privileges opens them for the ids of their definitions instead (`Change.locked_ids`), which hides no rows.

*Invariants*: only the interval's transaction writes the table within the interval, because it has the exclusive lock.
Undoing the newest spill restores the rows and the history exactly. An interval and its history stay until the
*horizon*, which is the oldest timestamp at which a snapshot may still read, has passed its end.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import apsw
import msgspec

from nodes.core.engine import SpillInfo
from nodes.sql.images import Image
from nodes.sql.schema import UNCOMMITTED, Change, entry_id
from nodes.storage.sqlite import reinserts
from nodes.storage.sqlite.connection import SqliteConnection
from nodes.storage.sqlite.layout import Layout
from txstore.errors import ReplicaStopped

_DDL = 0  # as the `table_id` of a spill, it marks a schema change
GC_BATCH_SPILLS = 20  # `collect_garbage` deletes this many spills at a time, each with hundreds of keys

_TABLES = """
CREATE TABLE engine_hidden (table_id INTEGER NOT NULL, txn BLOB NOT NULL, begin INTEGER NOT NULL, end INTEGER NOT NULL,
    PRIMARY KEY (table_id, txn)) STRICT, WITHOUT ROWID;
CREATE TABLE engine_spills (txn BLOB NOT NULL, number INTEGER NOT NULL, table_id INTEGER NOT NULL, ts INTEGER NOT NULL,
    keys BLOB NOT NULL, PRIMARY KEY (txn, number)) STRICT;
"""
# The next two queries take UNCOMMITTED, which is the `end` of an open interval. The first one returns each transaction
# and table, with the number of that transaction's newest spill.
_OPEN_TABLES = """
SELECT txn, table_id, (SELECT max(number) FROM engine_spills WHERE txn = hidden.txn) FROM engine_hidden AS hidden
WHERE end = ? ORDER BY txn, table_id"""
_OPEN_SPILLS = """
SELECT rowid, table_id, keys FROM main.engine_spills WHERE txn IN (SELECT txn FROM main.engine_hidden WHERE end = ?)"""
_DELETE_SPILLS = """
DELETE FROM engine_spills WHERE rowid IN (
    SELECT rowid FROM engine_spills WHERE txn IN (SELECT txn FROM engine_hidden WHERE end <= ?) LIMIT ?)"""


class SpilledDdl(msgspec.Struct, array_like=True):
    """Records a spilled schema change, in the column `keys` of `engine_spills`.

    `tables` are the ids of the changed catalog entries. The `written` ones among them have rows that were stored anew
    since the change, so undoing it cannot simply remove the added columns (see `_mark_written`).
    """

    tables: list[int]
    written: list[int] = []


def _has_tables(connection: SqliteConnection) -> bool:
    """Returns whether the tables for spills exist, in the schema that the connection's last statement has loaded."""
    return bool(connection.db.table_exists(None, "engine_hidden"))


def read_timestamp(connection: SqliteConnection, table: int, ts: int) -> int:
    """Returns the timestamp at which a snapshot at `ts` reads the table. Call it in the local transaction that reads
    the rows, after its first statement."""
    return before_hidden(hidden_between(connection, table, ts, ts), ts)


def before_hidden(intervals: list[tuple[int, int]], ts: int) -> int:
    """Returns `ts`, or the last timestamp before the interval that contains it."""
    for begin, end in intervals:
        if begin <= ts < end:
            return begin - 1
    return ts


def hidden_between(connection: SqliteConnection, table: int, after: int, until: int) -> list[tuple[int, int]]:
    """Returns the table's hidden intervals that end after `after` and begin at or before `until`, in order. Like
    `read_timestamp`, it must follow another statement of the local transaction.
    """
    sql = "SELECT begin, end FROM engine_hidden WHERE table_id = ? AND end > ? AND begin <= ? ORDER BY begin"
    return list(connection.execute(sql, (table, after, until))) if _has_tables(connection) else []


def before_all_hidden(connection: SqliteConnection, ts: int) -> int:
    """Returns `ts`, or the last timestamp before the oldest hidden interval if that is earlier."""
    begins = connection.read("SELECT min(begin) FROM engine_hidden") if _has_tables(connection) else []
    return min([ts, *[begin - 1 for (begin,) in begins if begin is not None]])


def spilled(connection: SqliteConnection) -> dict[bytes, SpillInfo]:
    """Returns the transactions whose spills are neither committed nor undone, by id."""
    spills_by_txn: dict[bytes, SpillInfo] = {}
    for txn, table, count in connection.read(_OPEN_TABLES, (UNCOMMITTED,)) if _has_tables(connection) else ():
        spills_by_txn.setdefault(txn, SpillInfo(count)).tables.add(table)
    for txn, info in spills_by_txn.items():
        info.ddl.update(_ddl_of(connection, txn))
    return spills_by_txn


def hidden_tables(connection: SqliteConnection) -> list[tuple[bytes, int]]:
    """Returns the id of the transaction and that of the entry for each hidden interval, whether it is open or not."""
    rows = connection.read("SELECT txn, table_id FROM engine_hidden") if _has_tables(connection) else []
    return [(txn, entry_id(locked)) for txn, locked in rows]


def _ddl_of(connection: SqliteConnection, txn: bytes) -> dict[int, SpilledDdl]:
    """Returns the transaction's spilled schema changes by their numbers."""
    rows = connection.read("SELECT number, keys FROM engine_spills WHERE txn = ? AND table_id = ?", (txn, _DDL))
    return {number: msgspec.msgpack.decode(record, type=SpilledDdl) for number, record in rows}


def hide(
    connection: SqliteConnection, layout: Layout, txn: bytes, number: int, images: Sequence[Image], ts: int
) -> None:
    """Records a spill whose images were just installed, which hides it from snapshots and lets `undo` take it back."""
    keys = [layout.key_of(image.row) for image in images if image.row is not None]
    _record(connection, txn, number, layout.table.id, ts, keys, [layout.table.id])


def hide_ddl(connection: SqliteConnection, txn: bytes, number: int, change: Change, ts: int) -> None:
    """Records a schema change that was just applied."""
    _record(connection, txn, number, _DDL, ts, SpilledDdl(change.ids), change.locked_ids)


def _record(
    connection: SqliteConnection, txn: bytes, number: int, table: int, ts: int, keys: object, hidden: list[int]
) -> None:
    """Stores what is needed to undo a spill, and opens an interval for each `hidden` table that has none yet."""
    if not _has_tables(connection):
        connection.execute(_TABLES)
    for hidden_table in hidden:
        connection.execute(
            "INSERT OR IGNORE INTO engine_hidden VALUES (?, ?, ?, ?)", (hidden_table, txn, ts, UNCOMMITTED)
        )
    row = (txn, number, table, ts, msgspec.msgpack.encode(keys))
    connection.execute("INSERT INTO engine_spills VALUES (?, ?, ?, ?, ?)", row)


def publish_spills(connection: SqliteConnection, txn: bytes, commit_ts: int) -> list[int]:
    """Ends the transaction's hidden intervals at `commit_ts`, and returns the ids of the entries it has redefined."""
    connection.execute("UPDATE engine_hidden SET end = ? WHERE txn = ?", (commit_ts, txn))
    return sorted({table for ddl in _ddl_of(connection, txn).values() for table in ddl.tables})


def undo(connection: SqliteConnection, layouts: Mapping[int, Layout], txn: bytes, number: int) -> SpilledDdl:
    """Undoes the transaction's newest spill, which has this `number`.

    Returns the schema change that the caller must undo, which is empty for a spill of rows. Raises ReplicaStopped
    unless the store has exactly the rows that the spill wrote.
    """
    sql = "DELETE FROM engine_spills WHERE txn = ? AND number = ? RETURNING table_id, ts, keys"
    records = list(connection.execute(sql, (txn, number)))
    if not records:
        raise ReplicaStopped(f"{txn.hex()} has no spill {number}")
    ((table, ts, keys),) = records
    # The intervals that this spill has opened go with it.
    connection.execute("DELETE FROM engine_hidden WHERE txn = ? AND begin = ?", (txn, ts))
    if table == _DDL:
        return msgspec.msgpack.decode(keys, type=SpilledDdl)
    versions = [(*key, ts) for key in msgspec.msgpack.decode(keys)]
    changes_before = connection.db.total_changes()
    connection.cursor.executemany(layouts[table].remove, versions)
    if connection.db.total_changes() - changes_before != len(versions):
        raise ReplicaStopped(f"table {layouts[table].table.name} lacks rows of spill {number} of {txn.hex()}")
    reinserts.forget_spill(connection, table, ts)
    restored = _restore(connection, layouts[table], ts)
    if restored:
        _mark_written(connection, txn, table)
    postings = layouts[table].postings
    if postings is not None:
        postings.refresh(connection.db, [*[version[:-1] for version in versions], *restored])
        postings.prune(connection.db, 0, -1)
    return SpilledDdl([])


def _mark_written(connection: SqliteConnection, txn: bytes, table: int) -> None:
    """Notes in the transaction's schema changes of this table that rows were restored. SQLite has stored these rows
    anew, with values for all columns that the transaction has added. So undoing such a change must keep these columns
    as unused *gaps* (layout.py).
    """
    for number, ddl in _ddl_of(connection, txn).items():
        if table in ddl.tables and table not in ddl.written:
            record = msgspec.msgpack.encode(SpilledDdl(ddl.tables, [*ddl.written, table]))
            connection.execute("UPDATE engine_spills SET keys = ? WHERE txn = ? AND number = ?", (record, txn, number))


def _restore(connection: SqliteConnection, layout: Layout, ts: int) -> list[Any]:
    """Moves the versions that the spill at `ts` has replaced back from the history, and returns their keys."""
    connection.skips_checks = True  # these rows were checked when they were written
    try:
        connection.execute(layout.restore, (ts,))
    finally:
        connection.skips_checks = False
    return list(connection.execute(layout.unarchive, (ts,)))


def adapt_to_copy(db: apsw.Connection, filters: Mapping[int, Callable[[Sequence[Any]], bool]]) -> None:
    """Adapts the records of open spills in the copy that a split makes, so that the copy can undo them.

    The copy has only the keys that pass each table's filter. Its rows were all written anew, so they have values for
    the columns that a rollback would remove.
    """
    has_spills = db.table_exists("main", "engine_spills")
    for rowid, table, record in list(db.execute(_OPEN_SPILLS, (UNCOMMITTED,))) if has_spills else []:
        if table == _DDL:
            tables = msgspec.msgpack.decode(record, type=SpilledDdl).tables
            adapted = msgspec.msgpack.encode(SpilledDdl(tables, written=tables))
        else:
            adapted = msgspec.msgpack.encode([key for key in msgspec.msgpack.decode(record) if filters[table](key)])
        db.execute("UPDATE main.engine_spills SET keys = ? WHERE rowid = ?", (adapted, rowid))


def forget_after(connection: SqliteConnection, ts: int) -> None:
    """Deletes the records of all spills that were not committed by `ts`. The caller undoes their rows."""
    if _has_tables(connection):
        later = "FROM engine_hidden WHERE end > ?"
        connection.execute(f"DELETE FROM engine_spills WHERE txn IN (SELECT txn {later})", (ts,))
        connection.execute(f"DELETE {later}", (ts,))


def collect_garbage(connection: SqliteConnection, horizon: int) -> bool:
    """Deletes some records of the commits at or below `horizon`. Returns True if more may remain."""
    if not _has_tables(connection):
        return False
    connection.execute(_DELETE_SPILLS, (horizon, GC_BATCH_SPILLS))
    if connection.db.changes() == GC_BATCH_SPILLS:
        return True
    connection.execute("DELETE FROM engine_hidden WHERE end <= ?", (horizon,))
    return False
