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
from benchmarks.clients import WARM_UP_S, Clients


class Subject(Protocol):
    def pids(self) -> list[int]: ...
    def arguments(self) -> dict[str, Any]: ...


class Side(NamedTuple):
    subject: Subject
    clients: int


class Window(NamedTuple):
    """Times are monotonic. `resting` is the share of all cores that the other side used in this window."""

    start: float
    end: float
    resting: float


class Count(NamedTuple):
    """Holds the result of one window."""

    transfers: int
    seconds: float
    resting: float
    failures: dict[str, int]

    @property
    def per_second(self) -> float:
        return self.transfers / self.seconds / (1 - self.resting)


def measure(sides: tuple[Side, Side], rows: int, pairs: int, seconds: float) -> list[tuple[Count, Count]]:
    """Measures `pairs` pairs of windows of `seconds` each. The sides take turns going first."""
    first, second = sides
    with (
        Clients(first.subject.arguments(), first.clients, rows) as ours,
        Clients(second.subject.arguments(), second.clients, rows) as theirs,
    ):
        runs = [(ours, second.subject), (theirs, first.subject)]
        for clients, other in runs:
            _window(clients, other, WARM_UP_S)
        windows: tuple[list[Window], list[Window]] = ([], [])
        for number in range(pairs):
            for place in (number % 2, 1 - number % 2):
                windows[place].append(_window(*runs[place], seconds))
        done = ours.end(), theirs.end()
    counts = [
        [
            Count(len(tallies.took(start, end)), end - start, resting, tallies.failures(start, end))
            for start, end, resting in side
        ]
        for tallies, side in zip(done, windows, strict=True)
    ]
    return list(zip(*counts, strict=True))


def _window(clients: Clients, other: Subject, seconds: float) -> Window:
    """Runs the load for one window. The clients are idle before and after it."""
    before = _cpu_s(other)
    start = clients.go()
    time.sleep(seconds)
    end = clients.pause()
    return Window(start, end, (_cpu_s(other) - before) / (end - start) / (os.cpu_count() or 1))


def _cpu_s(subject: Subject) -> float:
    """Returns the CPU seconds that the subject's processes have used so far."""
    return sum(map(processes.family_cpu_s, subject.pids()))
