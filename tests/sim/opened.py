"""Lets a test drive an interactive transaction step by step."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from nodes.replicas.driver import Driver
from tests.sim.operations import Steps, as_received, statement
from tests.sim.simulation import Simulation
from tests.sim.timeline import SECOND
from txstore.protocol.messages import Within
from txstore.protocol.requests import Begun

Ask = Callable[[int, int, Steps], Any]


def begun(simulation: Simulation, driver: Driver) -> tuple[str, Ask]:
    """Begins a transaction. Returns its id and `ask(verb, seq, steps)`, which runs a second and gives the answer."""
    told: list[Any] = []

    def ask(verb: int, seq: int, steps: Steps) -> Any:
        statements = [statement(word, arguments) for word, arguments in steps]
        driver.gateway.sessions.within(Within(0, told[0].id, verb, seq, statements, "", 5_000), told.append)
        driver.wake()
        simulation.cluster.run(SECOND)
        return as_received(told[-1])

    driver.gateway.sessions.begin(0, b"", told.append)
    driver.wake()
    simulation.cluster.run(SECOND)
    assert isinstance(told[0], Begun), told
    return told[0].id, ask
