"""Records the spills of large transactions, and takes them back (docs/architecture/storage.md#spills).

A large transaction moves its uncommitted writes into the store in numbered batches, its *spills*. A spill is installed
like a commit at its own timestamp, and visibility.py hides it from snapshots. `engine_spills` has that timestamp and
the keys that the spill wrote, and the history has the versions that it replaced. `engine_hidden` has an interval for
each transaction and table, from the first spill to the commit timestamp. The first spill creates both tables.

A rollback *discards* spills: they pass to the transaction DISCARDED, which never commits, and get their timestamps as
numbers. To *purge* a key is to remove its discarded versions, and to make the version before them current again.

A schema change within a transaction is spilled too. It opens intervals for its entries, and tables.py applies it. A
change of privileges opens them for the ids of their definitions instead (`Change.locked_ids`).

*Invariants*: the discarded versions of a key are its newest ones, because a key is purged before it is written. So keys
can be purged in any order. An interval and its history stay until the *horizon*, which is the oldest timestamp at which
a snapshot may still read, has passed its end.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Mapping, Sequence
from typing import Any

import apsw
import msgspec

from nodes.core.engine import SpillInfo
from nodes.sql.gather.indexes import pointer_columns
from nodes.sql.images import Image
from nodes.sql.schema import UNCOMMITTED, Change, TableDef, entry_id
from nodes.storage.sqlite import reinserts
from nodes.storage.sqlite.connection import IS_UNDONE, SqliteConnection
from nodes.storage.sqlite.layout import Layout
from nodes.storage.sqlite.visibility import DISCARDED, discarded_in, has_tables, versions_sql
from txstore.errors import ReplicaStopped

MAX_SEARCHED_VERSIONS = 1_000  # `discarded_keys` looks at no more under one prefix, because it runs on the event loop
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
WHERE end = ? AND txn <> x'' ORDER BY txn, table_id"""
_OPEN_SPILLS = """
SELECT rowid, table_id, keys FROM main.engine_spills WHERE txn IN (SELECT txn FROM main.engine_hidden WHERE end = ?)"""
_DISCARD = """
UPDATE engine_spills SET txn = x'', number = ts WHERE txn = ? AND number > ? RETURNING table_id, ts"""
_HIDE_DISCARDED = """
INSERT INTO engine_hidden VALUES (?, x'', ?, ?) ON CONFLICT DO UPDATE SET begin = min(begin, excluded.begin)"""
_HAS_DISCARDED = "SELECT 1 FROM engine_hidden WHERE table_id = ? AND txn = x''"
_FIRST_DISCARDED = "SELECT ts FROM engine_spills WHERE txn = x'' AND table_id = ? ORDER BY number LIMIT 1"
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


def before_all_hidden(connection: SqliteConnection, ts: int) -> int:
    """Returns `ts`, or the last timestamp before the oldest hidden interval if that is earlier."""
    begins = connection.read("SELECT min(begin) FROM engine_hidden") if has_tables(connection) else []
    return min([ts, *[begin - 1 for (begin,) in begins if begin is not None]])


def spilled(connection: SqliteConnection) -> dict[bytes, SpillInfo]:
    """Returns the transactions whose spills are neither committed nor undone, by id."""
    spills_by_txn: dict[bytes, SpillInfo] = {}
    for txn, table, count in connection.read(_OPEN_TABLES, (UNCOMMITTED,)) if has_tables(connection) else ():
        spills_by_txn.setdefault(txn, SpillInfo(count)).tables.add(table)
    for txn, info in spills_by_txn.items():
        for number, table in connection.read("SELECT number, table_id FROM engine_spills WHERE txn = ?", (txn,)):
            if table == _DDL:
                info.ddl.add(number)
            else:
                info.rows[number] = table
    return spills_by_txn


def discarded(connection: SqliteConnection) -> dict[int, int]:
    """Returns the number of discarded spills in each table that has any."""
    sql = "SELECT table_id, count(*) FROM engine_spills WHERE txn = ? GROUP BY 1"
    return dict(connection.read(sql, (DISCARDED,))) if has_tables(connection) else {}


def hidden_tables(connection: SqliteConnection) -> list[tuple[bytes, int]]:
    """Returns the id of the transaction and that of the entry for each hidden interval, whether it is open or not."""
    rows = connection.read("SELECT txn, table_id FROM engine_hidden") if has_tables(connection) else []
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
    for table in change.ids:
        if list(connection.execute(_HAS_DISCARDED, (table,))):  # a purge may restore rows at any time
            _mark_written(connection, txn, table)


def _record(
    connection: SqliteConnection, txn: bytes, number: int, table: int, ts: int, keys: object, hidden: list[int]
) -> None:
    """Stores what is needed to undo a spill, and opens an interval for each `hidden` table that has none yet."""
    if not has_tables(connection):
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
    """Undoes the transaction's newest spill, which has this `number`. One of rows is discarded, and purged at once.

    Returns the schema change that the caller must undo, which is empty for a spill of rows. Raises ReplicaStopped
    unless the store has the rows that the spill wrote.
    """
    this_spill = "FROM engine_spills WHERE txn = ? AND number = ?"
    records = list(connection.execute(f"SELECT table_id, ts, keys {this_spill}", (txn, number)))
    if not records:
        raise ReplicaStopped(f"{txn.hex()} has no spill {number}")
    ((table, ts, record),) = records
    if table == _DDL:
        connection.execute(f"DELETE {this_spill}", (txn, number))
        # The intervals that this spill has opened go with it.
        connection.execute("DELETE FROM engine_hidden WHERE txn = ? AND begin = ?", (txn, ts))
        return msgspec.msgpack.decode(record, type=SpilledDdl)
    _pass_to_discarded(connection, txn, number - 1)
    removed, restored = purge(connection, table, layouts[table], ts, discarded_in(connection, table).discarded)
    if removed < len(msgspec.msgpack.decode(record)):
        raise ReplicaStopped(f"table {layouts[table].table.name} lacks rows of spill {number} of {txn.hex()}")
    if restored:
        _mark_written(connection, txn, table)
    return SpilledDdl([])


def discard(connection: SqliteConnection, txn: bytes, kept: int) -> None:
    """Discards the transaction's spills after the first `kept`. None of them may be a schema change."""
    for table in _pass_to_discarded(connection, txn, kept):
        _mark_written(connection, txn, table)  # its schema changes may be undone before these rows


def _pass_to_discarded(connection: SqliteConnection, txn: bytes, kept: int) -> list[int]:
    """Gives the transaction's spills after the first `kept` to DISCARDED, and returns their tables."""
    first_spills: dict[int, int] = {}
    for table, ts in list(connection.execute(_DISCARD, (txn, kept))):
        first_spills[table] = min(ts, first_spills.get(table, ts))
    for table, ts in first_spills.items():
        connection.execute("DELETE FROM engine_hidden WHERE table_id = ? AND txn = ? AND begin = ?", (table, txn, ts))
        connection.execute(_HIDE_DISCARDED, (table, ts, UNCOMMITTED))
    return list(first_spills)


def purge(
    connection: SqliteConnection, table: int, layout: Layout | None, ts: int, undone: Container[int]
) -> tuple[int, int]:
    """Purges all keys of the discarded spill at `ts`, and forgets it. `undone` has the timestamps of all such spills.

    The table has no `layout` if it is gone. Returns the counts of `purge_keys`.
    """
    counts = 0, 0
    sql = "DELETE FROM engine_spills WHERE txn = ? AND number = ? RETURNING keys"
    for (record,) in list(connection.execute(sql, (DISCARDED, ts))):
        if layout is not None:
            keys = _changed_keys(connection, layout, ts, msgspec.msgpack.decode(record))
            counts = purge_keys(connection, layout, keys, undone)
    reinserts.forget_spill(connection, table, ts)
    connection.execute("DELETE FROM engine_hidden WHERE table_id = ? AND txn = ?", (table, DISCARDED))
    for (first_ts,) in list(connection.execute(_FIRST_DISCARDED, (table,))):
        connection.execute(_HIDE_DISCARDED, (table, first_ts, UNCOMMITTED))
    return counts


def _changed_keys(connection: SqliteConnection, layout: Layout, ts: int, written: list[Any]) -> list[Any]:
    """Returns the keys that the spill at `ts` has `written`, and those of the rows that it has removed."""
    table = layout.table
    keys = ", ".join([table.columns[position].sql for position in table.primary_key])
    ended = connection.execute(f"SELECT {keys} FROM {table.physical}__history WHERE _end = ?", (ts,))
    return [*written, *ended]


def purge_keys(
    connection: SqliteConnection, layout: Layout, keys: Sequence[Sequence[Any]], undone: Container[int]
) -> tuple[int, int]:
    """Takes back what the spills at the `undone` timestamps have done to these keys.

    Returns how many versions it has removed, and how many it has made current again.
    """
    table = layout.table
    current = table.physical
    history = f"{current}__history"
    columns = ", ".join(["_ts", *[column.sql for column in table.columns]])
    names = [table.columns[position].sql for position in table.primary_key]
    has_key = " AND ".join([f"{name} = ?{number}" for number, name in enumerate(names, 1)])
    is_last = f"{has_key} AND _ts = (SELECT max(_ts) FROM {history} WHERE {has_key}) AND {IS_UNDONE}(_end)"

    distinct = list(dict.fromkeys(map(tuple, keys)))

    def for_each_key(sql: str) -> int:
        changes_before = connection.db.total_changes()
        connection.cursor.executemany(sql, distinct)
        return connection.db.total_changes() - changes_before

    connection.undone = undone
    connection.skips_checks = True  # these rows were checked when they were written
    try:
        removed = for_each_key(f"DELETE FROM {current} WHERE {has_key} AND {IS_UNDONE}(_ts)")
        removed += for_each_key(f"DELETE FROM {history} WHERE {has_key} AND {IS_UNDONE}(_ts)")
        restored = for_each_key(f"INSERT INTO {current} ({columns}) SELECT {columns} FROM {history} WHERE {is_last}")
        if restored:
            for_each_key(f"DELETE FROM {history} WHERE {is_last}")
    finally:
        connection.skips_checks = False
        connection.undone = ()
    if layout.postings is not None:
        layout.postings.refresh(connection.db, distinct)
        layout.postings.prune(connection.db, 0, -1)
    return removed, restored


def discarded_keys(
    connection: SqliteConnection, table: TableDef, prefix: Sequence[Any], undone: Container[int]
) -> list[list[Any]] | None:
    """Returns the keys under a prefix that have versions of the discarded spills at the `undone` timestamps. Returns
    None if there are too many versions to tell.
    """
    is_row = len(prefix) == len(table.primary_key)
    sql = versions_sql(table, len(prefix), 1 if is_row else MAX_SEARCHED_VERSIONS, with_keys=True)
    versions = connection.read(sql, prefix)
    if not is_row and len(versions) == MAX_SEARCHED_VERSIONS:
        return None
    keys = {version[2:]: None for version in versions if version[0] in undone or version[1] in undone}
    return [list(key) for key in keys]


def discarded_entries(
    connection: SqliteConnection, index: TableDef, pointer: Sequence[Any], undone: Container[int]
) -> list[list[Any]]:
    """Works like `discarded_keys` for the entries of an index that point to one row."""
    keys = ", ".join([index.columns[position].sql for position in index.primary_key])
    points = " AND ".join([f"{column.sql} = ?{number}" for number, column in enumerate(pointer_columns(index), 1)])
    current = f"SELECT _ts, {keys} FROM {index.physical} WHERE {points}"
    ended = f"SELECT _end, {keys} FROM {index.physical}__history WHERE {points}"
    versions = connection.read(f"{current} UNION ALL {ended}", pointer)
    return [list(key) for key in {version[1:]: None for version in versions if version[0] in undone}]


def _mark_written(connection: SqliteConnection, txn: bytes, table: int) -> None:
    """Notes in the transaction's schema changes of this table that rows were written. SQLite has stored these rows
    anew, with values for all columns that the transaction has added. So undoing such a change must keep these columns
    as unused *gaps* (layout.py).
    """
    for number, ddl in _ddl_of(connection, txn).items():
        if table in ddl.tables and table not in ddl.written:
            record = msgspec.msgpack.encode(SpilledDdl(ddl.tables, [*ddl.written, table]))
            connection.execute("UPDATE engine_spills SET keys = ? WHERE txn = ? AND number = ?", (record, txn, number))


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
        elif table in filters:
            adapted = msgspec.msgpack.encode([key for key in msgspec.msgpack.decode(record) if filters[table](key)])
        else:  # a rollback has removed the table of a discarded spill
            continue
        db.execute("UPDATE main.engine_spills SET keys = ? WHERE rowid = ?", (adapted, rowid))


def forget_after(connection: SqliteConnection, ts: int) -> None:
    """Deletes the records of all spills that were not committed by `ts`. The caller undoes their rows."""
    if has_tables(connection):
        later = "FROM engine_hidden WHERE end > ?"
        connection.execute(f"DELETE FROM engine_spills WHERE txn IN (SELECT txn {later})", (ts,))
        connection.execute(f"DELETE {later}", (ts,))


def collect_garbage(connection: SqliteConnection, horizon: int) -> bool:
    """Deletes some records of the commits at or below `horizon`. Returns True if more may remain."""
    if not has_tables(connection):
        return False
    connection.execute(_DELETE_SPILLS, (horizon, GC_BATCH_SPILLS))
    if connection.db.changes() == GC_BATCH_SPILLS:
        return True
    connection.execute("DELETE FROM engine_hidden WHERE end <= ?", (horizon,))
    return False
