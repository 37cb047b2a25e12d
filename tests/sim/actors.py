"""Runs clients that are written as generators on a simulated cluster, while faults happen."""

from __future__ import annotations

import random
from collections.abc import Generator, Iterable
from typing import Any

from tests.sim.env.timeline import MS, SECOND
from tests.sim.faults import FAULT_PHASE, FaultInjector
from tests.sim.simulation import Simulation
from tests.sim.workloads.operations import Operation
from txstore.protocol.messages import ChangesRequest
from txstore.protocol.requests import Request

TIMEOUT_MS = 1_500

Actor = Generator[Request | ChangesRequest | int, Any]
"""Yields a transaction or a question and gets its answer, or yields a time to sleep."""


class ActorRunner:
    def __init__(self, simulation: Simulation) -> None:
        self.simulation = simulation
        self.rng = random.Random(simulation.seed)

    def run_actors(self, schema: Iterable[str], actors: Iterable[Actor]) -> None:
        simulation = self.simulation
        cluster = self.simulation.cluster
        try:
            for sql in schema:
                simulation.until_committed([("schema", [sql])])
            faults = FaultInjector(cluster, simulation.schedule, simulation.profile, *[lambda *_: None] * 3)
            simulation.growth.plan(FAULT_PHASE)
            for actor in actors:
                self._step(actor, None)
            simulation.growth.plan(FAULT_PHASE, faults)
            cluster.run(FAULT_PHASE)
            faults.stop()
            cluster.run(5 * SECOND)
        finally:
            cluster.close()

    def _step(self, actor: Actor, response: Any) -> None:
        """Resumes an actor. It gets None if its node is silent."""
        cluster = self.simulation.cluster
        action = actor.send(response)
        pending = [actor]

        def resume(response: Any = None) -> None:
            if pending:
                self._step(pending.pop(), response)

        cluster.timeline.at(action if isinstance(action, int) else 2 * TIMEOUT_MS * MS, resume)
        node = cluster.nodes[self.rng.choice(cluster.members())].process
        if isinstance(action, int) or node is None:
            return

        def send() -> None:
            if isinstance(action, Request):
                operation = Operation(0, [], 0, False, False, TIMEOUT_MS)
                self.simulation.monitor.by_statements[id(action.statements)] = operation
                node.driver.gateway.submit(action, 0, False, b"", lambda name: None, resume)
            else:
                node.driver.gateway.feeds.handle(action, resume)
            node.driver.wake()

        node.execute(send)
