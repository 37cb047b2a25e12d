"""Generates series of stale reads at one node, some with the session token of an earlier answer.

Their answers are checked like all snapshots (history.py, snapshots.py). A read must also respect its staleness bound
and its token. Once the faults have ended, each node's replicas must serve stale reads.
"""

from __future__ import annotations

import random
from bisect import bisect_right
from typing import TYPE_CHECKING

from tests.sim.checks.reference_model import require
from tests.sim.coverage import count, counted
from tests.sim.env.timeline import MS, SECOND
from tests.sim.workloads.operations import ACCOUNTS, DDL_TABLES, Operation, Steps
from txstore.errors import SnapshotTooOld, StoreError
from txstore.protocol.requests import Reply

if TYPE_CHECKING:
    from tests.sim.simulation import Simulation

STALE = "6 bounded staleness"
STALENESS_MS = (100, 400, 1_000, 4_000, 20_000)
PAUSES = (2 * MS, 40 * MS, 150 * MS)
MAX_TRIES = 100  # tries, a tenth of a second apart


class StaleReads:
    """Plans readers. Each has its own random generator, so that leaving one out changes no other."""

    def __init__(self, simulation: Simulation, seed: str) -> None:
        self.simulation = simulation
        self.seed = seed
        self.begun = 0
        # Each element is (time, the largest timestamp that any client had received).
        self._acknowledged: list[tuple[int, int]] = [(0, 0)]

    def plan(self, limit: int, within: int) -> None:
        rng = random.Random(f"{self.seed} stale")
        for _ in range(rng.randint(0, limit)):
            self.simulation.schedule.at(rng.randint(0, within), "stale reader", self._begin)

    def _begin(self) -> None:
        self.begun += 1
        rng = random.Random(f"{self.seed} stale {self.begun}")
        self._read(rng, rng.choice(self.simulation.cluster.members()), rng.choice(STALENESS_MS), rng.randint(3, 24))

    def _read(self, rng: random.Random, node: int, staleness_ms: int, left: int) -> None:
        token = rng.choice((0, 0, self._acknowledged[-1][1], rng.choice(self._acknowledged)[1]))
        self.submit(_draw(rng), node, staleness_ms, token, rng.choice((400, 1_500, 4_000)))
        if left > 1:
            pause = rng.choice(PAUSES)
            self.simulation.cluster.timeline.at(pause, lambda: self._read(rng, node, staleness_ms, left - 1))

    def submit(self, steps: Steps, node: int, staleness_ms: int, token: int, timeout_ms: int = 4_000) -> Operation:
        simulation = self.simulation
        operation = Operation(
            len(simulation.operations),
            steps,
            node,
            timeout_ms=timeout_ms,
            staleness_ms=staleness_ms,
            session_token=token,
        )
        # The read must be at or above the token, and above every timestamp older than its staleness bound.
        operation.start_ts = max(token - 1, self._acknowledged_at(simulation.cluster.timeline.now - staleness_ms * MS))
        return simulation.send(operation)

    def _acknowledged_at(self, when: int) -> int:
        return self._acknowledged[max(0, bisect_right(self._acknowledged, (when, 0)) - 1)][1]

    def on_response(self, operation: Operation, response: Reply | StoreError) -> None:
        if isinstance(response, Reply) and response.session_token > self._acknowledged[-1][1]:
            self._acknowledged.append((self.simulation.cluster.timeline.now, response.session_token))
        if not operation.staleness_ms:
            return
        name = f"operation {operation.number} {operation.steps}"
        if isinstance(response, Reply):
            message = f"{name} may be {operation.staleness_ms} ms old, with token {operation.session_token}"
            require(
                response.ts > operation.start_ts, STALE, f"{message}: it read at {response.ts} <= {operation.start_ts}"
            )
            if operation.session_token:
                count("stale read with a token")
        took_ms = (self.simulation.cluster.timeline.now - operation.begun_at) // MS
        is_long = took_ms >= self.simulation.cluster.constants.history_kept_ms
        is_refused = isinstance(response, SnapshotTooOld)
        require(is_long or not is_refused, STALE, f"{name} got {response!r} although fresh rows would do")

    def check_follower_reads(self) -> None:
        """Checks after the faults that each node's replicas eventually serve a stale read."""
        for node in self.simulation.full_nodes():
            before = counted["follower read"]
            for _ in range(MAX_TRIES):
                self.submit([("sum", [])], node, 4_000, 0)
                self.simulation.advance(SECOND // 10)
                if counted["follower read"] > before:
                    break
            require(counted["follower read"] > before, "8 progress", f"n{node}'s replicas serve no stale reads")


def _draw(rng: random.Random) -> Steps:
    kind = rng.random()
    if kind < 0.35:
        return rng.choice(([("sum", [])], [("sum", []), ("count", [])], [("read_all", [])]))
    if kind < 0.6:
        return [("read", [account]) for account in rng.sample(range(ACCOUNTS), rng.choice((1, 2)))]
    return [(rng.choice(("scan", "scan", "group")), [rng.choice(DDL_TABLES)])]
