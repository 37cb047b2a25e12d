"""Runs the workloads on a live cluster for a while, and then checks the history of each.

This is the *self-check*. A workload (workloads.py) generates transactions on scratch tables, its clients record what
they see (session.py), and checker/ searches that history for violations of strict serializability.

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

from monitoring.checks.states import HealthState, worst
from monitoring.selfcheck.bank import Bank
from monitoring.selfcheck.checker.anomalies import Anomaly
from monitoring.selfcheck.checker.history import Outcome
from monitoring.selfcheck.scratch import ScratchTables
from monitoring.selfcheck.session import HistoryRecorder, RecordingSession, WorkloadBug
from monitoring.selfcheck.workloads import (
    CausalReverse,
    ForeignKeyWorkload,
    ListAppend,
    LongFork,
    Predicate,
    Register,
    UniqueWorkload,
    Workload,
    WriteSkew,
)
from txstore.client import Cluster
from txstore.errors import StoreError

WORKLOADS: dict[str, type[Workload]] = {
    workload.name: workload
    for workload in (
        ListAppend,
        Bank,
        Register,
        LongFork,
        CausalReverse,
        WriteSkew,
        Predicate,
        UniqueWorkload,
        ForeignKeyWorkload,
    )
}
OUTCOMES = (Outcome.HAPPENED, Outcome.DID_NOT_HAPPEN, Outcome.UNKNOWN)
FINAL_READ_TIMEOUT_S = 30.0
PAUSE_S = 0.05
PROGRESS_EVERY_S = 0.5
MAX_ANOMALIES = 20
MAX_S = 3600
MAX_CLIENTS = 32

Progress = Callable[[float, int], None]
"""Receives (elapsed seconds, transactions begun so far) while the workloads run."""


def no_progress(seconds: float, begun: int) -> None:
    """Ignores progress reports."""


@dataclass(frozen=True)
class SelfCheckOptions:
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
class WorkloadResult:
    """Holds one workload's result. `message` is one line, and each of the `anomalies` has several."""

    workload: str
    state: HealthState
    message: str
    happened: int = 0
    did_not_happen: int = 0
    unknown: int = 0
    anomalies: list[str] = field(default_factory=list)


class WorkloadRunner:
    """Runs one workload with its clients. An extra client reads the final state."""

    def __init__(self, cluster: Cluster, scratch: ScratchTables, workload: Workload, clients: int) -> None:
        self.workload = workload
        self.recorder = HistoryRecorder()
        # The last session is the extra one.
        self.sessions = [
            RecordingSession(cluster, scratch, self.recorder, f"{workload.name} {number}", Random())
            for number in range(1, clients + 2)
        ]
        self.error: Exception | None = None

    def run_client(self, session: RecordingSession, ends_at: float) -> None:
        """Runs steps of the workload until the monotonic time `ends_at`, and at least one.

        Any error other than a StoreError stops all clients of the workload, and appears in its result.
        """
        try:
            while self.error is None:
                with suppress(StoreError):  # the rows are not there yet, so the next step retries
                    self.workload.step(session)
                if time.monotonic() >= ends_at:
                    break
        except Exception as error:
            self.error = error

    def final_read(self) -> None:
        """Reads the two newest key sets (the groups of rows in workloads.py), to reveal the writes that no client has
        read yet.
        """
        deadline = time.monotonic() + FINAL_READ_TIMEOUT_S
        try:
            for key_set in range(max(0, self.workload.key_set - 1), self.workload.key_set + 1):
                while not self.workload.final_read(self.sessions[-1], key_set) and time.monotonic() < deadline:
                    time.sleep(PAUSE_S)
        except WorkloadBug as error:
            self.error = error

    def result(self) -> WorkloadResult:
        """Checks the recorded history, and returns the verdict on this workload."""
        # The checker loads networkx, which would cost every Django process 0.3 s and 20 MB.
        from monitoring.selfcheck.checker.dependencies import check

        history = self.recorder.history
        happened, did_not, unknown = (sum(txn.outcome == outcome for txn in history) for outcome in OUTCOMES)

        def result_of(state: HealthState, message: str, anomalies: Sequence[Anomaly] = ()) -> WorkloadResult:
            texts = [str(anomaly) for anomaly in anomalies]
            return WorkloadResult(self.workload.name, state, message, happened, did_not, unknown, texts)

        if self.error is not None:
            return result_of(HealthState.UNKNOWN, f"was not carried out: {self.error}")
        if not happened:
            return result_of(HealthState.UNKNOWN, "no transaction happened")
        anomalies = [*check(history).anomalies, *self.workload.violations()]
        if anomalies:
            names = ", ".join(sorted({anomaly.name for anomaly in anomalies}))
            return result_of(HealthState.FAIL, names, anomalies[:MAX_ANOMALIES])
        return result_of(HealthState.OK, "no anomaly")


def run(cluster: Cluster, options: SelfCheckOptions, progress: Progress = no_progress) -> list[WorkloadResult]:
    """Runs a self-check, and returns each workload's result. Raises StoreError if the tables cannot be created."""
    scratch = ScratchTables(cluster)
    try:
        scratch.drop_orphans()
        runners = []
        for name in options.workloads:
            scratch.create(WORKLOADS[name].tables)
            runners.append(WorkloadRunner(cluster, scratch, WORKLOADS[name](scratch), options.clients))
        _run_clients(runners, options.seconds, progress)
        for runner in runners:
            runner.final_read()
        return [runner.result() for runner in runners]
    finally:
        with suppress(StoreError):  # a later run drops them
            scratch.drop()


def _run_clients(runners: list[WorkloadRunner], seconds: float, progress: Progress) -> None:
    """Runs all clients at once, until the last one has its answer."""
    begun = time.monotonic()
    threads = [
        threading.Thread(target=runner.run_client, args=[session, begun + seconds], daemon=True)
        for runner in runners
        for session in runner.sessions[:-1]
    ]
    for thread in threads:
        thread.start()
    while alive := [thread for thread in threads if thread.is_alive()]:
        alive[0].join(PROGRESS_EVERY_S)
        progress(time.monotonic() - begun, sum(len(runner.recorder.history) for runner in runners))


def worst_state(results: Iterable[WorkloadResult]) -> str:
    return worst(result.state for result in results)
