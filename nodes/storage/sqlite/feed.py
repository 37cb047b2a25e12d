"""Reads the changes of a table from its current rows and their history (docs/architecture/17-change-feeds.md).

A commit has changed a key if a version of it begins or ends at the commit's timestamp. The versions that a large
transaction has spilled begin and end within its hidden interval instead (spills.py). In both cases, the change
is what two snapshots see of the key: one just before, and one at the commit.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from nodes.sql.feed import PAGE_BYTES
from nodes.sql.schema import ALL_CHANGES, DELETES, FIRST_ROWS, LAST_ROWS, FeedScan
from nodes.sql.time_budget import MAX_COPIED_ON_LOOP, BudgetExceeded
from nodes.storage.sqlite.connection import SqliteConnection
from nodes.storage.sqlite.layout import COMMITTED
from nodes.storage.sqlite.spills import hidden_between, read_timestamp

ChangedKey = tuple[int, int, list[Any]]
"""Holds the timestamp before a change, its commit timestamp, and its key."""


class ChangeScanner:
    """Works within a local transaction that has read the horizon, on a table that is materialized."""

    def __init__(self, connection: SqliteConnection, table: int, scan: FeedScan) -> None:
        self._connection = connection
        self._table = table
        self._scan = scan
        self._keys = ", ".join(scan.keys)
        self._history = f"{scan.table}__history"
        columns = ", ".join(["_ts", *scan.columns])
        same = " AND ".join([f"{key} = ?{number}" for number, key in enumerate(scan.keys, 2)])
        newest = f"SELECT _end, {columns} FROM {self._history} WHERE {same} AND _ts <= ?1 ORDER BY _ts DESC LIMIT 1"
        current = f"SELECT {columns} FROM {scan.table} WHERE {same} AND _ts <= ?1"
        self._version = f"{current} UNION ALL SELECT {columns} FROM ({newest}) WHERE _end > ?1"

    def read(self, ts: int) -> tuple[list[list[Any]], int]:
        """Returns the first changes up to `ts`, each as [commit timestamp, key, before, after, bytes], and the commit
        timestamp of the next one, or 0. Raises BudgetExceeded."""
        found: list[list[Any]] = []
        total = 0
        budget = self._connection.budget
        versions = self._all(ts) if self._scan.part in (FIRST_ROWS, LAST_ROWS) else self._changed(ts)
        for earlier, commit_ts, key in versions:
            is_first = not found or commit_ts == found[0][0]
            if len(found) == self._scan.limit or total >= (PAGE_BYTES if is_first else self._scan.max_bytes):
                return found, commit_ts
            before, after = self._change(earlier, commit_ts, key)
            size = size_of(key) + size_of(before or ()) + size_of(after or ())
            found.append([commit_ts, key, before, after, size])
            total += size
            if budget.is_limited and (total > MAX_COPIED_ON_LOOP or budget.is_exhausted()):
                raise BudgetExceeded
        return found, 0

    def versions(self, ts: int) -> Iterator[tuple[int, list[Any], list[Any] | None]]:
        """Yields the commit timestamp, the key and the new row of each change. The caller must stop at the limit."""
        for _, commit_ts, key in self._all(ts) if self._scan.part == FIRST_ROWS else self._changed(ts):
            yield commit_ts, key, self._row_at(commit_ts, key)

    def _change(self, earlier: int, commit_ts: int, key: list[Any]) -> tuple[list[Any] | None, list[Any] | None]:
        """Returns as much of a change as belongs to the part. A new identity makes it a delete and an insert."""
        part = self._scan.part
        before = None if part == FIRST_ROWS else self._row_at(earlier, key)
        after = None if part == LAST_ROWS else self._row_at(commit_ts, key)
        if part in (ALL_CHANGES, FIRST_ROWS, LAST_ROWS):
            return before, after
        if before is not None and after is not None and all(before[at] == after[at] for at in self._scan.identity):
            return (None, None) if part == DELETES else (before, after)
        return (before, None) if part == DELETES else (None, after)

    def _all(self, ts: int) -> Iterator[ChangedKey]:
        """Finds the keys of all rows at `ts`, which is the table's first or last timestamp."""
        scan = self._scan
        keys = self._keys
        commit_ts = ts if scan.part == FIRST_ROWS else ts + 1
        ts = read_timestamp(self._connection, self._table, ts)  # the transaction that ends a table may have written it
        rest = f" AND ({keys}) > ({self._placeholders()})" if scan.key else ""
        parts = [
            f"SELECT {keys} FROM {scan.table} WHERE _ts <= ?1{rest}",
            f"SELECT {keys} FROM {self._history} WHERE _ts <= ?1 AND +_end > ?2{rest}",
        ]
        if scan.ts < commit_ts:
            for row in self._first(parts, len(scan.keys), [ts, ts, *scan.key]):
                yield ts, commit_ts, list(row)

    def _changed(self, ts: int) -> Iterator[ChangedKey]:
        after = self._scan.ts
        for begin, end in hidden_between(self._connection, self._table, after, ts):
            yield from self._committed(after, begin - 1)
            if end > ts:
                return
            yield from self._spilled(begin, end)
            after = end
        yield from self._committed(after, ts)

    def _committed(self, after: int, until: int) -> list[ChangedKey]:
        """Finds the keys through the indexes of the timestamps."""
        scan = self._scan
        keys = self._keys
        sources = [
            ("_ts", f"{scan.table} WHERE {COMMITTED}"),
            ("_ts", f"{self._history} WHERE _end > ?1"),
            ("_end", f"{self._history} WHERE true"),
        ]
        parts = []
        for ts, source in sources[-1:] if scan.part == DELETES else sources:
            rest = f" AND ({ts}, {keys}) > ({scan.ts + 1}, {self._placeholders()})" if scan.key else ""
            parts.append(f"SELECT {ts}, {keys} FROM {source} AND {ts} > ?1 AND {ts} <= ?2{rest}")
        rows = self._first(parts, 1 + len(scan.keys), [after, until, *scan.key])
        return [(row[0] - 1, row[0], list(row[1:])) for row in rows]

    def _spilled(self, begin: int, end: int) -> list[ChangedKey]:
        """Each page reads the index entries of the whole transaction, but never the rest of the table."""
        scan = self._scan
        keys = ", ".join([f"+{key}" for key in scan.keys])  # this keeps SQLite from walking along the primary key
        key = scan.key if end == scan.ts + 1 else []
        rest = f" AND ({keys}) > ({self._placeholders()})" if key else ""
        superseded = "_end >= ?1 AND _ts <= ?2 AND (_ts >= ?1 OR _end <= ?2)"
        parts = [
            f"SELECT {keys} FROM {scan.table} WHERE {COMMITTED} AND _ts BETWEEN ?1 AND ?2{rest}",
            f"SELECT DISTINCT {keys} FROM {self._history} WHERE {superseded}{rest}",
        ]
        parts = parts[-1:] if scan.part == DELETES else parts
        return [(begin - 1, end, list(row)) for row in self._first(parts, len(scan.keys), [begin, end, *key])]

    def _placeholders(self) -> str:
        return ", ".join([f"?{number}" for number in range(3, 3 + len(self._scan.key))])

    def _first(self, parts: list[str], width: int, params: list[Any]) -> list[Any]:
        """Returns the first distinct rows of these queries, one more than a page has."""
        first = f"ORDER BY {', '.join(map(str, range(1, width + 1)))} LIMIT {self._scan.limit + 1}"
        return self._connection.read_within_budget(
            " UNION ".join([f"SELECT * FROM ({part} {first})" for part in parts]) + f" {first}", params
        )

    def _row_at(self, ts: int, key: list[Any]) -> list[Any] | None:
        found = self._connection.read_within_budget(self._version, [ts, *key])
        return list(found[0][1:]) if found else None


def size_of(values: Sequence[Any]) -> int:
    return sum([8 + (len(value) if isinstance(value, str | bytes) else 0) for value in values])
