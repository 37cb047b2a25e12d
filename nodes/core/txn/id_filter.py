"""Filters out lookups of ids that cannot be in a store.

Almost every id that is looked up is newer than almost all stored ones. So the filter keeps the newest ids, and only an
upper bound for the rest.

*Invariant*: there are no false negatives. False positives occur, for example after a rollback or an expiry.
"""

from __future__ import annotations

MAX_RECENT = 4_096


class IdFilter:
    """`newest` is an upper bound for the ids in the store, or b"" if it has none."""

    __slots__ = ("_recent", "_upper_bound")

    def __init__(self, newest: bytes) -> None:
        self._upper_bound = newest
        self._recent: set[bytes] = set()

    def add(self, txn: bytes) -> None:
        if txn > self._upper_bound:
            self._recent.add(txn)
            if len(self._recent) > MAX_RECENT:
                self._upper_bound = max(self._recent)
                self._recent.clear()

    def __contains__(self, txn: bytes) -> bool:
        """Returns False only if the id is certainly not in the store."""
        return txn <= self._upper_bound or txn in self._recent
