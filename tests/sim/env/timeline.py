"""Implements virtual time as a heap of callbacks. Nothing else in the simulator waits.

*Invariants*: callbacks that are due at the same time run in the order of scheduling, and time never goes back.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable

SECOND = 1_000_000  # the unit is a microsecond
MS = 1_000


class Timeline:
    """`at` schedules a callback, and `run_until` runs all callbacks that are due by the given time."""

    def __init__(self) -> None:
        self.now = 0
        self._planned: list[tuple[int, int, Callable[[], None]]] = []
        self._count = 0

    def at(self, delay: int, callback: Callable[[], None]) -> None:
        self._count += 1
        heapq.heappush(self._planned, (self.now + max(0, delay), self._count, callback))

    def run_until(self, end: int) -> None:
        planned = self._planned
        while planned and planned[0][0] <= end:
            self.now, _, callback = heapq.heappop(planned)
            callback()
        self.now = end
