"""Holds the locks that a large transaction has moved out of the lock table's memory (locks.py).

They go to a temporary file in numbered *batches*, each lock with the statement that took it. A rollback to a savepoint
leaves the file as it is, and only notes for each batch from which statement on its locks are void. The end of a
statement's short locks is noted likewise. So neither that, nor a rollback, nor the end of the transaction takes longer
with more locks.

Only the leader has the file. Without it, the transaction counts as holding X on everything in its tables. That is the
case if the file fails, and on a new leader until it has ended the transaction.

*Invariant*: `modes_of` never omits a lock that the transaction holds.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from nodes.core.engine import LockFile, StoreBlocked

_NO_STATEMENT = 1 << 63  # exceeds the number of every statement


class SpilledLocks:
    """The spilled locks of one transaction, which are all in these `tables`. A mode is the number of a `Mode`."""

    def __init__(self, file: LockFile | None, tables: Iterable[int] = ()) -> None:
        self.tables = set(tables)
        self._file = file
        self._void_from: list[int] = []  # a statement for each batch
        self.short_batches: list[int] = []  # in these, the locks of the running statement end with it

    def add(self, locks: Sequence[tuple[int, bytes, int, int]], is_short: bool = False) -> None:
        """Adds a batch of (table, key, statement, mode)."""
        batch = len(self._void_from)
        self._void_from.append(_NO_STATEMENT)
        if is_short:
            self.short_batches.append(batch)
        self.tables.update([lock[0] for lock in locks])
        try:
            if self._file is not None:
                self._file.add([(table, key, batch, statement, mode) for table, key, statement, mode in locks])
        except StoreBlocked:
            self.close()

    def modes_of(self, table: int, key: bytes) -> list[int] | None:
        """Returns the modes of its locks on a node of the lock tree, or None if these are unknown."""
        if table not in self.tables:
            return []
        if self._file is None:
            return None
        try:
            locks = self._file.find(table, key) if key else []  # the locks of tables stay in memory
        except StoreBlocked:
            self.close()
            return None
        return [lock[2] for lock in locks if lock[1] < self._void_from[lock[0]]]

    def roll_back(self, statement: int) -> None:
        """Gives up the locks that this statement and the later ones have taken."""
        self._void_from = [min(void_from, statement) for void_from in self._void_from]

    def make_short(self) -> None:
        """Turns all locks that the running statement has spilled so far into short ones."""
        self.short_batches = list(range(len(self._void_from)))

    def release_short(self, statement: int) -> None:
        """Gives up the short locks of the running `statement`."""
        for batch in self.short_batches:
            self._void_from[batch] = min(self._void_from[batch], statement)
        self.short_batches = []

    def close(self) -> None:
        if self._file is not None:
            self._file.close()
            self._file = None
