"""Summarizes failover rounds and compares them with their limits.

This module measures nothing. A write that never succeeded counts as MAX_DOWNTIME_S, which misses every limit.
"""

from __future__ import annotations

import statistics
from dataclasses import dataclass, field

from tests.e2e.faults.failover_clients import PROBES, FailoverTarget

KILL = "kill"
STOP = "stop"
MAX_DOWNTIME_S = 30.0
MEDIAN_S = 1.5
WORST_S = 3.0
MAX_SPURIOUS_ELECTIONS = 1
PHASES = ("election", "recovery", "client")


@dataclass
class FailoverRound:
    """Holds one round's times in seconds. None means that the write never succeeded."""

    number: int
    action: str
    target: FailoverTarget
    shard_s: float | None = None
    transfer_s: float | None = None
    keyed_s: float | None = None
    unkeyed_s: float | None = None
    election_s: float = 0.0
    recovery_s: float = 0.0
    client_s: float = 0.0
    caught_up_s: float = 0.0
    rebalance_s: float = 0.0
    manual_transfers: int = 0  # groups that had to be transferred back by hand
    load: float = 0.0
    violations: list[str] = field(default_factory=list)

    HEADER = (
        f"{'round':>5}  {'loss':12} {'groups':8} {'shard':>7} {'transfer':>8} = {'election':>8} {'recovery':>8} "
        f"{'client':>7}  {'keyed':>7} {'unkeyed':>7} {'caught up':>9} {'spread':>7}  {'load':>5}"
    )

    @property
    def downtime_s(self) -> float:
        """Returns the time of the slower of the two writes that have a limit."""
        return max(
            MAX_DOWNTIME_S if downtime_s is None else downtime_s for downtime_s in (self.shard_s, self.transfer_s)
        )

    def line(self) -> str:
        def seconds(value: float | None) -> str:
            return f"{value:.2f} s" if value is not None else "-"

        groups = f"s{self.target.shard} c{self.target.coordinator}"
        verdict = "" if not self.violations else f"  {len(self.violations)} VIOLATIONS"
        manual = f" ({self.manual_transfers} asked for)" if self.manual_transfers else ""
        return (
            f"{self.number:>5}  {self.action} n{self.target.victim:<6} {groups:8} {seconds(self.shard_s):>7} "
            f"{seconds(self.transfer_s):>8} = {seconds(self.election_s):>8} {seconds(self.recovery_s):>8} "
            f"{seconds(self.client_s):>7}  {seconds(self.keyed_s):>7} {seconds(self.unkeyed_s):>7} "
            f"{seconds(self.caught_up_s):>9} {seconds(self.rebalance_s):>7}  {self.load:>5.2f}{manual}{verdict}"
        )


@dataclass
class SteadyState:
    """Holds the result of full load without faults: `elections` per group, and the mean `load` average."""

    minutes: float
    elections: dict[str, int]
    writes_per_second: float
    load: float
    violations: list[str] = field(default_factory=list)

    @property
    def spurious(self) -> int:
        return sum(self.elections.values())

    def missed(self) -> list[str]:
        """Returns a message if the limit is missed."""
        spurious = f"{self.spurious} needless elections, at most {MAX_SPURIOUS_ELECTIONS} is allowed"
        return [spurious] if self.spurious > MAX_SPURIOUS_ELECTIONS else []

    def line(self) -> str:
        groups = f" ({self.elections})" if self.elections else ""
        return (
            f"full load for {self.minutes:g} minutes: {self.spurious} needless elections{groups}, "
            f"{self.writes_per_second:.0f} writes/s, load {self.load:.2f}"
        )


def format_percentiles(values: list[float]) -> str:
    """Formats the median, the 90th percentile and the maximum."""
    p90 = statistics.quantiles(values, n=10, method="inclusive")[-1] if len(values) > 1 else values[0]
    return f"median {statistics.median(values):.2f} s, p90 {p90:.2f} s, most {max(values):.2f} s"


def by_fault(rounds: list[FailoverRound]) -> dict[str, list[FailoverRound]]:
    """Groups the rounds by fault, adds a group of all rounds, and omits empty groups."""
    chosen = {
        action: [result for result in rounds if action in (result.action, "all")] for action in (KILL, STOP, "all")
    }
    return {f"{action}, {len(subset)} rounds": subset for action, subset in chosen.items() if subset}


def summary(rounds: list[FailoverRound]) -> list[str]:
    """Formats the figures for each fault and for all rounds."""
    lines = []
    for name, chosen in by_fault(rounds).items():
        lines.append(f"{name}: the slower write back {format_percentiles([result.downtime_s for result in chosen])}")
        lines += [
            f"  {kind} {format_percentiles([getattr(result, f'{kind}_s') or MAX_DOWNTIME_S for result in chosen])}"
            for kind in PROBES
        ]
        subset = [result for result in chosen if result.election_s]
        total = sum(result.election_s + result.recovery_s + result.client_s for result in subset)
        for phase in PHASES if subset else ():
            values = [getattr(result, f"{phase}_s") for result in subset]
            lines.append(f"  {phase} {format_percentiles(values)}, {sum(values) / total:.0%} of the time")
    return lines


def missed_limits(rounds: list[FailoverRound]) -> list[str]:
    """Returns a message for each missed limit, per fault and overall."""
    missed = []
    for name, chosen in by_fault(rounds).items():
        downtimes = [result.downtime_s for result in chosen]
        if statistics.median(downtimes) > MEDIAN_S:
            missed.append(f"{name}: median {statistics.median(downtimes):.2f} s, at most {MEDIAN_S} s is allowed")
        if max(downtimes) > WORST_S:
            missed.append(f"{name}: most {max(downtimes):.2f} s, at most {WORST_S} s is allowed")
    return missed
