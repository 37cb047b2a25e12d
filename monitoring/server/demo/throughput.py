"""Computes throughput and latency for each second of the demo, and the effect of killing a node."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from itertools import pairwise

from monitoring.server.demo.traffic import TransferResult
from txstore.errors import TxnOutcome

BASELINE_S = 5  # The seconds before the kill that give the usual rate.
DIP_S = 10  # A drop counts only within this many seconds after the kill.
RECOVERED_FRACTION = 0.8


@dataclass
class SecondStats:
    """Counts the transfers that ended in one second."""

    committed: int = 0
    latencies_ms: list[float] = field(default_factory=list)

    def quantile_ms(self, share: float) -> float:
        """Returns a latency quantile, or 0 if nothing was committed."""
        ranked = sorted(self.latencies_ms)
        return ranked[int(len(ranked) * share)] if ranked else 0.0


class ThroughputMeter:
    """Counts the transfers by outcome, and the commits of each second since `started_at`, a time of time.monotonic().

    `refused` counts the transfers that did not happen, by error code.
    """

    def __init__(self, started_at: float) -> None:
        self.started_at = started_at
        self.seconds: list[SecondStats] = []
        self.committed = self.retried = self.unknown = 0
        self.refused: Counter[str] = Counter()
        self._commits: list[float] = []

    def add(self, results: list[TransferResult]) -> None:
        for result in results:
            if result.outcome == TxnOutcome.HAPPENED:
                self._add_commit(result)
            elif result.outcome == TxnOutcome.DID_NOT_HAPPEN:
                self.refused[result.code] += 1
            else:
                self.unknown += 1

    def advance_to(self, now: float) -> None:
        """Adds empty seconds up to `now`."""
        while len(self.seconds) <= int(now - self.started_at):
            self.seconds.append(SecondStats())

    def per_second(self) -> list[int]:
        """Returns the commits of each completed second."""
        return [second.committed for second in self.seconds[:-1]]

    def _add_commit(self, result: TransferResult) -> None:
        self.advance_to(result.ended)
        second = self.seconds[max(0, int(result.ended - self.started_at))]
        second.committed += 1
        second.latencies_ms.append((result.ended - result.started_at) * 1000)
        self.committed += 1
        self.retried += result.attempts > 1
        self._commits.append(result.ended)

    def dip(self, killed_at: float, ended: float) -> ThroughputDip:
        """Measures the effect of a kill at `killed_at`, up to `ended`. Both are monotonic times."""
        kill_second = int(killed_at - self.started_at)
        rates = self.per_second()
        baseline = rates[max(0, kill_second - BASELINE_S) : kill_second] or [0]
        before = sum(baseline) / len(baseline)
        after = rates[kill_second:]
        # Both indexes count the seconds after the kill, and are None if there is no such second.
        first_low = next(
            (index for index, rate in enumerate(after[:DIP_S]) if rate < RECOVERED_FRACTION * before), None
        )
        recovery = next(
            (
                index
                for index, rate in enumerate(after)
                if rate >= RECOVERED_FRACTION * before and index > (first_low or 0)
            ),
            None,
        )
        commits = sorted([killed_at, *(commit for commit in self._commits if killed_at < commit < ended), ended])
        gap = max((later - earlier for earlier, later in pairwise(commits)), default=0.0)
        slowest = min(after[: DIP_S if recovery is None else recovery + 1], default=0)
        return ThroughputDip(before, slowest, gap, first_low is not None, recovery)


@dataclass(frozen=True)
class ThroughputDip:
    """Describes the drop in throughput after a kill. `before` and `slowest` are transfers per second, and `gap_s` is
    the longest time without a commit. If throughput `fell` below RECOVERED_FRACTION of `before`, it recovered after
    `recovery_s` seconds (None if it never did)."""

    before: float
    slowest: int
    gap_s: float
    fell: bool
    recovery_s: int | None

    def __str__(self) -> str:
        message = (
            f"Before the kill {self.before:,.0f} transfers/s. After it {self.gap_s:.2f} s at most without a commit; "
        )
        if not self.fell:
            return f"{message}no second was below {RECOVERED_FRACTION:.0%} of the earlier rate."
        message += f"the slowest second had {self.slowest:,}, and "
        if self.recovery_s is None:
            return f"{message}{RECOVERED_FRACTION:.0%} of the earlier rate was not reached again in this time."
        return (
            f"{message}{self.recovery_s} s after the kill it was back at {RECOVERED_FRACTION:.0%} of the earlier rate."
        )
