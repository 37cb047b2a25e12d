"""Counts exactly how many rows a fragment looks at, for EXPLAIN.

SQLite counts only the rows of full scans, so the shards estimate the others (`ShardRows.scanned`). An exact count costs
a call for each row, which only a second run for EXPLAIN pays:

    SELECT rows_counted(), (SELECT count(*) FROM (… FROM t WHERE count_row(_ts) AND (_ts <= ?3 …)), rows_counted()

SQLite tests the conditions of a row in the order in which they are written, so the call precedes all filters.
"""

from __future__ import annotations

import re

from msgspec.structs import replace

from nodes.sql.binding import snapshot_of
from nodes.sql.fragments import Fragment, ShardRows
from nodes.sql.locks import Lock, LockMode
from nodes.sql.pushdown.expressions import last_parameter
from nodes.sql.schema import TableDef
from nodes.sql.values.functions import COUNT_ROW, ROWS_COUNTED

_VERSIONS = re.compile(r"(?<= WHERE )(?=\(_ts <= \?|_end > \?)")  # as `snapshot_of` in binding.py writes it


def search_of_write(write: Fragment, table: TableDef) -> Fragment:
    """Returns a read of a snapshot that counts the rows which an UPDATE or a DELETE of the `table` would find."""
    start, end = write.condition
    condition = write.sql[start:end]
    values = last_parameter(condition)
    sql = f"SELECT count(*) FROM {snapshot_of(table, values + 1)}{condition}"
    locks = [Lock(table.id, b"", LockMode.S)]
    return Fragment(write.statement, "", write.params[:values], write.tables, locks, False, sql, absent=write.absent)


def counting_fragment(fragment: Fragment) -> Fragment:
    """Returns a read of a snapshot that searches as `fragment` does, and whose answer is for `counted_rows`."""
    counting = _VERSIONS.sub(f"{COUNT_ROW}(_ts) AND ", fragment.snapshot_sql)
    sql = f"SELECT {ROWS_COUNTED}(), (SELECT count(*) FROM ({counting})), {ROWS_COUNTED}()"
    return replace(fragment, snapshot_sql=sql, expect_rows=-1)


def counted_rows(answer: ShardRows) -> int:
    """Returns how many rows a `counting_fragment` has looked at. Old versions of rows count too."""
    ((before, _, after),) = answer.rows
    return int(after - before - 1)
