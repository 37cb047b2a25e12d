"""Generates `as_of` reads at relative times, at known timestamps, and at future ones, which wait or are refused.

Their answers are checked like all snapshots (history.py, replay.py). Once the faults have ended, each node's replicas
must also serve closed timestamps.
"""

from __future__ import annotations

import random
from typing import TYPE_CHECKING

from nodes.core.oracle import at_ms
from tests.sim.coverage import count, counted
from tests.sim.operations import READS, Operation, Steps
from tests.sim.stale import IN_PEACE
from tests.sim.timeline import SECOND
from tests.sim.truth import demand
from txstore.errors import StoreError
from txstore.protocol.requests import Reply

if TYPE_CHECKING:
    from tests.sim.simulation import Simulation

SHARE = 0.2  # the share of read-only requests that read the past
AGO = ("-0ms", "-3ms", "-150ms", "-1s")
AHEAD_MS = (1, 20, 500, 5_000)
NO_PAST = "22023"
NEAR = "the past read at replicas"


class PastReads:
    """Draws reads of the past with its own random generator."""

    def __init__(self, simulation: Simulation, seed: str) -> None:
        self.simulation = simulation
        self.rng = random.Random(f"{seed} past")

    def takes(self, steps: Steps) -> bool:
        """Sometimes submits read-only steps as a read of the past, and returns whether it did."""
        if any(word not in READS for word, _ in steps) or self.rng.random() >= SHARE:
            return False
        node, timeout_ms = self.rng.choice(self.simulation.cluster.here()), self.rng.choice((400, 1500, 4000))
        self._ask(steps, node, timeout_ms, self._draw())
        return True

    def _ask(self, steps: Steps, node: int, timeout_ms: int, as_of: str) -> None:
        number = len(self.simulation.operations)
        self.simulation.send(Operation(number, steps, node, timeout_ms=timeout_ms, as_of=as_of))

    def demand_near(self) -> None:
        """Checks that each node's replicas can read again at the closed timestamp of a stale read."""
        simulation = self.simulation
        for node in simulation.cluster.here():
            before = counted[NEAR]
            for _ in range(IN_PEACE):
                read = simulation.stale.ask([("sum", [])], node, 4_000, 0)
                simulation._run(SECOND // 10)
                if isinstance(read.told, Reply):
                    self._ask([("sum", [])], node, 4_000, str(read.told.ts))
                    simulation._run(SECOND // 10)
                if counted[NEAR] > before:
                    break
            demand(counted[NEAR] > before, "8 progress", f"n{node}'s replicas serve no past reads after the faults")

    def _draw(self) -> str:
        told = [each.told for each in self.simulation.operations if isinstance(each.told, Reply)]
        ahead = self.simulation.largest_told + at_ms(self.rng.choice(AHEAD_MS))
        known = self.rng.choice([reply.commit_ts or reply.ts or 1 for reply in told])
        ago = self.rng.choice(AGO)
        return self.rng.choice((ago, ago, str(known), str(ahead)))

    @staticmethod
    def on_told(operation: Operation, answer: Reply | StoreError) -> None:
        if operation.as_of and isinstance(answer, Reply):
            count("the past read")
        elif operation.as_of and isinstance(answer, StoreError) and answer.info.sqlstate == NO_PAST:
            count("read of what is no past refused")
