"""Saves lookups of transaction ids that cannot be in a store, as a Bloom filter would.

Ids begin with their time, and almost every id that is looked up is newer than almost all stored ones. So the filter
keeps the newest ids, and only an upper bound for the rest.

*Invariant*: there are no false negatives. Every id up to the bound is reported as present, so false positives are
common among old ids. Each only costs a lookup.
"""

from __future__ import annotations

MAX_RECENT = 4_096


class IdFilter:
    """Tells whether a store may have a record of a transaction id.

    `newest` is an upper bound for the ids that the store has at the start, or b"" if it has none.
    """

    __slots__ = ("_recent", "_upper_bound")

    def __init__(self, newest: bytes) -> None:
        self._upper_bound = newest
        self._recent: set[bytes] = set()

    def add(self, txn: bytes) -> None:
        """Notes that the store has a record of `txn`. If the recent ids are too many, the upper bound replaces them."""
        if txn > self._upper_bound:
            self._recent.add(txn)
            if len(self._recent) > MAX_RECENT:
                self._upper_bound = max(self._recent)
                self._recent.clear()

    def __contains__(self, txn: bytes) -> bool:
        """Returns False only if the id is certainly not in the store."""
        return txn <= self._upper_bound or txn in self._recent
