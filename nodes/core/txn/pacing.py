"""Bounds the time that ticks spend on waiting transactions.

A tick looks at all transactions, as for lost messages and deadlocks. With a thousand of them in the queue for one
row, the ticks would leave a busy host no time for the commits. So the more there are, the less often each is seen.
"""

from __future__ import annotations

from collections.abc import Callable

PER_TICK = 16  # on average, a tick looks at this many transactions
MAX_PERIOD_TICKS = 20


class ScanPacer:
    """Says at which ticks one periodic scan runs: at each while it is short, and at least once in MAX_PERIOD_TICKS."""

    def __init__(self) -> None:
        self._skipped = 0

    def is_due(self, count: int) -> bool:
        """Takes the number of transactions that the scan would look at. Call it once for each tick."""
        if self._skipped < min(count // PER_TICK, MAX_PERIOD_TICKS - 1):
            self._skipped += 1
            return False
        self._skipped = 0
        return True


class RollingScan:
    """Spreads a periodic scan over the ticks, for work that need not see all transactions at the same moment.

    A pass takes one tick while it is short, and at most MAX_PERIOD_TICKS.
    """

    def __init__(self, list_txns: Callable[[], list[bytes]]) -> None:
        self._list_txns = list_txns
        self._unseen: list[bytes] = []
        self._per_tick = PER_TICK

    def next_part(self) -> list[bytes]:
        """Returns the transactions to look at in this tick, which may have ended since the pass began.

        A pass begins at the end of the list, where the newcomers are that the last pass has missed.
        """
        if not self._unseen:
            self._unseen = self._list_txns()
            self._per_tick = max(PER_TICK, len(self._unseen) // MAX_PERIOD_TICKS + 1)
        part = self._unseen[-self._per_tick :]
        del self._unseen[-self._per_tick :]
        return part
