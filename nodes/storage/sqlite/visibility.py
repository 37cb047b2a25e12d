"""Decides which versions a snapshot sees in a table with spills (docs/architecture/storage.md#spills).

A *spill* is a batch of a large transaction's writes, which the store installs before the commit, at a timestamp of its
own (spills.py). The versions that it begins and ends count from the transaction's commit on. So a snapshot cannot tell
from `_ts` and `_end` alone whether it sees a version.

A query therefore gets a *floor* instead of the snapshot's timestamp: the last timestamp before the first spill that the
snapshot misses. It sees all changes up to the floor, and asks the SQL function `IS_SEEN` about later ones
(`version_conditions` in nodes/sql/binding.py). Without spills, the floor is the snapshot's timestamp.

    timestamp   20       21      22       23      50          a snapshot at 30 has the floor 20,
                commit   spill   commit   spill   its commit  and sees the commits at 20 and 22

*Invariant*: along the versions of one key, the timestamps from which they count only rise, because a transaction keeps
a row locked until it ends.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing
from typing import Any, NamedTuple

from msgspec.structs import replace

from nodes.sql.fragments import Fragment
from nodes.sql.schema import UNCOMMITTED, TableDef
from nodes.storage.sqlite.connection import SqliteConnection

DISCARDED = b""  # as a transaction's id, it owns the spills that were rolled back
MAX_COMPARED_VERSIONS = 1_000  # `may_differ` looks at no more versions, because it runs on the event loop

_INTERVALS = "SELECT txn, begin, end FROM engine_hidden WHERE table_id = ? AND end > ? ORDER BY end, txn"
_TIMESTAMPS = "SELECT ts FROM engine_spills WHERE txn = ? AND table_id = ?"


class Interval(NamedTuple):
    """Reaches from a transaction's first spill in a table to its commit. Until then, `end` is UNCOMMITTED."""

    txn: bytes
    begin: int
    end: int


class TableSpills:
    """Describes the spills in one table. `intervals` has those of their transactions, in the order of the commits, and
    `by_ts` the interval of each spill. `discarded` has the timestamps of those that wait for their purge.
    """

    def __init__(self) -> None:
        self.intervals: dict[bytes, Interval] = {}
        self.by_ts: dict[int, Interval] = {}
        self.discarded: set[int] = set()

    def add(self, txn: bytes, ts: int) -> None:
        """Notes a spill, which is the first of its transaction unless that has an interval."""
        self.by_ts[ts] = self.intervals.setdefault(txn, Interval(txn, ts, UNCOMMITTED))
        if txn == DISCARDED:
            self.discarded.add(ts)

    def remove(self, ts: int) -> None:
        """Forgets a discarded spill. Their interval may then begin too early, which only lowers a floor."""
        del self.by_ts[ts]
        self.discarded.remove(ts)
        if not self.discarded:
            del self.intervals[DISCARDED]

    def counts_from(self, ts: int) -> int:
        """Returns the commit timestamp of the change that was installed at `ts`, or UNCOMMITTED."""
        interval = self.by_ts.get(ts)
        return ts if interval is None else interval.end

    def floor(self, ts: int, reader: bytes | None = None) -> int:
        """Returns the floor of a snapshot at `ts`, which also sees the spills of the transaction `reader`."""
        floor = ts
        for txn, begin, end in self.intervals.values():
            if begin <= floor and ts < end and txn != reader:
                floor = begin - 1
        return floor


def has_tables(connection: SqliteConnection) -> bool:
    """Returns whether the tables for spills exist, in the schema that the connection's last statement has loaded."""
    return bool(connection.db.table_exists(None, "engine_hidden"))


def intervals_after(connection: SqliteConnection, table: int, ts: int) -> list[Interval]:
    """Returns the table's intervals that end after `ts`, in the order of their ends. Call it in the local transaction
    that reads the rows, after its first statement.
    """
    return [Interval(*row) for row in connection.execute(_INTERVALS, (table, ts))] if has_tables(connection) else []


def spills_after(connection: SqliteConnection, table: int, ts: int) -> TableSpills:
    """Returns the table's spills that were not committed by `ts`. Call it like `intervals_after`."""
    spills = TableSpills()
    for interval in intervals_after(connection, table, ts):
        spills.intervals[interval.txn] = interval
        for (spill_ts,) in connection.execute(_TIMESTAMPS, (interval.txn, table)):
            spills.add(interval.txn, spill_ts)
    return spills


def discarded_in(connection: SqliteConnection, table: int) -> TableSpills:
    """Returns only the table's discarded spills. Call it like `intervals_after`."""
    spills = TableSpills()
    if has_tables(connection):
        for (ts,) in connection.execute(f"{_TIMESTAMPS} ORDER BY number", (DISCARDED, table)):
            spills.add(DISCARDED, ts)
    return spills


def timestamps_sql(table: int, txn: bytes | None = None) -> str:
    """Returns a query for the timestamps of the table's spills, or only of those of `txn`."""
    of_txn = "" if txn is None else f" AND txn = x'{txn.hex()}'"
    return f"SELECT ts FROM engine_spills WHERE table_id = {table}{of_txn}"


class Snapshot:
    """Lets the connection's queries within a `with` block read these tables as of `ts`, and gives the block the floor
    that they must get. They also see the spills of the transaction `reader`.
    """

    __slots__ = ("_connection", "_reader", "_tables", "_ts")

    def __init__(
        self, connection: SqliteConnection, tables: Sequence[TableSpills], ts: int, reader: bytes | None = None
    ) -> None:
        self._connection = connection
        self._tables = tables
        self._ts = ts
        self._reader = reader

    def __enter__(self) -> int:
        floor = self._ts
        for table in self._tables:
            if table.intervals:
                self._connection.is_seen = self._sees
                floor = min(floor, table.floor(self._ts, self._reader))
        return floor

    def __exit__(self, kind: object, error: object, traceback: object) -> None:
        self._connection.is_seen = None

    def _sees(self, ts: int) -> bool:
        """Returns whether it sees the change that was installed at `ts`."""
        for table in self._tables:
            if (interval := table.by_ts.get(ts)) is not None:
                return interval.end <= self._ts or interval.txn == self._reader
        return ts <= self._ts


def with_floor(fragment: Fragment, floor: int) -> Fragment:
    """Returns a fragment that has a `reader` as an ordinary one, with its last parameter.

    Only the local transaction that reads the rows can know the floor, because further spills may arrive until then.
    """
    return replace(fragment, params=[*fragment.params, floor], reader=b"")


def versions_sql(table: TableDef, depth: int, limit: int, with_keys: bool = False) -> str:
    """Returns a query for up to `limit` versions under a key prefix, whose `depth` values are its parameters.

    Its rows have `_ts`, `_end` or NULL, and perhaps the key. The versions of a full key come newest first.
    """
    keys = [table.columns[position].sql for position in table.primary_key]
    condition = " AND ".join([f"{key} = ?{number}" for number, key in enumerate(keys[:depth], 1)]) or "1"
    key = f", {', '.join(keys)}" if with_keys else ""
    order = " ORDER BY _ts DESC" if depth == len(keys) else ""
    ended = f"SELECT _ts, _end{key} FROM {table.physical}__history WHERE {condition}{order} LIMIT {limit}"
    current = f"SELECT _ts, NULL AS _end{key} FROM {table.physical} WHERE {condition}"
    return f"{current} UNION ALL SELECT * FROM ({ended}) LIMIT {limit}"


def may_differ(
    connection: SqliteConnection, table: TableDef, spills: TableSpills, prefixes: Sequence[Sequence[Any]], ts: int
) -> bool:
    """Returns whether the committed rows under any of the key prefixes differ from those at `ts`, or have too many
    versions to tell.

    One query first passes over the keys whose newest version is older than any change that the snapshot might miss.
    """
    width = len(table.primary_key)
    newest = versions_sql(table, width, 1, with_keys=True)
    floor = spills.floor(ts)
    touched = connection.cursor.executemany(
        f"SELECT * FROM ({newest}) WHERE coalesce(_end, _ts) > ?{width + 1}",
        [(*key, floor) for key in prefixes if len(key) == width],
    )
    suspects = [version[2:] for version in touched] + [prefix for prefix in prefixes if len(prefix) < width]
    return any(_may_differ_under(connection, table, spills, prefix, ts) for prefix in suspects)


def _may_differ_under(
    connection: SqliteConnection, table: TableDef, spills: TableSpills, prefix: Sequence[Any], ts: int
) -> bool:
    is_row = len(prefix) == len(table.primary_key)
    count = 0
    with closing(connection.db.execute(versions_sql(table, len(prefix), MAX_COMPARED_VERSIONS), prefix)) as versions:
        for began_at, ended_at in versions:
            begin = spills.counts_from(began_at)
            end = UNCOMMITTED if ended_at is None else spills.counts_from(ended_at)
            if (begin <= ts < end) != (begin < end == UNCOMMITTED):
                return True
            if is_row and begin <= ts:  # a hot row has a long history, whose older versions do not matter
                return False
            count += 1
    return count == MAX_COMPARED_VERSIONS
