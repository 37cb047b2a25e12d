"""Sends single statements to a simulated cluster."""

from __future__ import annotations

from typing import Any

from tests.sim.operations import Operation
from tests.sim.scripting import told, until
from tests.sim.simulation import Simulation
from txstore.protocol.messages import RUN, Within
from txstore.protocol.requests import Statement


class Client:
    """Asks the gateway of n1."""

    def __init__(self, simulation: Simulation) -> None:
        self.simulation, self.driver = simulation, simulation.cluster.drivers()[0]

    def send(self, sql: str, limit_ms: int = 0) -> Operation:
        operation = Operation(len(self.simulation.operations), [("schema", [sql])], 1, False, False, 10_000)
        operation.request.statements[0].lock_timeout_ms = limit_ms
        return self.simulation.send(operation)

    def ask(self, sql: str, limit_ms: int = 0) -> Any:
        return told(self.simulation, self.send(sql, limit_ms))

    def answer(self, found: list[Any]) -> Any:
        self.driver.wake()
        until(self.simulation, lambda: found)
        return found[0]

    def begin(self, sql: str) -> str:
        self.driver.gateway.sessions.begin(0, b"", (found := list[Any]()).append)
        id: str = self.answer(found).id
        self.call(id, RUN, Statement(sql))
        return id

    def call(self, id: str, verb: int, *statements: Statement) -> Any:
        self.driver.gateway.sessions.within(
            Within(0, id, verb, 0, list(statements), "s"), (found := list[Any]()).append
        )
        return self.answer(found)
