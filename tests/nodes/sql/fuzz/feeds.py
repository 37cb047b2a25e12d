"""Keeps a copy of a table from its change feed, as a consumer would."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from txstore.client import Cluster

PAGE_CHANGES = 7


class FeedCopy:
    """Begins with the `rows` that the table has now. `key` has the positions of the primary key's columns, if any."""

    def __init__(self, client: Cluster, table: str, rows: Sequence[list[Any]], key: list[int]) -> None:
        self._client = client
        self._rows = rows
        self._key = key
        self._position = client.changes(table).position

    def drop_key(self) -> None:
        """Call it if the table has lost its primary key, so that rows may now share those values."""
        self._key = []

    def rows_at(self, ts: int, table: str, columns: dict[int, str]) -> list[list[Any]]:
        """Applies all changes, which end by `ts`. `columns` maps the positions of the columns that the table still
        has to their current names. Raises StoreError, or ValueError if a change does not fit the copy."""
        rows = [{at: row[at] for at in columns} for row in self._rows]
        has_key = self._key and columns.keys() >= set(self._key)
        position = self._position
        resolved = 0
        while resolved < ts:
            page = self._client.changes(table, after=position, limit=PAGE_CHANGES)
            position = page.position
            resolved = page.resolved
            for change in page.changes:
                old, new = (
                    None if row is None else {at: row[name] for at, name in columns.items()}
                    for row in (change.before, change.after)
                )
                if old is not None:
                    del rows[list(map(repr, rows)).index(repr(old))]
                if new is not None and has_key and self._key_of(new) in map(self._key_of, rows):
                    raise ValueError(f"{change} overwrites another row")
                rows += [] if new is None else [new]
        return [list(row.values()) for row in rows]

    def _key_of(self, row: dict[int, Any]) -> str:
        return repr([row[at] for at in self._key])
