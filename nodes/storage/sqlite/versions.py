"""Reads pages of the versions of rows and definitions, for backups (docs/architecture/features.md#backups).

It finds the changed rows as a change feed does (feed.py). Unlike that, it also reads sequences, dropped tables, and the
copies that schema changes are filling. The *horizon* is the oldest timestamp whose history the store still keeps.

*Invariant*: the horizon is checked in the local transaction that reads the versions, so a page is complete or refused.
"""

from __future__ import annotations

from functools import lru_cache
from typing import Any

import msgspec

from nodes.sql.fragments import FeedPart, FeedScan
from nodes.sql.schema import CATALOG_TABLE, UNCOMMITTED, EntryKind, TableDef
from nodes.sql.versions import RowConverter, definition_version
from nodes.storage.sqlite.connection import SqliteConnection
from nodes.storage.sqlite.feed import ChangeScanner, size_of
from nodes.storage.sqlite.layout import COMMITTED
from nodes.storage.sqlite.reinserts import ReinsertFinder
from nodes.storage.sqlite.tables import VERSIONS_AT, read_definition
from nodes.storage.sqlite.visibility import intervals_after
from txstore.errors import SnapshotTooOld
from txstore.protocol.versions import CATALOG_SHARD, VersionScan, VersionsPage

# These limit a page. Reading that many rows was measured at 0.7 s.
PAGE_ROWS = 20_000
PAGE_BYTES = 2 << 20
FIRST_PAGE_ROWS = 1_000  # the archiver gives a first page little time

# `_SNAPSHOT` and `_CHANGED` take (until, after), and return (id, version, timestamp, is dropped) for each entry.
# The condition of `_SNAPSHOT` is always true. It only lets both queries take the same parameters.
_SNAPSHOT = f"SELECT *, ?1, false FROM ({VERSIONS_AT}) WHERE ?2 = 0"
_LAST_VERSION = """
SELECT max(version), laid_out FROM engine_tables JOIN engine_versions ON table_id = id WHERE id = ? AND since < ?"""
_CHANGED = """
SELECT table_id, version, since, false FROM engine_versions WHERE since > ?2 AND since <= ?1
UNION ALL SELECT id, (SELECT max(version) FROM engine_versions WHERE table_id = id), dropped, true FROM engine_tables
WHERE dropped > ?2 AND dropped <= ?1"""


class _Cursor(msgspec.Struct, array_like=True):
    """Names the last version of a page, after which the next page continues."""

    table: int = 0
    ts: int = 0
    key: list[Any] = []


def read_versions(connection: SqliteConnection, scan: VersionScan, ts: int, horizon: int) -> VersionsPage:
    """Returns the page of definitions or rows that `scan` asks for, up to the timestamp `ts`.

    Call it within the local transaction that has read the `horizon`. Raises SnapshotTooOld if the history that the scan
    needs is no longer kept.
    """
    if (scan.after or ts) < horizon:
        raise SnapshotTooOld(f"the timestamp {scan.after or ts} is too old, because history is kept from {horizon} on")
    cursor = msgspec.msgpack.decode(scan.cursor, type=_Cursor) if scan.cursor else _Cursor()
    if scan.shard == CATALOG_SHARD:
        return _definitions(connection, scan.after, ts, cursor)
    return _rows(connection, scan, ts, cursor)


def _definitions(connection: SqliteConnection, after: int, until: int, cursor: _Cursor) -> VersionsPage:
    """Returns a page of the definitions that changed in `(after, until]`, or of all at `until` if `after` is 0."""
    page = VersionsPage(until)
    size = 0
    for id, version, ts, is_dropped in sorted(connection.execute(_CHANGED if after else _SNAPSHOT, (until, after))):
        if id == CATALOG_TABLE or (id, ts) <= (cursor.table, cursor.ts):
            continue
        if (entry := read_definition(connection, (id, version))) is None:
            raise SnapshotTooOld(f"the schema at {ts} is no longer kept")
        page.definitions.append(definition_version(entry, ts, bool(is_dropped)))
        size += len(entry.script)
        if size >= PAGE_BYTES:
            page.next = msgspec.msgpack.encode(_Cursor(id, ts))
            break
    return page


def _rows(connection: SqliteConnection, scan: VersionScan, until: int, cursor: _Cursor) -> VersionsPage:
    """Returns a page of the row versions that began or ended in `(scan.after, until]`, or of all rows at `until` if
    `scan.after` is 0.
    """
    page = VersionsPage(until)
    size = 0
    limit = PAGE_ROWS if scan.cursor else min(PAGE_ROWS, FIRST_PAGE_ROWS)
    for id in sorted(scan.tables):
        if id < cursor.table or (scan.after and _is_unchanged(connection, id, scan.after, until)):
            continue
        if (table := _materialized(connection, id)) is None:
            continue
        # `_feed_scan` continues within the commit at `start.ts`, so a new table starts with the first possible commit.
        start = cursor if id == cursor.table else _Cursor(id, scan.after + 1)
        scanner = ChangeScanner(
            connection, id, _feed_scan(table, start, FeedPart.ALL_CHANGES if scan.after else FeedPart.FIRST_ROWS)
        )
        converter = RowConverter(table)
        is_table = table.kind == EntryKind.TABLE
        finder = ReinsertFinder(connection, table, scanner.spills) if scan.after and is_table else None
        for (_, ts, key), old_row, row in scanner.versions(until, scan.with_replaced):
            is_reinsert = False if finder is None or row is None else finder.is_reinsert(key, ts)
            page.rows.append(converter.version(ts if scan.after else until, key, row, is_reinsert))
            if scan.with_replaced:
                page.replaced.append(converter.version(ts, key, old_row).values)
            size += size_of(key) + size_of(old_row or ()) + size_of(row or ())
            if len(page.rows) == limit or size >= PAGE_BYTES:
                # A scan of all rows continues by key alone, so its cursor keeps the timestamp with which it began.
                page.next = msgspec.msgpack.encode(_Cursor(id, ts if scan.after else 1, key))
                return page
    return page


def _is_unchanged(connection: SqliteConnection, id: int, after: int, until: int) -> bool:
    """Returns True only if the table has no changes in `(after, until]`.

    The archiver and the way back of a move ask about all tables again and again, and most are idle. Scanning an idle
    table was measured at 130 µs, and this test at 12 µs.
    """
    rows = list(connection.execute("SELECT definition FROM engine_tables WHERE id = ? AND laid_out", (id,)))
    if not rows or list(connection.execute(_later_version_query(rows[0][0]), (after,))):
        return False
    # The versions of a spill are older than their commit.
    return all(interval.end > until for interval in intervals_after(connection, id, after))


@lru_cache(maxsize=2_000)
def _later_version_query(definition: bytes) -> str:
    """Returns the query that finds a row if any version of this table begins or ends after a timestamp."""
    table = msgspec.msgpack.decode(definition, type=TableDef).physical
    current = f"SELECT 1 FROM {table} WHERE {COMMITTED} AND _ts > ?1"
    return f"{current} UNION ALL SELECT 1 FROM {table}__history WHERE _end > ?1 LIMIT 1"


def _materialized(connection: SqliteConnection, id: int) -> TableDef | None:
    """Returns the last committed definition, which has the columns of all older ones. Returns None if the table is not
    materialized (tables.py), and so has never had a row on this shard.
    """
    ((version, is_materialized),) = connection.execute(_LAST_VERSION, (id, UNCOMMITTED))
    if version is None:
        raise SnapshotTooOld(f"the table with the id {id} is not kept")
    return read_definition(connection, (id, version)) if is_materialized else None


def _feed_scan(table: TableDef, start: _Cursor, part: FeedPart) -> FeedScan:
    """Returns a scan of the table's changes that continues after `start`."""
    columns = [column.sql for column in table.columns]
    keys = [columns[position] for position in table.primary_key]
    return FeedScan(start.ts - 1, start.key, table.physical, keys, columns, PAGE_ROWS, PAGE_BYTES, part)
