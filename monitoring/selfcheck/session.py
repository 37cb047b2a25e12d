"""Runs the transactions of one client, and records their operations, results and times.

An unknown outcome is resolved with a fence if the transaction has an id. If it stays unknown, the checker allows both
outcomes.

*Invariant*: a transaction is recorded before its client begins the next one, and all clients use one clock.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence
from random import Random
from typing import Any

from monitoring.selfcheck.checker.history import NOT_TOLD, WRITES, Operation, Transaction
from monitoring.selfcheck.scratch import Scratch, read
from txstore.client import Cluster
from txstore.client import Transaction as Interactive
from txstore.errors import DID_NOT_HAPPEN, HAPPENED, UNKNOWN, BadRequest, StoreError
from txstore.protocol.requests import ABORTED, COMMITTED, Result, Statement

CALL_S = 5.0


class WrongRequest(Exception):
    """The store rejected a workload's request as invalid. That is a bug in one of them, not a transient fault."""


class Recorder:
    """Records the history of all clients of one workload."""

    def __init__(self) -> None:
        self.history: list[Transaction] = []
        self._lock = threading.Lock()
        self._given = 0

    def begin(self, process: str, operations: list[Operation]) -> Transaction:
        """Records a new transaction, whose outcome is unknown until it ends."""
        with self._lock:
            now = time.monotonic_ns()
            self.history.append(Transaction(len(self.history), process, operations, UNKNOWN, now, now))
            return self.history[-1]

    def value(self) -> int:
        """Returns a value that has not been used before."""
        with self._lock:
            self._given += 1
            return self._given


class Session:
    """Each session belongs to one thread."""

    def __init__(self, cluster: Cluster, scratch: Scratch, recorder: Recorder, process: str, rng: Random) -> None:
        self.cluster, self.scratch, self.recorder, self.process, self.rng = cluster, scratch, recorder, process, rng

    def value(self) -> int:
        return self.recorder.value()

    def one_shot(
        self,
        operations: Sequence[Operation],
        statements: Sequence[Statement] | None = None,
        told: Callable[[list[Result]], list[Operation]] | None = None,
    ) -> list[Result] | None:
        """Runs all operations in one request, and returns the results or None. Custom `statements` replace the default
        SQL, and `told` then converts their results to operations."""
        entry = self.recorder.begin(self.process, list(operations))
        asked = statements or [self.scratch.statement(operation) for operation in operations]
        steps = [(each.sql, each.params, each.expect_rows) for each in asked]
        try:
            reply = self.cluster.execute_many(steps, timeout=CALL_S)
        except StoreError as error:
            self._fail(entry, error)
            return None
        self._end(entry, HAPPENED)
        if reply.results_lost:
            return None
        if told is not None:
            entry.operations[:] = told(reply.results)
        elif statements is None:
            entry.operations[:] = map(read, operations, reply.results)
        return reply.results

    def interactive(self, work: Callable[[Open], Any]) -> None:
        """Runs `work` in an interactive transaction with retries. Each attempt is recorded as its own transaction."""
        attempts: list[Open] = []

        def attempt(txn: Interactive) -> None:
            if attempts:
                self._end(attempts[-1].entry, DID_NOT_HAPPEN)
            attempts.append(Open(self, txn))
            work(attempts[-1])
            attempts[-1].is_asked = True

        try:
            self.cluster.run(attempt, timeout=CALL_S)
        except StoreError as error:
            if attempts and attempts[-1].is_asked:
                self._fail(attempts[-1].entry, error)
            elif attempts:  # no commit was requested
                self._refuse_wrong(error)
                self._end(attempts[-1].entry, DID_NOT_HAPPEN)
        else:
            self._end(attempts[-1].entry, HAPPENED)

    def _fail(self, entry: Transaction, error: StoreError) -> None:
        self._refuse_wrong(error)
        outcome = error.info.outcome
        if outcome == UNKNOWN and error.info.transaction:
            outcome = self._settled(error.info.transaction)
        if outcome != UNKNOWN:
            self._end(entry, outcome)

    def _settled(self, id: str) -> str:
        try:
            state = self.cluster.fence(id, timeout=CALL_S).state
        except StoreError:
            return UNKNOWN
        return {COMMITTED: HAPPENED, ABORTED: DID_NOT_HAPPEN}.get(state, UNKNOWN)

    def _refuse_wrong(self, error: StoreError) -> None:
        if isinstance(error, BadRequest):
            raise WrongRequest(f"{self.process} got the error: {error}") from error

    def _end(self, entry: Transaction, outcome: str) -> None:
        entry.ended = time.monotonic_ns()
        entry.outcome = outcome


class Open:
    """Records one attempt of an interactive transaction."""

    def __init__(self, session: Session, txn: Interactive) -> None:
        self._session, self._txn = session, txn
        self.entry = session.recorder.begin(session.process, [])
        self.is_asked = False

    def do(self, *operations: Operation) -> list[Any]:
        """Runs the operations in one round trip, and returns the values that they read or wrote."""
        scratch, place = self._session.scratch, len(self.entry.operations)
        self.entry.operations += [each if each.kind in WRITES else each._replace(value=NOT_TOLD) for each in operations]
        results = self._txn.submit([scratch.statement(operation) for operation in operations])
        self.entry.operations[place:] = map(read, operations, results)
        return [operation.value for operation in self.entry.operations[place:]]
