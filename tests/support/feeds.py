"""Checks the pages of a change feed, and replays them."""

from __future__ import annotations

from typing import Any

from txstore.protocol.feed import Changes, RowChange

Rows = dict[Any, dict[str, Any]]


class Replay:
    """Begins with an empty table, whose key is the column `key`. `add` fails for a page that cannot come next."""

    def __init__(self, key: str) -> None:
        self.changes: list[RowChange] = []
        self.rows: Rows = {}
        self.resolved = 0
        self._key = key

    def add(self, page: Changes) -> None:
        for change in page.changes:
            assert change.commit_ts > self.resolved, "it was resolved before"
            assert not self.changes or change.commit_ts >= self.changes[-1].commit_ts, "it is out of order"
            assert self._apply(self.rows, change) == change.before, "a change is missing or repeated"
            self.changes.append(change)
        assert page.resolved >= self.resolved
        self.resolved = page.resolved

    def rows_at(self, ts: int) -> Rows:
        rows: Rows = {}
        for change in self.changes:
            if change.commit_ts <= ts:
                self._apply(rows, change)
        return rows

    def _apply(self, rows: Rows, change: RowChange) -> dict[str, Any] | None:
        """Returns the row that it has replaced."""
        replaced = rows.pop((change.before or change.after)[self._key], None)
        if change.after is not None:
            rows[change.after[self._key]] = change.after
        return replaced
