"""Generates `as_of` reads at relative times, at known timestamps, and at future ones, which wait or are refused.

Their answers are checked like all snapshots (history.py, snapshots.py). Once the faults have ended, each node's
replicas must also serve closed timestamps.
"""

from __future__ import annotations

import random
from typing import TYPE_CHECKING

from nodes.core.oracle import at_ms
from tests.sim.checks.reference_model import require
from tests.sim.coverage import count, counted
from tests.sim.env.timeline import SECOND
from tests.sim.workloads.operations import READS, Operation, Steps
from tests.sim.workloads.stale_reads import MAX_TRIES
from txstore.errors import StoreError
from txstore.protocol.requests import Reply

if TYPE_CHECKING:
    from tests.sim.simulation import Simulation

SHARE = 0.2  # the share of read-only requests that read the past
AGO = ("-0ms", "-3ms", "-150ms", "-1s")
AHEAD_MS = (1, 20, 500, 5_000)
INVALID_AS_OF = "22023"
SERVED_BY_REPLICAS = "historical read at replicas"


class HistoricalReads:
    """Draws historical reads with its own random generator."""

    def __init__(self, simulation: Simulation, seed: str) -> None:
        self.simulation = simulation
        self.rng = random.Random(f"{seed} past")

    def maybe_submit(self, steps: Steps) -> bool:
        """Sometimes submits read-only steps as a historical read, and returns whether it did."""
        if any(step_name not in READS for step_name, _ in steps) or self.rng.random() >= SHARE:
            return False
        node = self.rng.choice(self.simulation.cluster.members())
        timeout_ms = self.rng.choice((400, 1500, 4000))
        self._read(steps, node, timeout_ms, self._draw())
        return True

    def _read(self, steps: Steps, node: int, timeout_ms: int, as_of: str) -> None:
        number = len(self.simulation.operations)
        self.simulation.send(Operation(number, steps, node, timeout_ms=timeout_ms, as_of=as_of))

    def check_follower_reads(self) -> None:
        """Checks that each node's replicas can read again at the closed timestamp of a stale read."""
        simulation = self.simulation
        for node in simulation.full_nodes():
            before = counted[SERVED_BY_REPLICAS]
            for _ in range(MAX_TRIES):
                read = simulation.stale.submit([("sum", [])], node, 4_000, 0)
                simulation.advance(SECOND // 10)
                if isinstance(read.response, Reply):
                    self._read([("sum", [])], node, 4_000, str(read.response.ts))
                    simulation.advance(SECOND // 10)
                if counted[SERVED_BY_REPLICAS] > before:
                    break
            require(
                counted[SERVED_BY_REPLICAS] > before,
                "8 progress",
                f"n{node}'s replicas serve no past reads after the faults",
            )

    def _draw(self) -> str:
        response = [each.response for each in self.simulation.operations if isinstance(each.response, Reply)]
        ahead = self.simulation.max_acknowledged_ts + at_ms(self.rng.choice(AHEAD_MS))
        past_ts = self.rng.choice([reply.commit_ts or reply.ts or 1 for reply in response])
        ago = self.rng.choice(AGO)
        return self.rng.choice((ago, ago, str(past_ts), str(ahead)))

    @staticmethod
    def on_response(operation: Operation, response: Reply | StoreError) -> None:
        if operation.as_of and isinstance(response, Reply):
            count("historical read")
        elif operation.as_of and isinstance(response, StoreError) and response.info.sqlstate == INVALID_AS_OF:
            count("historical read in the future refused")
