"""Sets up a simulated cluster for a scripted test, and runs it until something has happened."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from nodes.replicas.driver import Driver
from tests.sim.operations import Operation
from tests.sim.simulation import Simulation
from tests.sim.timeline import MS
from txstore.protocol import ids


def until(simulation: Simulation, holds: Callable[[], Any]) -> None:
    for _ in range(20_000):
        if holds():
            return
        simulation.cluster.run(MS)
    raise AssertionError("it has not happened within 20 s")


def told(simulation: Simulation, operation: Operation) -> Any:
    until(simulation, lambda: operation.told)
    return operation.told


def staged(driver: Driver) -> list[str]:
    engine: Any = driver.groups[ids.group_code("s0")].store
    return [entry.name for entry in engine.tables() if entry.builder]
