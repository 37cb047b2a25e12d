"""Measures two running subjects side by side, by alternating the load between them in short windows.

A machine's speed can change by half within minutes, which affects both windows of a pair alike. A ratio therefore
settles in a minute or two, while separate rounds leave an error of a tenth. The resting side still uses CPU, for
heartbeats for example, and that is deducted from the other's time. A window must be long enough to include deferred
work: nodes write to their stores once a second.
"""

from __future__ import annotations

import os
import time
from typing import Any, NamedTuple, Protocol

from benchmarks import processes
from benchmarks.loadgen import WARM_UP_S, LoadGenerator


class RunningSubject(Protocol):
    def pids(self) -> list[int]: ...
    def arguments(self) -> dict[str, Any]: ...


class Side(NamedTuple):
    subject: RunningSubject
    clients: int


class LoadWindow(NamedTuple):
    """Times are monotonic. `resting` is the share of all cores that the other side used in this window."""

    start: float
    end: float
    resting: float


class WindowResult(NamedTuple):
    """Holds the result of one window."""

    transfers: int
    seconds: float
    resting: float
    failures: dict[str, int]

    @property
    def per_second(self) -> float:
        return self.transfers / self.seconds / (1 - self.resting)


def measure(sides: tuple[Side, Side], rows: int, pairs: int, seconds: float) -> list[tuple[WindowResult, WindowResult]]:
    """Measures `pairs` pairs of windows of `seconds` each. The sides take turns going first."""
    first, second = sides
    with (
        LoadGenerator(first.subject.arguments(), first.clients, rows) as ours,
        LoadGenerator(second.subject.arguments(), second.clients, rows) as theirs,
    ):
        runs = [(ours, second.subject), (theirs, first.subject)]
        for clients, other in runs:
            _window(clients, other, WARM_UP_S)
        windows: tuple[list[LoadWindow], list[LoadWindow]] = ([], [])
        for number in range(pairs):
            for index in (number % 2, 1 - number % 2):
                windows[index].append(_window(*runs[index], seconds))
        done = ours.end(), theirs.end()
    counts = [
        [
            WindowResult(len(results.latencies(start, end)), end - start, resting, results.failures(start, end))
            for start, end, resting in side
        ]
        for results, side in zip(done, windows, strict=True)
    ]
    return list(zip(*counts, strict=True))


def _window(clients: LoadGenerator, other: RunningSubject, seconds: float) -> LoadWindow:
    """Runs the load for one window. The clients are idle before and after it."""
    before = _cpu_s(other)
    start = clients.go()
    time.sleep(seconds)
    end = clients.pause()
    return LoadWindow(start, end, (_cpu_s(other) - before) / (end - start) / (os.cpu_count() or 1))


def _cpu_s(subject: RunningSubject) -> float:
    """Returns the CPU seconds that the subject's processes have used so far."""
    return sum(map(processes.tree_cpu_s, subject.pids()))
