"""Runs a schedule on a real cluster, with one thread per session, through the client or over REST.

Steps start in the schedule's order. The next one starts when every session has its answer or, according to
`Cluster.trace`, waits for a lock. A blocked session queues its later steps.

*Invariant*: this module judges nothing. A session whose transaction has ended does nothing more.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from typing import Any, NamedTuple, Protocol

from nodes.core.txn import steps
from tests.e2e.transactions.schedules import Answer, Run, Schedule
from tests.support.rest import PATH, Door
from tests.support.waiting import TIMEOUT_S
from txstore.client import Cluster
from txstore.errors import (
    UNKNOWN,
    Conflict,
    ErrorInfo,
    OutcomeUnknown,
    StoreError,
    TransactionAborted,
    Unavailable,
)
from txstore.protocol import ids
from txstore.protocol.priority import Ages
from txstore.protocol.requests import COMMITTED

PATIENCE_MS = 30_000
ADMIN = 1  # the id of the first user in Django's database
LOSSES = (Conflict, TransactionAborted, Unavailable, OutcomeUnknown)  # other errors do not end a transaction


class Session(Protocol):
    """Runs one interactive transaction. Every method may raise StoreError."""

    def begin(self, age: str) -> str:
        """Returns the transaction's id. `age` is inherited from an earlier transaction, or ""."""

    def run(self, sql: str) -> Answer: ...
    def commit(self) -> None: ...
    def rollback(self) -> None: ...


class ByClient:
    def __init__(self, client: Cluster) -> None:
        self._client = client

    def begin(self, age: str) -> str:
        self._txn = self._client.transaction(TIMEOUT_S, age)
        return self._txn.begin().id

    def run(self, sql: str) -> Answer:
        result = self._txn.execute(sql)
        return sorted(result.rows) if result.columns else result.row_count

    def commit(self) -> None:
        self._txn.commit()

    def rollback(self) -> None:
        self._txn.rollback()


class ByRest:
    def __init__(self, door: Door) -> None:
        self._door = door

    def _post(self, path: str, **fields: Any) -> dict[str, Any]:
        answer = self._door.ask("POST", path, json.dumps(fields).encode())
        body: dict[str, Any] = answer.body
        if answer.status >= 300:
            words = {name: body.get(name, "") for name in ("sqlstate", "outcome")}
            raise StoreError.of(ErrorInfo(body["code"], body["detail"], **words))
        return body

    def begin(self, age: str) -> str:
        id: str = self._post(PATH, mode="interactive", **({"age": age} if age else {}))["id"]
        self._at = f"{PATH}/{id}"
        return id

    def run(self, sql: str) -> Answer:
        (result,) = self._post(f"{self._at}/statements", statements=[{"sql": sql}], timeout_ms=PATIENCE_MS)["results"]
        return sorted(result["rows"]) if result["columns"] else int(result["row_count"])

    def commit(self) -> None:
        self._post(f"{self._at}/commit", timeout_ms=PATIENCE_MS)

    def rollback(self) -> None:
        self._post(f"{self._at}/rollback")


class Actor:
    """Runs a session in a thread. `lost` is the error that ended its transaction or left the outcome unknown."""

    def __init__(self, session: Session, observer: Cluster) -> None:
        self.session = session
        self.observer = observer
        self.id = ""
        self.has_begun_at = self.is_told_at = 0.0
        self.is_over = self.is_committed = False
        self.lost: StoreError | None = None
        self._thread = ThreadPoolExecutor(1)
        self._asked: list[Future[Answer | None]] = []

    def ask(self, sql: str, age: str) -> Future[Answer | None]:
        self._asked.append(self._thread.submit(self._do, sql, age))
        return self._asked[-1]

    def _do(self, sql: str, age: str) -> Answer | None:
        if self.is_over:
            return None
        try:
            if sql == "begin":
                self.has_begun_at = time.monotonic()
                self.id = self.session.begin(age)
            elif sql in ("commit", "rollback"):
                self._end(sql)
            else:
                return self.session.run(sql)
        except LOSSES as error:
            self.is_over, self.lost = True, error
        return None

    def _end(self, verb: str) -> None:
        self.is_over = True
        try:
            getattr(self.session, verb)()
            self.is_committed = verb == "commit"
        except LOSSES as error:
            self.lost = error
            if error.info.outcome == UNKNOWN:
                self.is_committed = self.observer.fence(self.id, TIMEOUT_S).state == COMMITTED
        self.is_told_at = time.monotonic()

    @property
    def is_answered(self) -> bool:
        return all(asked.done() for asked in self._asked)

    @property
    def is_blocked(self) -> bool:
        """Returns whether its latest step at any shard is a lock wait."""
        if not self.id:
            return False
        last = {(step.node, step.group): step.step for step in self.observer.trace(self.id).steps if step.group}
        return steps.WAITS in last.values()

    def leave(self) -> None:
        """Rolls back an open transaction, and raises any error from the thread."""
        for asked in self._asked:
            asked.result(TIMEOUT_S)
        if self.id and not self.is_over:
            with suppress(StoreError):
                self.session.rollback()
        self._thread.shutdown()


class Played(NamedTuple):
    """`blocked` has the indexes of the steps that waited for a lock, and `lost` the error that ended each session."""

    run: Run
    blocked: list[int]
    lost: dict[str, StoreError]


def ages(observer: Cluster, secret: bytes, count: int) -> list[str]:
    """Returns ages of the user admin, oldest first, in the form in which errors carry them."""
    admin, found = observer.on_behalf_of(ADMIN), []
    for _ in range(count):
        txn = admin.transaction()
        found.append(Ages(secret).to_text(ids.age_of(ids.from_text(txn.begin().id))))
        txn.rollback()
    return found


def play(
    schedule: Schedule,
    setup: list[str],
    seniority: Sequence[str],
    session: Callable[[str], Session],
    observer: Cluster,
    secret: bytes,
) -> Played:
    """Runs the schedule on the rows that `setup` creates. The first session in `seniority` is the oldest."""
    emptying = [f"delete from {name}" for name in schedule.tables.names]
    observer.execute_many([(sql, []) for sql in (*emptying, *setup)], timeout=TIMEOUT_S)
    age = dict(zip(seniority, ages(observer, secret, len(seniority)), strict=True))
    actors = {name: Actor(session(name), observer) for name in schedule.sessions}
    asked: dict[int, Future[Answer | None]] = {}
    blocked: list[int] = []
    try:
        for place, step in enumerate(schedule.steps):
            asked[place] = actors[step.session].ask(step.sql, age[step.session])
            waiting = settle(actors)
            blocked += [place] if step.session in waiting and not asked[place].done() else []
    finally:
        for actor in actors.values():
            actor.leave()
    answers = {place: told for place, future in asked.items() if (told := future.result()) is not None}
    committed = [name for name, actor in actors.items() if actor.is_committed]
    began = {name: actor.has_begun_at for name, actor in actors.items()}
    ended = {name: actor.is_told_at for name, actor in actors.items()}
    final = [list(row) for row in observer.query(schedule.tables.final, timeout=TIMEOUT_S)]
    lost = {name: actor.lost for name, actor in actors.items() if actor.lost is not None}
    return Played(Run(schedule, setup, answers, committed, began, ended, final), blocked, lost)


def settle(actors: dict[str, Actor]) -> list[str]:
    """Waits until every session is answered or blocked, and returns the blocked ones."""
    deadline = time.monotonic() + TIMEOUT_S
    while True:
        waiting = [name for name, actor in actors.items() if not actor.is_answered and actor.is_blocked]
        if all(actor.is_answered or name in waiting for name, actor in actors.items()):
            return waiting
        assert time.monotonic() < deadline, "a session has no answer, and waits for no lock"
        time.sleep(0.005)


TRIES = 5  # a leader change may abort all sessions, which leaves nothing to check


def shown(played: Played) -> str:
    """Returns a readable transcript of a run."""
    lines = []
    for place, step in enumerate(played.run.schedule.steps):
        told = played.run.answers.get(place, "")
        lines.append(f"{place} {step.session} {step.sql}: {told} {'blocked' if place in played.blocked else ''}")
    return "\n".join([*lines, f"committed {played.run.committed}", f"lost {played.lost}"])
