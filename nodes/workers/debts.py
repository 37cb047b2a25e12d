"""Decides which lanes are heavy and which are modest, from the time for which they have used helpers.

Using a helper puts a lane in debt. All debtors together pay back SHARE seconds each second, in equal parts. So the
time that light lanes can use does not grow with their number.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable

from nodes.fairness import repaid

SHARE = 0.5
EVERY_S = 0.05  # the least time between two payments
HEAVY_S = 0.25  # a lane with more debt is heavy
MAX_S = 2.5  # more debt is forgiven, so a lone heavy lane that rests is light again within five seconds
MODEST_TASKS, MODEST_S = 10, 0.03  # a lane is modest if none of so many last tasks took longer


class Debts:
    """Times are in seconds. Debts shrink only when `pay` is called."""

    def __init__(self, now: float) -> None:
        self._paid_at = now
        self._debts: dict[Hashable, float] = {}
        self._short_in_a_row = Counter[Hashable]()

    def of(self, lane: Hashable) -> float:
        return self._debts.get(lane, 0.0)

    def is_heavy(self, lane: Hashable) -> bool:
        return self.of(lane) > HEAVY_S

    def is_modest(self, lane: Hashable) -> bool:
        return self._short_in_a_row[lane] >= MODEST_TASKS and not self.is_heavy(lane)

    def charge(self, lane: Hashable, seconds: float, now: float) -> None:
        self.pay(now)
        self._debts[lane] = min(self.of(lane) + seconds, MAX_S)
        self._short_in_a_row[lane] = self._short_in_a_row[lane] + 1 if seconds <= MODEST_S else 0

    def pay(self, now: float) -> None:
        """Pays for the time since the last payment."""
        if now - self._paid_at >= EVERY_S:
            self._debts, self._paid_at = repaid(self._debts, (now - self._paid_at) * SHARE), now
