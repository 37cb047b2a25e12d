"""Bounds the time that ticks spend on waiting transactions.

A tick looks at all transactions, as for lost messages and deadlocks. With a thousand of them in the queue for one
row, the ticks would leave a busy host no time for the commits. So the more there are, the more ticks are skipped.
"""

from __future__ import annotations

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
