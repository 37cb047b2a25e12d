"""Runs the workloads on a live cluster for a while, and then checks the history of each.

*Invariants*: a workload that committed nothing or could not run is unknown, never ok. The scratch tables are always
dropped if the cluster allows it.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from random import Random

from monitoring.checks.verdicts import FAIL, OK, UNKNOWN, worst
from monitoring.selfcheck.bank import Bank
from monitoring.selfcheck.checker import check
from monitoring.selfcheck.checker.anomalies import Anomaly
from monitoring.selfcheck.checker.history import DID_NOT_HAPPEN, HAPPENED
from monitoring.selfcheck.checker.history import UNKNOWN as MAY_HAVE_HAPPENED
from monitoring.selfcheck.constraints import ForeignKey, Unique
from monitoring.selfcheck.scratch import Scratch
from monitoring.selfcheck.session import Recorder, Session, WrongRequest
from monitoring.selfcheck.workloads import (
    CausalReverse,
    ListAppend,
    LongFork,
    Predicate,
    Register,
    Workload,
    WriteSkew,
)
from txstore.client import Cluster
from txstore.errors import StoreError

WORKLOADS: dict[str, type[Workload]] = {
    workload.name: workload
    for workload in (ListAppend, Bank, Register, LongFork, CausalReverse, WriteSkew, Predicate, Unique, ForeignKey)
}
OUTCOMES = (HAPPENED, DID_NOT_HAPPEN, MAY_HAVE_HAPPENED)
LOOK_S, PAUSE_S, PROGRESS_EVERY_S = 30.0, 0.05, 0.5
MAX_ANOMALIES = 20
MAX_S, MAX_CLIENTS = 3600, 32

Progress = Callable[[float, int], None]
"""Receives (elapsed seconds, transactions begun so far) while the workloads run."""


def say_nothing(seconds: float, begun: int) -> None:
    """Ignores progress reports."""


@dataclass(frozen=True)
class Wishes:
    """Holds a run's options, and raises ValueError for invalid ones. `clients` is the threads per workload."""

    seconds: float = 10.0
    clients: int = 3
    workloads: Sequence[str] = tuple(WORKLOADS)

    def __post_init__(self) -> None:
        if not 0 < self.seconds <= MAX_S:
            raise ValueError(f"seconds must be above 0 and at most {MAX_S}, not {self.seconds}")
        if not 1 <= self.clients <= MAX_CLIENTS:
            raise ValueError(f"clients of a workload must be from 1 to {MAX_CLIENTS}, not {self.clients}")
        if unknown := [name for name in self.workloads if name not in WORKLOADS]:
            raise ValueError(f"no workload is called {unknown[0]!r}; there are {', '.join(WORKLOADS)}")
        if not self.workloads or len(set(self.workloads)) < len(self.workloads):
            raise ValueError("name at least one workload, and none twice")


@dataclass(frozen=True)
class Finding:
    """Holds one workload's result. `words` is one line, and each of the `anomalies` has several."""

    workload: str
    state: str
    words: str
    happened: int = 0
    did_not_happen: int = 0
    unknown: int = 0
    anomalies: list[str] = field(default_factory=list)


class Player:
    """Runs one workload with its clients. An extra client reads the final state."""

    def __init__(self, cluster: Cluster, scratch: Scratch, workload: Workload, clients: int) -> None:
        self.workload, self.recorder = workload, Recorder()
        self.sessions = [
            Session(cluster, scratch, self.recorder, f"{workload.name} {number}", Random())
            for number in range(1, clients + 2)
        ]
        self.error: Exception | None = None

    def play(self, session: Session, ends_at: float) -> None:
        """Runs until `ends_at`. Any error other than a StoreError stops the workload and appears in the finding."""
        try:
            while time.monotonic() < ends_at and self.error is None:
                with suppress(StoreError):  # the rows are not there yet, so the next step retries
                    self.workload.step(session)
        except Exception as error:
            self.error = error

    def look(self) -> None:
        """Reads the newest groups of rows."""
        deadline = time.monotonic() + LOOK_S
        try:
            for group in range(max(0, self.workload.group - 1), self.workload.group + 1):
                while not self.workload.look(self.sessions[-1], group) and time.monotonic() < deadline:
                    time.sleep(PAUSE_S)
        except WrongRequest as error:
            self.error = error

    def finding(self) -> Finding:
        history = self.recorder.history
        happened, did_not, unknown = (sum(txn.outcome == outcome for txn in history) for outcome in OUTCOMES)

        def found(state: str, words: str, anomalies: Sequence[Anomaly] = ()) -> Finding:
            texts = [str(each) for each in anomalies]
            return Finding(self.workload.name, state, words, happened, did_not, unknown, texts)

        if self.error is not None:
            return found(UNKNOWN, f"was not carried out: {self.error}")
        if not happened:
            return found(UNKNOWN, "no transaction happened")
        anomalies = [*check(history).anomalies, *self.workload.broken()]
        if anomalies:
            names = ", ".join(sorted({anomaly.name for anomaly in anomalies}))
            return found(FAIL, names, anomalies[:MAX_ANOMALIES])
        return found(OK, "no anomaly")


def run(cluster: Cluster, wishes: Wishes, progress: Progress = say_nothing) -> list[Finding]:
    """Returns each workload's finding. Raises StoreError if the tables cannot be created."""
    scratch = Scratch(cluster)
    try:
        scratch.drop_what_others_left()
        players = []
        for name in wishes.workloads:
            scratch.make(WORKLOADS[name].tables)
            players.append(Player(cluster, scratch, WORKLOADS[name](scratch), wishes.clients))
        _play(players, wishes.seconds, progress)
        for player in players:
            player.look()
        return [player.finding() for player in players]
    finally:
        with suppress(StoreError):  # a later run drops them
            scratch.drop()


def _play(players: list[Player], seconds: float, progress: Progress) -> None:
    """Runs all clients at once, until the last one has its answer."""
    begun = time.monotonic()
    threads = [
        threading.Thread(target=player.play, args=[session, begun + seconds], daemon=True)
        for player in players
        for session in player.sessions[:-1]
    ]
    for thread in threads:
        thread.start()
    while alive := [thread for thread in threads if thread.is_alive()]:
        alive[0].join(PROGRESS_EVERY_S)
        progress(time.monotonic() - begun, sum(len(player.recorder.history) for player in players))


def worst_of(findings: Iterable[Finding]) -> str:
    return worst(finding.state for finding in findings)
