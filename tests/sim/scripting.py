"""Lets a test drive a simulated cluster step by step: statements, interactive transactions and waits."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any
from unittest.mock import patch

from nodes.replicas.driver import Driver
from tests.sim.env.timeline import MS, SECOND
from tests.sim.simulation import Simulation
from tests.sim.workloads.operations import Operation, Steps, as_received, statement
from txstore.errors import StoreError
from txstore.protocol import ids
from txstore.protocol.messages import TxnOp, TxnRequest
from txstore.protocol.requests import (
    DEFAULT_CONTEXT,
    Isolation,
    NamedLockWait,
    OpenTxnInfo,
    Statement,
    StatementContext,
)


def until(simulation: Simulation, condition: Callable[[], Any]) -> None:
    for _ in range(20_000):
        if condition():
            return
        simulation.cluster.run(MS)
    raise AssertionError("it has not happened within 20 s")


def send(simulation: Simulation, sql: str, context: StatementContext = DEFAULT_CONTEXT, as_of: int = 0) -> Operation:
    operation = Operation(len(simulation.operations), [("schema", [sql])], 1, False, False, 10_000)
    operation.request.statements[0].context = context
    operation.request.as_of = str(as_of or "")
    return simulation.send(operation, b"")


def run(simulation: Simulation, *arguments: Any) -> Any:
    """Returns the rows, or the code of the error."""
    operation = send(simulation, *arguments)
    until(simulation, lambda: operation.response)
    response: Any = operation.response
    return response.info.sqlstate if isinstance(response, StoreError) else as_received(response.results)[0].rows


def wait_for_response(simulation: Simulation, operation: Operation) -> Any:
    until(simulation, lambda: operation.response)
    return operation.response


@contextmanager
def held_work(driver: Driver, matches: Callable[[Any, Any], Any]) -> Iterator[list[Any]]:
    """Holds back the first result of a worker for which `matches(work, result)`, and delivers it after the block.

    The list that it yields gets an item as soon as the result is held.
    """
    held = list[Callable[[], None]]()
    start = driver.env.work

    def start_watched(store: Any, work: Any, user: int, timeout_ms: int, callback: Any) -> Any:
        def on_result(result: Any, error: StoreError | None) -> None:
            if not held and error is None and matches(work, result):
                held.append(partial(callback, result, None))
            else:
                callback(result, error)

        return start(store, work, user, timeout_ms, on_result)

    with patch.object(driver.env, "work", start_watched):
        yield held
    (deliver,) = held
    deliver()
    driver.wake()


def staged(driver: Driver) -> list[str]:
    engine: Any = driver.groups[ids.group_code("s0")].store
    return [entry.name for entry in engine.tables() if entry.job_id]


Send = Callable[[int, int, Steps], Any]


def begin_transaction(simulation: Simulation, driver: Driver) -> tuple[str, Send]:
    """Begins a transaction. Returns its id and `send(op, seq, steps)`, which runs a second and gives the answer."""
    response: list[Any] = []

    def send(op: int, seq: int, steps: Steps) -> Any:
        statements = [statement(step_name, arguments) for step_name, arguments in steps]
        driver.gateway.interactive.handle(
            TxnRequest(0, response[0].id, op, seq, statements, "", 5_000), response.append
        )
        driver.wake()
        simulation.cluster.run(SECOND)
        return as_received(response[-1])

    driver.gateway.interactive.begin(0, b"", response.append)
    driver.wake()
    simulation.cluster.run(SECOND)
    assert isinstance(response[0], OpenTxnInfo), response
    return response[0].id, send


class SqlClient:
    """Asks the gateway of n1."""

    def __init__(self, simulation: Simulation) -> None:
        self.simulation = simulation
        self.driver = simulation.cluster.drivers()[0]

    def send(self, sql: str, limit_ms: int = 0, priority: bytes = b"", held_locks: Sequence[str] = ()) -> Operation:
        operation = Operation(len(self.simulation.operations), [("schema", [sql])], 1, False, False, 10_000)
        operation.request.statements[0].lock_timeout_ms = limit_ms
        operation.request.held_locks = list(held_locks)
        return self.simulation.send(operation, priority)

    def query(self, sql: str, limit_ms: int = 0) -> Any:
        return wait_for_response(self.simulation, self.send(sql, limit_ms))

    def wait_for(self, replies: list[Any]) -> Any:
        self.driver.wake()
        until(self.simulation, lambda: replies)
        return replies[0]

    def begin(self, sql: str) -> str:
        self.driver.gateway.interactive.begin(0, b"", (replies := list[Any]()).append)
        id: str = self.wait_for(replies).id
        self.call(id, TxnOp.RUN, Statement(sql))
        return id

    def call(self, id: str, op: int, *statements: Statement) -> Any:
        self.driver.gateway.interactive.handle(
            TxnRequest(0, id, op, 0, list(statements), "s"), (replies := list[Any]()).append
        )
        return self.wait_for(replies)


class SqlTransaction:
    """Holds an interactive transaction open. `responses` is empty while its last call waits."""

    def __init__(self, simulation: Simulation, driver: Driver, isolation: Isolation = Isolation.SERIALIZABLE) -> None:
        self._simulation = simulation
        self._driver = driver
        self._isolation = isolation
        self.responses: list[Any] = []
        self.held_locks: list[str] = []
        driver.gateway.interactive.begin(0, b"", self.responses.append)
        driver.wake()
        self.id: str = self.response().id

    def send(self, op: int, *statements: Statement, wait: NamedLockWait | None = None) -> None:
        request = TxnRequest(0, self.id, op, 0, list(statements), "s", held_locks=self.held_locks, wait=wait)
        self._driver.gateway.interactive.handle(request, self.responses.append)
        self._driver.wake()

    def start(self, sql: str, **options: Any) -> None:
        self.send(TxnOp.RUN, Statement(sql, isolation=self._isolation, **options))

    def blocked(self, sql: str) -> None:
        self.start(sql)
        self._simulation.cluster.run(SECOND // 2)
        assert not self.responses

    def response(self) -> Any:
        until(self._simulation, lambda: self.responses)
        return self.responses.pop()

    def result(self) -> Any:
        response = self.response()
        assert not isinstance(response, StoreError), response
        return as_received(response)[0].rows

    def rows(self, sql: str) -> Any:
        self.start(sql)
        return self.result()

    def call(self, op: int) -> None:
        self.send(op)
        response = self.response()
        assert not isinstance(response, StoreError), response

    def report_wait(self, *holders: str, is_queued: bool = False) -> Any:
        """Returns the error, or whether it must skip the queue of the named lock. Without `holders`, the wait ends."""
        self.send(TxnOp.WAIT, wait=NamedLockWait("advisory:7", list(holders), is_queued) if holders else None)
        response = self.response()
        return response if isinstance(response, StoreError) else bool(as_received(response)[0].row_count)

    def blocked_commit(self) -> None:
        self.send(TxnOp.COMMIT)
        self._simulation.cluster.run(SECOND // 2)
        assert not self.responses

    def commit(self) -> None:
        self.call(TxnOp.COMMIT)
