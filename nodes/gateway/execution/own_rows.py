"""Remembers which rows a transaction has written, so that its later statements need fewer rounds.

A query that meets none of these rows can read a plain snapshot. A row that the transaction has written needs no
snapshot, and no check as the parent of a foreign key (docs/architecture/transactions.md#interactive-transactions).

*Invariants*: every row that the transaction may have written is *touched*. A row is *present* only if it certainly
exists, and the transaction holds at least the lock of an UPDATE on it (NX). For example, `UPDATE … WHERE id = 7` makes
row 7 touched, and also present if it has changed one row. `UPDATE … WHERE balance < 0` touches the whole table, and
makes no row present.
"""

from __future__ import annotations

from collections.abc import Set

from nodes.sql.fragments import Fragment

MAX_KEYS = 2_000  # beyond this many, each write touches its whole table
MAX_KEY_BYTES = 200  # so does a write with a longer key


class OwnRows:
    """Holds the encoded keys of a transaction's touched and present rows, by the ids of their tables."""

    def __init__(self) -> None:
        self._touched: set[tuple[int, bytes]] = set()  # (table id, key); the key b"" stands for all rows
        self._present: dict[int, set[bytes]] = {}

    def on_written(self, fragment: Fragment, row_count: int) -> None:
        """Notes that the fragment has changed `row_count` rows."""
        keys = _keys_of(fragment) if len(self._touched) < MAX_KEYS else []
        for table, _ in fragment.tables:
            self._touched.update([(table, key) for key in keys or [b""]])
            if not fragment.keeps_rows:  # it may have deleted rows, or changed their keys
                self._present.pop(table, None)
            elif row_count == len(keys):  # each of its keys has a row
                self._present.setdefault(table, set()).update(keys)

    def on_undone(self) -> None:
        """Forgets which rows are present. Call it whenever steps are undone or locks are released."""
        self._present.clear()

    def may_meet(self, read: Fragment) -> bool:
        """Returns False if the fragment certainly reads no row that is touched."""
        keys = _keys_of(read)
        return not keys or not self._touched.isdisjoint([(read.tables[0][0], key) for key in [b"", *keys]])

    def cover(self, read: Fragment) -> bool:
        """Returns whether the fragment reads only rows that are present."""
        keys = _keys_of(read)
        return bool(keys) and self.present_in(read.tables[0][0]) >= set(keys)

    def present_in(self, table: int) -> Set[bytes]:
        """Returns the keys of the table's present rows."""
        return self._present.get(table) or frozenset()


def _keys_of(fragment: Fragment) -> list[bytes]:
    """Returns the keys of the fragment's rows, or [] unless it names each of them by a short key."""
    keys = fragment.locked_keys(fragment.tables[0][0]) if fragment.point and len(fragment.tables) == 1 else []
    return keys if keys and all(keys) and max(map(len, keys)) <= MAX_KEY_BYTES else []
