"""Runs a schedule on a real cluster, with one thread per session, through the client or over REST.

Steps start in the schedule's order. The next one starts when every session has its answer or, according to
`Cluster.trace`, waits for a lock. A blocked session queues its later steps.

*Invariant*: this module checks nothing. A session whose transaction has ended does nothing more.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from typing import Any, NamedTuple, Protocol

from nodes.core.trace_events import TraceEvent
from tests.e2e.transactions.schedules import Run, Schedule, StepResult
from tests.support.rest import PATH, ApiClient
from tests.support.waiting import TIMEOUT_S
from txstore.client import Cluster
from txstore.errors import Conflict, ErrorInfo, OutcomeUnknown, StoreError, TransactionAborted, TxnOutcome, Unavailable
from txstore.protocol.requests import TxnState

REQUEST_TIMEOUT_MS = 30_000
ADMIN = 1  # the id of the first user in Django's database
FATAL_ERRORS = (Conflict, TransactionAborted, Unavailable, OutcomeUnknown)  # other errors do not end a transaction


class Session(Protocol):
    """Runs one interactive transaction. Every method may raise StoreError."""

    def begin(self, priority: str) -> str:
        """Returns the transaction's id. `priority` is inherited from an earlier transaction, or ""."""

    def run(self, sql: str) -> StepResult: ...
    def commit(self) -> None: ...
    def rollback(self) -> None: ...


class ClientSession:
    def __init__(self, client: Cluster) -> None:
        self._client = client

    def begin(self, priority: str) -> str:
        self._txn = self._client.transaction(TIMEOUT_S, priority)
        return self._txn.begin().id

    def run(self, sql: str) -> StepResult:
        result = self._txn.execute(sql)
        return sorted(result.rows) if result.columns else result.row_count

    def commit(self) -> None:
        self._txn.commit()

    def rollback(self) -> None:
        self._txn.rollback()


class RestSession:
    def __init__(self, api: ApiClient) -> None:
        self._api = api

    def _post(self, path: str, **fields: Any) -> dict[str, Any]:
        response = self._api.request("POST", path, json.dumps(fields).encode())
        body: dict[str, Any] = response.body
        if response.status >= 300:
            message = {name: body.get(name, "") for name in ("sqlstate", "outcome")}
            raise StoreError.of(ErrorInfo(body["code"], body["detail"], **message))
        return body

    def begin(self, priority: str) -> str:
        id: str = self._post(PATH, mode="interactive", **({"age": priority} if priority else {}))["id"]
        self._url = f"{PATH}/{id}"
        return id

    def run(self, sql: str) -> StepResult:
        (result,) = self._post(f"{self._url}/statements", statements=[{"sql": sql}], timeout_ms=REQUEST_TIMEOUT_MS)[
            "results"
        ]
        return sorted(result["rows"]) if result["columns"] else int(result["row_count"])

    def commit(self) -> None:
        self._post(f"{self._url}/commit", timeout_ms=REQUEST_TIMEOUT_MS)

    def rollback(self) -> None:
        self._post(f"{self._url}/rollback")


class Actor:
    """Runs a session in a thread. `failure` is the error that ended its transaction or left the outcome unknown."""

    def __init__(self, session: Session, observer: Cluster) -> None:
        self.session = session
        self.observer = observer
        self.id = ""
        self.begun_at = self.ended_at = 0.0
        self.is_finished = self.is_committed = False
        self.failure: StoreError | None = None
        self._thread = ThreadPoolExecutor(1)
        self._futures: list[Future[StepResult | None]] = []

    def submit(self, sql: str, priority: str) -> Future[StepResult | None]:
        self._futures.append(self._thread.submit(self._execute, sql, priority))
        return self._futures[-1]

    def _execute(self, sql: str, priority: str) -> StepResult | None:
        if self.is_finished:
            return None
        try:
            if sql == "begin":
                self.begun_at = time.monotonic()
                self.id = self.session.begin(priority)
            elif sql in ("commit", "rollback"):
                self._end(sql)
            else:
                return self.session.run(sql)
        except FATAL_ERRORS as error:
            self.is_finished = True
            self.failure = error
        return None

    def _end(self, command: str) -> None:
        self.is_finished = True
        try:
            getattr(self.session, command)()
            self.is_committed = command == "commit"
        except FATAL_ERRORS as error:
            self.failure = error
            if error.info.outcome == TxnOutcome.UNKNOWN:
                self.is_committed = self.observer.fence(self.id, TIMEOUT_S).state == TxnState.COMMITTED
        self.ended_at = time.monotonic()

    @property
    def is_idle(self) -> bool:
        return all(future.done() for future in self._futures)

    @property
    def is_blocked(self) -> bool:
        """Returns whether its latest step at any shard is a lock wait."""
        if not self.id:
            return False
        last = {(step.node, step.group): step.step for step in self.observer.trace(self.id).steps if step.group}
        return TraceEvent.LOCK_WAIT in last.values()

    def close(self) -> None:
        """Rolls back an open transaction, and raises any error from the thread."""
        for future in self._futures:
            future.result(TIMEOUT_S)
        if self.id and not self.is_finished:
            with suppress(StoreError):
                self.session.rollback()
        self._thread.shutdown()


class ScheduleResult(NamedTuple):
    """`blocked` indexes the steps that waited for a lock, and `failure` the error that ended each session."""

    run: Run
    blocked: list[int]
    failure: dict[str, StoreError]


def priorities(observer: Cluster, count: int) -> list[str]:
    """Returns priorities of the user admin, oldest first, in the form in which errors carry them."""
    admin = observer.on_behalf_of(ADMIN)
    found = []
    for _ in range(count):
        txn = admin.transaction()
        txn.begin()
        found.append(txn._inner.retry_priority)
        txn.rollback()
    return found


def run_schedule(
    schedule: Schedule,
    setup: list[str],
    priority_order: Sequence[str],
    session: Callable[[str], Session],
    observer: Cluster,
) -> ScheduleResult:
    """Runs the schedule on the rows that `setup` creates. The first session in `priority_order` is the oldest."""
    deletes = [f"delete from {name}" for name in schedule.tables.names]
    observer.execute_many([(sql, []) for sql in (*deletes, *setup)], timeout=TIMEOUT_S)
    priority = dict(zip(priority_order, priorities(observer, len(priority_order)), strict=True))
    actors = {name: Actor(session(name), observer) for name in schedule.sessions}
    futures: dict[int, Future[StepResult | None]] = {}
    blocked: list[int] = []
    try:
        for index, step in enumerate(schedule.steps):
            futures[index] = actors[step.session].submit(step.sql, priority[step.session])
            waiting = wait_quiescent(actors)
            blocked += [index] if step.session in waiting and not futures[index].done() else []
    finally:
        for actor in actors.values():
            actor.close()
    responses = {index: response for index, future in futures.items() if (response := future.result()) is not None}
    committed = [name for name, actor in actors.items() if actor.is_committed]
    began = {name: actor.begun_at for name, actor in actors.items()}
    ended = {name: actor.ended_at for name, actor in actors.items()}
    final = [list(row) for row in observer.query(schedule.tables.final, timeout=TIMEOUT_S)]
    failure = {name: actor.failure for name, actor in actors.items() if actor.failure is not None}
    return ScheduleResult(Run(schedule, setup, responses, committed, began, ended, final), blocked, failure)


def wait_quiescent(actors: dict[str, Actor]) -> list[str]:
    """Waits until every session is answered or blocked, and returns the blocked ones."""
    deadline = time.monotonic() + TIMEOUT_S
    while True:
        waiting = [name for name, actor in actors.items() if not actor.is_idle and actor.is_blocked]
        if all(actor.is_idle or name in waiting for name, actor in actors.items()):
            return waiting
        assert time.monotonic() < deadline, "a session has no answer, and waits for no lock"
        time.sleep(0.005)


TRIES = 5  # a leader change may abort all sessions, which leaves nothing to check


def transcript(result: ScheduleResult) -> str:
    """Returns a readable transcript of a run."""
    lines = []
    for index, step in enumerate(result.run.schedule.steps):
        response = result.run.results.get(index, "")
        lines.append(f"{index} {step.session} {step.sql}: {response} {'blocked' if index in result.blocked else ''}")
    return "\n".join([*lines, f"committed {result.run.committed}", f"lost {result.failure}"])
