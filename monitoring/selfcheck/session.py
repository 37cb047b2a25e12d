"""Runs the transactions of one client, and records their operations, results and times.

If a transaction with an unknown outcome has an id, it is resolved with a *fence*: a request that aborts it unless it
has committed. If the outcome stays unknown, the checker allows both.

*Invariant*: a transaction is recorded before its client begins the next one, and all clients use one clock.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence
from random import Random
from typing import Any

from monitoring.selfcheck.checker.history import UNKNOWN_VALUE, WRITES, HistoryTxn, MicroOp, Outcome
from monitoring.selfcheck.scratch import ScratchTables, with_result
from txstore.client import Cluster, Transaction
from txstore.errors import BadRequest, StoreError
from txstore.protocol.requests import Result, Statement, TxnState

TIMEOUT_S = 5.0


class WorkloadBug(Exception):
    """The store rejected a workload's request as invalid. That is a bug in one of them, not a transient fault."""


class HistoryRecorder:
    """Records the history of all clients of one workload."""

    def __init__(self) -> None:
        self.history: list[HistoryTxn] = []
        self._lock = threading.Lock()
        self._last_value = 0

    def begin(self, process: str, operations: list[MicroOp]) -> HistoryTxn:
        """Records a new transaction, whose outcome is unknown until it ends."""
        with self._lock:
            now = time.monotonic_ns()
            self.history.append(HistoryTxn(len(self.history), process, operations, Outcome.UNKNOWN, now, now))
            return self.history[-1]

    def value(self) -> int:
        """Returns a value that has not been used before."""
        with self._lock:
            self._last_value += 1
            return self._last_value


class RecordingSession:
    """One client of a workload, which records each transaction that it runs. It belongs to one thread.

    `process` is its name in the history.
    """

    def __init__(
        self, cluster: Cluster, scratch: ScratchTables, recorder: HistoryRecorder, process: str, rng: Random
    ) -> None:
        self.cluster = cluster
        self.scratch = scratch
        self.recorder = recorder
        self.process = process
        self.rng = rng

    def value(self) -> int:
        """Returns a value that no client of this workload has used before."""
        return self.recorder.value()

    def one_shot(
        self,
        operations: Sequence[MicroOp],
        statements: Sequence[Statement] | None = None,
        to_operations: Callable[[list[Result]], list[MicroOp]] | None = None,
    ) -> list[Result] | None:
        """Runs all operations in one request. Returns the results, or None if it failed or the results were lost.

        Custom `statements` replace the default SQL. `to_operations` then converts their results to the operations that
        are recorded; without it, `operations` are recorded as given.
        """
        recorded = self.recorder.begin(self.process, list(operations))
        requested = statements or [self.scratch.statement(operation) for operation in operations]
        steps = [(statement.sql, statement.params, statement.expect_rows) for statement in requested]
        try:
            reply = self.cluster.execute_many(steps, timeout=TIMEOUT_S)
        except StoreError as error:
            self._fail(recorded, error)
            return None
        self._end(recorded, Outcome.HAPPENED)
        # It has committed, but its results are gone. The history keeps its writes, and its reads stay unknown.
        if reply.results_lost:
            return None
        if to_operations is not None:
            recorded.operations[:] = to_operations(reply.results)
        elif statements is None:
            recorded.operations[:] = map(with_result, operations, reply.results, strict=False)
        return reply.results

    def interactive(self, work: Callable[[RecordingTxn], Any]) -> None:
        """Runs `work` in an interactive transaction with retries. Each attempt is recorded as its own transaction."""
        attempts: list[RecordingTxn] = []

        def attempt(txn: Transaction) -> None:
            if attempts:  # The client retries only after an attempt that did not happen.
                self._end(attempts[-1].recorded, Outcome.DID_NOT_HAPPEN)
            attempts.append(RecordingTxn(self, txn))
            work(attempts[-1])
            attempts[-1].commit_requested = True

        try:
            self.cluster.run(attempt, timeout=TIMEOUT_S)
        except StoreError as error:
            if attempts and attempts[-1].commit_requested:
                self._fail(attempts[-1].recorded, error)
            elif attempts:  # no commit was requested
                self._raise_if_invalid(error)
                self._end(attempts[-1].recorded, Outcome.DID_NOT_HAPPEN)
        else:
            self._end(attempts[-1].recorded, Outcome.HAPPENED)

    def _fail(self, recorded: HistoryTxn, error: StoreError) -> None:
        """Records the outcome that an error reports, after a fence if it is unknown. Raises WorkloadBug for a bad
        request.
        """
        self._raise_if_invalid(error)
        outcome = Outcome(error.info.outcome)
        if outcome == Outcome.UNKNOWN and error.info.transaction:
            outcome = self._fence(error.info.transaction)
        if outcome != Outcome.UNKNOWN:
            self._end(recorded, outcome)

    def _fence(self, id: str) -> Outcome:
        """Aborts the transaction unless it has committed, and returns its outcome, which is UNKNOWN without
        an answer."""
        try:
            state = self.cluster.fence(id, timeout=TIMEOUT_S).state
        except StoreError:
            return Outcome.UNKNOWN
        outcomes = {TxnState.COMMITTED: Outcome.HAPPENED, TxnState.ABORTED: Outcome.DID_NOT_HAPPEN}
        return outcomes.get(state, Outcome.UNKNOWN)

    def _raise_if_invalid(self, error: StoreError) -> None:
        if isinstance(error, BadRequest):
            raise WorkloadBug(f"{self.process} got the error: {error}") from error

    def _end(self, recorded: HistoryTxn, outcome: Outcome) -> None:
        recorded.ended = time.monotonic_ns()
        recorded.outcome = outcome


class RecordingTxn:
    """Records one attempt of an interactive transaction."""

    def __init__(self, session: RecordingSession, txn: Transaction) -> None:
        self._session = session
        self._txn = txn
        self.recorded = session.recorder.begin(session.process, [])
        self.commit_requested = False

    def execute(self, *operations: MicroOp) -> list[Any]:
        """Runs the operations in one round trip, and returns the values that they read or wrote."""
        scratch = self._session.scratch
        start = len(self.recorded.operations)
        # Record the operations before they are sent, so that the history has the writes even if the request fails.
        self.recorded.operations += [
            operation if operation.kind in WRITES else operation._replace(value=UNKNOWN_VALUE)
            for operation in operations
        ]
        results = self._txn.submit([scratch.statement(operation) for operation in operations])
        self.recorded.operations[start:] = map(with_result, operations, results, strict=False)
        return [operation.value for operation in self.recorded.operations[start:]]
