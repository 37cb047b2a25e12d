"""Lets a transaction's TRUNCATE of a few rows delete them, instead of replacing their tables.

Test suites truncate hundreds of nearly empty tables after each test. New entries for all of them would take seconds,
and every statement would have to be analysed again.
"""

from __future__ import annotations

from nodes.sql.fragments import Fragment
from nodes.sql.locks import Lock, LockMode
from nodes.sql.plans.gathered import IndexedTable
from nodes.sql.schema import TableDef
from nodes.sql.sizes import bytes_sql

# These limits hold for all shards together. An index counts like a copy of its table.
MAX_DELETED_ROWS = 5_000
MAX_DELETED_BYTES = 2 << 20


def measurement(stored: IndexedTable) -> Fragment:
    """Returns a fragment that locks a table, and counts its rows and their bytes, to find out whether they are few
    enough to delete. It stops after MAX_DELETED_ROWS + 1 rows.

    Its result has one row with these two numbers, both multiplied by the number of indexes plus one. It has no row if
    the table is empty on that shard.
    """
    table = stored.table
    copies = 1 + len(stored.indexes)
    rows = f"SELECT {bytes_sql(table.columns)} AS size FROM {table.physical} LIMIT {MAX_DELETED_ROWS + 1}"
    return _fragment(table, f"SELECT count(*) * {copies}, sum(size) * {copies} FROM ({rows}) HAVING count(*)", False)


def deletions(stored: IndexedTable) -> list[Fragment]:
    """Returns the fragments that delete all rows of a table and of its indexes."""
    return [_fragment(entry, f"DELETE FROM {entry.physical}", True) for entry in (stored.table, *stored.indexes)]


def _fragment(entry: TableDef, sql: str, writes: bool) -> Fragment:
    return Fragment(0, sql, [], [(entry.id, entry.version)], [Lock(entry.id, b"", LockMode.X)], writes, needs_rows=True)
