"""Shrinks a failing schedule by leaving events out as long as the same invariant fails.

The shrinker tries chunks of events, from all of them down to single ones, and then does the same with the parts of the
remaining events. It repeats this until nothing more can go. Each try is a whole run. An event keeps its random numbers
(schedule.py), but nodes draw delays as they send. A try can therefore miss the failure, and the result is small but not
minimal. See Zeller and Hildebrandt, Simplifying and Isolating Failure-Inducing Input.

*Invariant*: the returned report has failed the same invariant in a run of exactly its command.
"""

from __future__ import annotations

from collections.abc import Callable

from tests.sim.report import Report
from tests.sim.schedule import EventId
from tests.sim.simulation import simulate

MAX_RUNS = 60  # these take about a minute


class Shrinker:
    """`report` is the smallest failing run so far, and `runs` counts the tries."""

    def __init__(self, report: Report, max_runs: int, run: Callable[..., Report] = simulate) -> None:
        assert report.invariant, "only a failing run is shrunk"
        self.report = report
        self.runs = 0
        self._run = run
        self._max_runs = max_runs

    def shrink(self) -> Report:
        size = -1
        while size != len(self.report.events):
            size = len(self.report.events)
            self._reduce(self._events)
            self._reduce(self._parts)
        return self.report

    def _events(self) -> list[EventId]:
        """Returns the events latest first, so that those after the failure are removed quickly."""
        events = sorted(self.report.events, key=lambda event: event.due, reverse=True)
        return [event.number for event in events if len(event.number) == 1]

    def _parts(self) -> list[EventId]:
        return [event.number for event in self.report.events if len(event.number) > 1]

    def _reduce(self, candidates: Callable[[], list[EventId]]) -> None:
        size = len(candidates())
        while size:
            if not self._leave_out_any(candidates, size) or size > 1:
                size //= 2

    def _leave_out_any(self, candidates: Callable[[], list[EventId]], size: int) -> bool:
        """Makes one pass in chunks of `size`, and returns whether it removed any."""
        begin = 0
        any_left_out = False
        while chunk := candidates()[begin : begin + size]:
            if self.runs >= self._max_runs:
                return False
            if self._try(chunk):
                any_left_out = True
            else:
                begin += size
        return any_left_out

    def _try(self, chunk: list[EventId]) -> bool:
        self.runs += 1
        omitted = self.report.without.union(chunk)
        without = frozenset(number for number in omitted if number[:1] not in omitted - {number})
        report = self._run(self.report.seed, self.report.requested_profile, without)
        if report.invariant != self.report.invariant:
            return False
        self.report = report
        return True


def shrink(report: Report, max_runs: int = MAX_RUNS) -> tuple[Report, int]:
    """Returns the report of the smallest failing run found, and the number of tries."""
    shrinker = Shrinker(report, max_runs)
    return shrinker.shrink(), shrinker.runs
