"""Slows the busiest callers down when they would delay the others.

Python runs one thread at a time, so one caller's work delays all others and the event loop. Each caller has a small
allowance of CPU time for cheap requests. All other CPU time puts it in debt, and a caller with too much debt waits in
its queue. All debtors share one rate of repayment in equal parts, so a crowd of them gets no more than a single one.
That rate shrinks while the loop lags, and otherwise it grows again, as in TCP's congestion control. The users
of the admin have that rate to themselves, so that they can still work during an attack.

*Invariant*: this code runs only on the event loop.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable

from nodes.fairness import repaid

LATE_S = 0.01
LESS, MORE = 0.9, 0.004  # the rate shrinks by this factor for each LATE_S of lag, or else grows by this much
LEAST, MOST = 0.05, 2.0  # CPU seconds per second; password hashes run in parallel, so this can exceed 1
CHEAP_S = 0.01  # the allowance covers only requests that take no longer
ALLOWANCE = 0.1  # a user's CPU seconds per second, which are about 50 point reads
STRANGER_ALLOWANCE = 0.01  # the same for an address without credentials, of which an attacker can have many
LATELY_S = 1.0  # the time constant with which the use of an allowance is forgotten
CREDIT_S = 0.1  # a caller with more debt waits
MOST_DEBT_S = 1.0  # more is forgiven


class Pace:
    """Tracks each caller's CPU time. `clock` returns seconds."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._rate = MOST
        self._noticed_at = clock()
        self._allowed: dict[str, float] = {}  # the recent use of each caller's allowance
        self._debts: dict[str, float] = {}
        self._admins = set[str]()  # the callers whose latest debt is for a page of the admin
        self.is_slowing = False  # there are several callers, and the event loop has lagged recently

    def used(self, caller: str, cpu_s: float, allowance: float = ALLOWANCE, is_admin: bool = False) -> None:
        """Adds the CPU time of one request."""
        allowed = self._allowed.get(caller, 0.0) + cpu_s
        if cpu_s <= CHEAP_S and allowed <= allowance * LATELY_S:
            self._allowed[caller] = allowed
        else:
            self._debts[caller] = min(self._debts.get(caller, 0.0) + cpu_s, MOST_DEBT_S)
            if is_admin:
                self._admins.add(caller)
            else:
                self._admins.discard(caller)

    def may_begin(self, caller: str) -> bool:
        """Returns whether the caller's next request may start now."""
        return self._debts.get(caller, 0.0) <= CREDIT_S or not self.is_slowing

    def notice(self, late_s: float) -> None:
        """Adjusts the rate to the event loop's lag, and repays debts. Call it often while there are requests."""
        rate = self._rate * LESS ** (late_s / LATE_S) if late_s > LATE_S else self._rate + MORE
        self._rate = min(MOST, max(LEAST, rate))
        now = self._clock()
        passed_s, self._noticed_at = now - self._noticed_at, now
        kept = math.exp(-passed_s / LATELY_S)
        self._allowed = {caller: used * kept for caller, used in self._allowed.items() if used > CHEAP_S / 100}
        of_admins = {caller: self._debts.pop(caller) for caller in self._admins & self._debts.keys()}
        self._debts = repaid(self._debts, self._rate * passed_s) | repaid(of_admins, self._rate * passed_s)
        self.is_slowing = self._rate < MOST and len(self._allowed.keys() | self._debts.keys()) > 1
