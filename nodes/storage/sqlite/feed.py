"""Reads the changes of a table from its current rows and their history (docs/architecture/features.md#change-feeds).

A commit has changed a key if a version of it begins or ends at the commit's timestamp. The versions that a large
transaction has spilled begin and end at the timestamps of its spills instead (spills.py). In both cases, the change
is what two snapshots see of the key: one just before, and one at the commit.

A scan asks for one *part* (`FeedScan.part`): all changes, only the deletes, or only the inserts and updates. A table
that is emptied or copied gets a new id, and so replaces the old one. Then FIRST_ROWS shows all rows of the new one as
inserts, and LAST_ROWS those of the old one as deletes.

The *cursor* is the position after which a page begins: `FeedScan.ts`, and `FeedScan.key` within the next commit.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from nodes.sql.binding import version_conditions
from nodes.sql.feed import PAGE_BYTES
from nodes.sql.fragments import FeedPart, FeedScan
from nodes.sql.time_budget import MAX_COPIED_ON_LOOP, BudgetExceeded
from nodes.storage.sqlite.connection import SqliteConnection
from nodes.storage.sqlite.layout import COMMITTED
from nodes.storage.sqlite.visibility import Interval, Snapshot, spills_after, timestamps_sql

ChangedKey = tuple[int, int, list[Any]]
"""Holds the timestamp before a change, its commit timestamp, and its key."""


class ChangeScanner:
    """Reads one page of a table's changes, ordered by commit timestamp and key.

    It works within a local transaction that has read the horizon, on a table that is materialized (tables.py). `spills`
    are those of the table that were not committed by the cursor.
    """

    def __init__(self, connection: SqliteConnection, table: int, scan: FeedScan) -> None:
        self._connection = connection
        self._table = table
        self._scan = scan
        self._keys = ", ".join(scan.keys)
        self._history = f"{scan.table}__history"
        columns = ", ".join(["_ts", *scan.columns])
        has_key = " AND ".join([f"{key} = ?{number}" for number, key in enumerate(scan.keys, 3)])
        self.spills = spills_after(connection, table, scan.ts)
        has_begun, was_current = version_conditions("?1")
        begun = f"{has_key} AND _ts <= ?2 AND {has_begun}"  # the timestamp lets SQLite skip the later versions
        newest = f"SELECT _end, {columns} FROM {self._history} WHERE {begun} ORDER BY _ts DESC LIMIT 1"
        current = f"SELECT {columns} FROM {scan.table} WHERE {begun}"
        # This query takes the floor and the timestamp of a snapshot, and a key. It returns the version that is seen.
        self._version = f"{current} UNION ALL SELECT {columns} FROM ({newest}) WHERE {was_current}"

    def read(self, ts: int) -> tuple[list[list[Any]], int]:
        """Returns the first changes up to `ts`, each as [commit timestamp, key, before, after, bytes], and the commit
        timestamp of the next one, or 0. Raises BudgetExceeded."""
        changes: list[list[Any]] = []
        total_bytes = 0
        budget = self._connection.budget
        changed_keys = (
            self._all(ts) if self._scan.part in (FeedPart.FIRST_ROWS, FeedPart.LAST_ROWS) else self._changed(ts)
        )
        for earlier_ts, commit_ts, key in changed_keys:
            # The first commit may exceed `max_bytes`, up to PAGE_BYTES, so that a page has it whole if possible.
            is_first_commit = not changes or commit_ts == changes[0][0]
            if len(changes) == self._scan.limit or total_bytes >= (
                PAGE_BYTES if is_first_commit else self._scan.max_bytes
            ):
                return changes, commit_ts
            before, after = self._change(earlier_ts, commit_ts, key)
            size = size_of(key) + size_of(before or ()) + size_of(after or ())
            changes.append([commit_ts, key, before, after, size])
            total_bytes += size
            if budget.is_limited and (total_bytes > MAX_COPIED_ON_LOOP or budget.is_exhausted()):
                raise BudgetExceeded
        return changes, 0

    def versions(self, ts: int, with_old: bool) -> Iterator[tuple[ChangedKey, list[Any] | None, list[Any] | None]]:
        """Yields each changed key with its old row (None unless `with_old`) and its new row (None for a delete), for
        backups (versions.py). The caller must stop after `FeedScan.limit` of them, because the queries find only that
        many keys, so that later changes could be skipped.
        """
        changed_keys = self._all(ts) if self._scan.part == FeedPart.FIRST_ROWS else self._changed(ts)
        for changed in changed_keys:
            earlier_ts, commit_ts, key = changed
            yield changed, self._row_at(earlier_ts, key) if with_old else None, self._row_at(commit_ts, key)

    def _change(self, earlier_ts: int, commit_ts: int, key: list[Any]) -> tuple[list[Any] | None, list[Any] | None]:
        """Returns the row before and after a change, as far as they belong to the scan's part.

        If the row's identity has changed, which is its primary key as users see it, the change counts as a delete and
        an insert.
        """
        part = self._scan.part
        before = None if part == FeedPart.FIRST_ROWS else self._row_at(earlier_ts, key)
        after = None if part == FeedPart.LAST_ROWS else self._row_at(commit_ts, key)
        if part in (FeedPart.ALL_CHANGES, FeedPart.FIRST_ROWS, FeedPart.LAST_ROWS):
            return before, after
        if (
            before is not None
            and after is not None
            and all(before[position] == after[position] for position in self._scan.identity)
        ):
            return (None, None) if part == FeedPart.DELETES else (before, after)
        return (before, None) if part == FeedPart.DELETES else (None, after)

    def _all(self, ts: int) -> Iterator[ChangedKey]:
        """Finds the keys of all rows at `ts`. That is the table's first or last timestamp, or that of a backup's
        snapshot.
        """
        scan = self._scan
        keys = self._keys
        commit_ts = ts if scan.part == FeedPart.FIRST_ROWS else ts + 1
        is_current, was_current = version_conditions("?1")
        after_cursor = f" AND ({keys}) > ({self._placeholders()})" if scan.key else ""
        # The `+` keeps SQLite from using the index on `_end`, so that it reads in key order.
        queries = [
            f"SELECT {keys} FROM {scan.table} WHERE {is_current}{after_cursor}",
            f"SELECT {keys} FROM {self._history} WHERE ?2 AND +{was_current}{after_cursor}",
        ]
        if scan.ts < commit_ts:
            with Snapshot(self._connection, [self.spills], ts) as floor:
                rows = self._first(queries, len(scan.keys), [floor, True, *scan.key])
            for row in rows:
                yield ts, commit_ts, list(row)

    def _changed(self, ts: int) -> Iterator[ChangedKey]:
        """Finds the keys that have changed after the scan's position and up to `ts`. It alternates between ordinary
        commits and those of transactions with spills.
        """
        after = self._scan.ts
        for interval in self.spills.intervals.values():
            if interval.end <= ts:
                yield from self._committed(after, interval.end - 1)
                yield from self._spilled(interval)
                after = interval.end
        yield from self._committed(after, ts)

    def _committed(self, after: int, until: int) -> list[ChangedKey]:
        """Finds the keys that ordinary commits in `(after, until]` have changed, by the timestamps' indexes."""
        scan = self._scan
        keys = self._keys
        # A change begins a version, which is still current or is in the history, or it ends one. Every delete ends one.
        sources = [
            ("_ts", f"{scan.table} WHERE {COMMITTED}"),
            ("_ts", f"{self._history} WHERE _end > ?1"),
            ("_end", f"{self._history} WHERE true"),
        ]
        has_spills = any(after < ts <= until for ts in self.spills.by_ts)
        queries = []
        for ts_column, source in sources[-1:] if scan.part == FeedPart.DELETES else sources:
            after_cursor = f" AND ({ts_column}, {keys}) > ({scan.ts + 1}, {self._placeholders()})" if scan.key else ""
            is_commit = f" AND {ts_column} NOT IN ({timestamps_sql(self._table)})" if has_spills else ""
            in_range = f"{ts_column} > ?1 AND {ts_column} <= ?2"
            queries.append(f"SELECT {ts_column}, {keys} FROM {source} AND {in_range}{is_commit}{after_cursor}")
        rows = self._first(queries, 1 + len(scan.keys), [after, until, *scan.key])
        return [(row[0] - 1, row[0], list(row[1:])) for row in rows]

    def _spilled(self, interval: Interval) -> list[ChangedKey]:
        """Finds the keys that a transaction has changed in its spills and at its commit, as changes of that commit.

        Each page reads the index entries of the whole transaction, but never the rest of the table.
        """
        scan = self._scan
        txn, begin, end = interval
        keys = ", ".join([f"+{key}" for key in scan.keys])  # this keeps SQLite from walking along the primary key
        # The cursor's key counts only if the previous page ended within this commit.
        key = scan.key if end == scan.ts + 1 else []
        after_cursor = f" AND ({keys}) > ({self._placeholders()})" if key else ""
        own = f"({timestamps_sql(self._table, txn)} UNION ALL SELECT ?2)"
        ended = f"SELECT DISTINCT {keys} FROM {self._history} WHERE _end >= ?1 AND"
        queries = [
            f"SELECT {keys} FROM {scan.table} WHERE {COMMITTED} AND _ts >= ?1 AND _ts IN {own}{after_cursor}",
            f"{ended} (+_ts IN {own} OR +_end IN {own}){after_cursor}",
        ]
        if scan.part == FeedPart.DELETES:
            # Every delete ends a version. One that only began here would be found once a later commit has replaced it.
            queries = [f"{ended} _end IN {own}{after_cursor}"]
        return [(end - 1, end, list(row)) for row in self._first(queries, len(scan.keys), [begin, end, *key])]

    def _placeholders(self) -> str:
        """Returns the parameters for the cursor's key, which follow the two timestamps of each query."""
        return ", ".join([f"?{number}" for number in range(3, 3 + len(self._scan.key))])

    def _first(self, queries: list[str], width: int, params: list[Any]) -> list[Any]:
        """Returns the first distinct rows of these queries, ordered by their `width` columns. It reads one more than a
        page has, so that the caller sees where the next page begins.
        """
        order_and_limit = f"ORDER BY {', '.join(map(str, range(1, width + 1)))} LIMIT {self._scan.limit + 1}"
        return self._connection.read_within_budget(
            " UNION ".join([f"SELECT * FROM ({query} {order_and_limit})" for query in queries]) + f" {order_and_limit}",
            params,
        )

    def _row_at(self, ts: int, key: list[Any]) -> list[Any] | None:
        """Returns the row with this key as of `ts`, or None if there was none."""
        with Snapshot(self._connection, [self.spills], ts) as floor:
            rows = self._connection.read_within_budget(self._version, [floor, ts, *key])
        return list(rows[0][1:]) if rows else None  # without `_ts`


def size_of(values: Sequence[Any]) -> int:
    """Estimates the bytes of some values: eight for each, plus the lengths of texts and byte strings."""
    return sum([8 + (len(value) if isinstance(value, str | bytes) else 0) for value in values])
