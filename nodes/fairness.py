"""Shares time among users, as in fair queueing (Demers, Keshav and Shenker, 1989).

Using time puts a user in debt, and all debtors share one rate of repayment in equal parts. So many heavy users get no
more time than a single one. Nodes account for their worker processes in this way, and the web server for its threads
(monitoring/server/web/admission.py).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Set

WORKER_SHARE = 0.5  # all users of workers together repay this many seconds each second
REPAY_INTERVAL_S = 0.05  # the least time between two repayments
HEAVY_S = 0.25  # a user with more debt is heavy
MAX_WORKER_DEBT_S = 2.5  # a lone heavy user who rests is light again within five seconds
# A user who is not heavy is interactive after INTERACTIVE_TASKS tasks in a row that took at most INTERACTIVE_S each.
INTERACTIVE_TASKS = 10
INTERACTIVE_S = 0.03


class UsageLedger:
    """Keeps each user's debt in seconds, and forgives what exceeds `max_debt_s`."""

    def __init__(self, max_debt_s: float) -> None:
        self.debts: dict[Hashable, float] = {}
        self._max_debt_s = max_debt_s

    def debt(self, user: Hashable) -> float:
        return self.debts.get(user, 0.0)

    def add(self, user: Hashable, seconds: float) -> None:
        self.debts[user] = min(self.debts.get(user, 0.0) + seconds, self._max_debt_s)

    def repay(self, seconds: float, privileged: Set[Hashable] = frozenset()) -> None:
        """Reduces the debts of the `privileged` users by `seconds` in all, and those of the others by as much again.

        The web server's admins are privileged, so that other users' load does not slow their repayment.
        """
        privileged_debts = {user: self.debts.pop(user) for user in self.debts.keys() & privileged}
        self.debts = repaid(self.debts, seconds) | repaid(privileged_debts, seconds)


def repaid(debts: dict[Hashable, float], seconds: float) -> dict[Hashable, float]:
    """Returns the debts that are left after `seconds` are shared with max-min fairness: a small debtor leaves more to
    others.

    For example, 3 seconds reduce debts of 0.5, 2 and 4 by 0.5, 1.25 and 1.25.
    """
    left = {}
    for index, (user, debt) in enumerate(sorted(debts.items(), key=lambda item: item[1])):
        part = min(debt, seconds / (len(debts) - index))
        seconds -= part
        if debt > part:
            left[user] = debt - part
    return left


class WorkerUsage(UsageLedger):
    """Classifies users by the time for which they have used a node's workers, so that the pool can favour short tasks.

    The pool's "users" are its flows: one user's scans and other tasks count apart (`Flow` in nodes/workers/pool.py).
    All times are in seconds.
    """

    def __init__(self, now: float) -> None:
        super().__init__(MAX_WORKER_DEBT_S)
        self._paid_at = now
        self._short_in_a_row = Counter[Hashable]()

    def is_heavy(self, user: Hashable) -> bool:
        return self.debt(user) > HEAVY_S

    def is_interactive(self, user: Hashable) -> bool:
        return self._short_in_a_row[user] >= INTERACTIVE_TASKS and not self.is_heavy(user)

    def charge(self, user: Hashable, seconds: float, now: float) -> None:
        """Adds the `seconds` of one task to the user's debt, and counts whether the task was short."""
        self.pay(now)
        self.add(user, seconds)
        self._short_in_a_row[user] = self._short_in_a_row[user] + 1 if seconds <= INTERACTIVE_S else 0

    def pay(self, now: float) -> None:
        """Reduces the debts for the time since the last payment."""
        if now - self._paid_at >= REPAY_INTERVAL_S:
            self.repay((now - self._paid_at) * WORKER_SHARE)
            self._paid_at = now
