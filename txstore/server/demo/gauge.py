"""Computes throughput and latency for each second of the demo, and the effect of killing a node."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from itertools import pairwise

from txstore.errors import DID_NOT_HAPPEN, HAPPENED
from txstore.server.demo.traffic import Receipt

BEFORE_S, DIP_S = 5, 10
BACK_SHARE = 0.8


@dataclass
class Second:
    """Counts the transfers that ended in one second."""

    committed: int = 0
    latencies_ms: list[float] = field(default_factory=list)

    def quantile_ms(self, share: float) -> float:
        """Returns a latency quantile, or 0 if nothing was committed."""
        ranked = sorted(self.latencies_ms)
        return ranked[int(len(ranked) * share)] if ranked else 0.0


class Gauge:
    """Counts from `begun`, a time of time.monotonic()."""

    def __init__(self, begun: float) -> None:
        self.begun = begun
        self.seconds: list[Second] = []
        self.committed = self.retried = self.unknown = 0
        self.refused: Counter[str] = Counter()
        self._commits: list[float] = []

    def add(self, told: list[Receipt]) -> None:
        for each in told:
            if each.outcome == HAPPENED:
                self._add_commit(each)
            elif each.outcome == DID_NOT_HAPPEN:
                self.refused[each.code] += 1
            else:
                self.unknown += 1

    def reach(self, now: float) -> None:
        """Adds empty seconds up to `now`."""
        while len(self.seconds) <= int(now - self.begun):
            self.seconds.append(Second())

    def per_second(self) -> list[int]:
        """Returns the commits of each completed second."""
        return [second.committed for second in self.seconds[:-1]]

    def _add_commit(self, told: Receipt) -> None:
        self.reach(told.ended)
        second = self.seconds[max(0, int(told.ended - self.begun))]
        second.committed += 1
        second.latencies_ms.append((told.ended - told.begun) * 1000)
        self.committed += 1
        self.retried += told.attempts > 1
        self._commits.append(told.ended)

    def dip(self, killed_at: float, ended: float) -> Dip:
        """Measures the effect of a kill at `killed_at`, up to `ended`. Both are monotonic times."""
        at = int(killed_at - self.begun)
        rates = self.per_second()
        known = rates[max(0, at - BEFORE_S) : at] or [0]
        before = sum(known) / len(known)
        after = rates[at:]
        low = next((place for place, rate in enumerate(after[:DIP_S]) if rate < BACK_SHARE * before), None)
        back = next(
            (place for place, rate in enumerate(after) if rate >= BACK_SHARE * before and place > (low or 0)), None
        )
        commits = sorted([killed_at, *(commit for commit in self._commits if killed_at < commit < ended), ended])
        gap = max((later - earlier for earlier, later in pairwise(commits)), default=0.0)
        return Dip(before, min(after[: DIP_S if back is None else back + 1], default=0), gap, low is not None, back)


@dataclass(frozen=True)
class Dip:
    """Describes the drop in throughput after a kill. `before` and `slowest` are transfers per second, and `gap_s` is
    the longest time without a commit. If throughput `fell` below BACK_SHARE of `before`, it recovered after `back_s`
    seconds (None if it never did)."""

    before: float
    slowest: int
    gap_s: float
    fell: bool
    back_s: int | None

    def __str__(self) -> str:
        words = (
            f"Before the kill {self.before:,.0f} transfers/s. After it {self.gap_s:.2f} s at most without a commit; "
        )
        if not self.fell:
            return f"{words}no second was below {BACK_SHARE:.0%} of the earlier rate."
        words += f"the slowest second had {self.slowest:,}, and "
        if self.back_s is None:
            return f"{words}{BACK_SHARE:.0%} of the earlier rate was not reached again in this time."
        return f"{words}{self.back_s} s after the kill it was back at {BACK_SHARE:.0%} of the earlier rate."
