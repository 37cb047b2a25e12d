"""Runs clients that are written as generators on a simulated cluster, while faults happen."""

from __future__ import annotations

import random
from collections.abc import Generator, Iterable
from typing import Any

from tests.sim.faults import FAULTS_FOR, Faults
from tests.sim.operations import Operation
from tests.sim.simulation import Simulation
from tests.sim.timeline import MS, SECOND
from txstore.protocol.messages import AskChanges
from txstore.protocol.requests import Request

TIMEOUT_MS = 1_500

Life = Generator[Request | AskChanges | int, Any, None]
"""Yields a transaction or a question and gets its answer, or yields a time to sleep."""


class Stage:
    def __init__(self, simulation: Simulation) -> None:
        self.simulation, self.rng = simulation, random.Random(simulation.seed)

    def play(self, schema: Iterable[str], lives: Iterable[Life]) -> None:
        simulation, cluster = self.simulation, self.simulation.cluster
        try:
            for sql in schema:
                simulation._until_committed([("schema", [sql])])
            faults = Faults(cluster, simulation.schedule, simulation.profile, *[lambda *_: None] * 3)
            for life in lives:
                self._step(life, None)
            cluster.run(FAULTS_FOR)
            faults.stop()
            cluster.run(5 * SECOND)
        finally:
            cluster.close()

    def _step(self, life: Life, answer: Any) -> None:
        """Continues a life. It gets None if its node is silent."""
        cluster, wanted, pending = self.simulation.cluster, life.send(answer), [life]

        def go_on(answer: Any = None) -> None:
            if pending:
                self._step(pending.pop(), answer)

        cluster.timeline.at(wanted if isinstance(wanted, int) else 2 * TIMEOUT_MS * MS, go_on)
        node = cluster.nodes[self.rng.choice(cluster.here())].life
        if isinstance(wanted, int) or node is None:
            return

        def send() -> None:
            if isinstance(wanted, Request):
                operation = Operation(0, [], 0, False, False, TIMEOUT_MS)
                self.simulation.watch.of_statements[id(wanted.statements)] = operation
                node.driver.gateway.submit(wanted, 0, False, b"", lambda name: None, go_on)
            else:
                node.driver.gateway.feeds.ask(wanted, go_on)
            node.driver.wake()

        node.do(send)
