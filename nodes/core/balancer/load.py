"""Measures the load of a group, and whether a split could divide it."""

from __future__ import annotations

from collections import Counter, deque
from typing import Any

from nodes.core.txn.messages import Decide, Execute, SequenceRequest, SnapshotRead

# These messages count as load.
REQUESTS: frozenset[type] = frozenset((Execute, SnapshotRead, SequenceRequest, Decide))
SAMPLE_EVERY = 17  # a prime, so that the samples rarely follow the rhythm of an application
SAMPLES_KEPT = 64


class LoadMeter:
    """Counts a group's `requests` on its leader, and samples their keys, so that the balancer can tell a hot key from
    load that a split would divide.

    A sample is the first key or key prefix that a request locks, or b"" if it locks none.
    """

    def __init__(self) -> None:
        self.requests = 0
        self._reported = 0
        self._keys: deque[bytes] = deque(maxlen=SAMPLES_KEPT)

    def count(self, request: Any) -> None:
        self.requests += 1
        if self.requests % SAMPLE_EVERY == 0:
            fragments = request.fragments if isinstance(request, Execute | SnapshotRead) else []
            self._keys.append(next((lock.key for fragment in fragments for lock in fragment.locks if lock.key), b""))

    def take(self) -> int:
        """Returns the number of requests since the last call."""
        count = self.requests - self._reported
        self._reported = self.requests
        return count

    @property
    def is_divisible(self) -> bool:
        """Returns whether a split would divide the load.

        The most frequent key stays in one child, and requests without a key go to both. So more than a third of the
        samples must have other keys. Of 64 samples, 40 for one key and 24 for others are divisible, but 50 and 14 are
        not.
        """
        counts = Counter([key for key in self._keys if key])
        return 3 * (counts.total() - max(counts.values(), default=0)) > len(self._keys)
