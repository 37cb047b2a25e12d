"""Slows the busiest callers down when they would delay the others.

Python runs one thread at a time, so one caller's work delays all others and the event loop. While the loop lags, the
CPU budget of all callers shrinks, and otherwise it grows again, as in TCP's congestion control. The budget is divided
by max-min fairness: small callers get all they need, and the others share the rest equally. A caller that has exceeded
its share waits in its queue for a while.

*Invariant*: this code runs only on the event loop.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterable

LATE_S = 0.01
LESS, MORE = 0.9, 0.01
LEAST, MOST = 0.1, 2.0  # CPU seconds per second; password hashes run in parallel, so this can exceed 1
SMALL = 0.1  # a user below this rate (about 50 point reads a second) never waits
SMALL_STRANGER = 0.01  # the same for an address without credentials, of which an attacker can have many
LATELY_S = 1.0  # the time constant with which past usage decays


class Pace:
    """Tracks each caller's CPU time. `clock` returns seconds."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._rate = MOST
        self._share = math.inf
        self._noticed_at = clock()
        self._used: dict[str, float] = {}  # recent CPU seconds, by caller

    def used(self, caller: str, cpu_s: float) -> None:
        """Adds the CPU time of one request."""
        self._used[caller] = self._used.get(caller, 0.0) + cpu_s

    def may_begin(self, caller: str, small: float = SMALL) -> bool:
        """Returns whether the caller's next request may start now."""
        return self._used.get(caller, 0.0) <= max(small, self._share)

    @property
    def is_slowing(self) -> bool:
        """Returns whether there are several callers and the event loop has lagged recently."""
        return self._rate < MOST and len(self._used) > 1

    def notice(self, late_s: float) -> None:
        """Adjusts the budget to the event loop's lag. Call it many times a second while there are requests."""
        self._rate = max(LEAST, self._rate * LESS) if late_s > LATE_S else min(MOST, self._rate + MORE)
        now = self._clock()
        kept = math.exp((self._noticed_at - now) / LATELY_S)
        self._noticed_at = now
        self._used = {caller: used * kept for caller, used in self._used.items() if used > SMALL / 100}
        self._share = math.inf if len(self._used) < 2 else fair_share(self._used.values(), self._rate)


def fair_share(needs: Iterable[float], rate: float) -> float:
    """Returns the cap per caller at which all together use `rate`, or infinity if they need less."""
    ordered = sorted(needs)
    for place, need in enumerate(ordered):
        others = len(ordered) - place
        if need * others > rate:
            return rate / others
        rate -= need
    return math.inf
