"""Generates traffic with idempotency keys. checks/idempotency.py checks the answers.

A key is sent to several nodes, at once and later, and sometimes with a different request. Clients also ask for its
status and fence it. If records are kept only briefly, the traffic continues while they expire.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING
from uuid import UUID

from tests.sim.env.timeline import SECOND
from tests.sim.tracing import formatting
from tests.sim.workloads.operations import ACCOUNTS, Operation, Steps
from txstore.errors import StoreError
from txstore.protocol import ids
from txstore.protocol.requests import TxnStatus

if TYPE_CHECKING:
    from tests.sim.simulation import Simulation

SPAN_S = 3.0  # the requests under one key come within this time, long before its record expires
SHORT_RETENTION_S = 12  # records with at most this retention expire during a run
EVERY_S = 0.15


@dataclass(eq=False)
class KeyLookup:
    """A request for a key's status, or a fence. `max_commit_ts` is the largest in any log when it was sent."""

    fence: bool
    since: int
    max_commit_ts: int
    sent_at: int
    response: TxnStatus | StoreError | None = None


@dataclass(eq=False)
class KeyHistory:
    """All requests and status lookups under one key."""

    key: str
    operations: list[Operation] = field(default_factory=list)
    lookups: list[KeyLookup] = field(default_factory=list)


class IdempotencyWorkload:
    """Plans the requests of each key on the simulation's schedule."""

    def __init__(self, simulation: Simulation) -> None:
        self.simulation = simulation
        self.rng = simulation.schedule.rng
        self.key_histories: list[KeyHistory] = []

    def plan(self, count: int, within: int) -> None:
        for _ in range(count):
            self._plan_key(self._new_key(), self.rng.randint(0, within))

    def plan_expiries(self) -> None:
        """Plans repeated requests for keys around the time when their records expire."""
        retention_s = self.simulation.cluster.constants.outcomes_kept_ms // 1000
        if retention_s > SHORT_RETENTION_S:
            return
        for _ in range(3):
            self._plan_taken(self._new_key(), retention_s)
            self._plan_fenced(self._new_key(), retention_s)
            self._plan_expired(self._new_key(), retention_s)

    def plan_stale(self, commit_group: str, leader: int, seconds: float) -> None:
        """Binds keys elsewhere while the commit group's old leader is isolated, then sends it repeats and status
        requests."""
        rng = self.rng
        others = [node for node in self.simulation.cluster.members() if node != leader]
        for _ in range(rng.randint(1, 3)):
            key_history = self._new_key()
            while ids.commit_group_of_key(ids.key_of(key_history.key), 3) != commit_group:
                key_history.key = str(UUID(int=rng.getrandbits(128)))
            steps = self._addition()
            begin = rng.uniform(0.1, 0.6) * seconds
            self._at(int(begin * SECOND), partial(self._submit, key_history, steps, False, rng.choice(others)))
            for _ in range(rng.randint(1, 4)):
                when = int(rng.uniform(begin, seconds) * SECOND)
                if rng.random() < 0.5:
                    self._at(when, partial(self._look_up, key_history, False, leader))
                else:
                    self._at(when, partial(self._submit, key_history, steps, False, leader))

    # -- keys

    def _new_key(self) -> KeyHistory:
        key_history = KeyHistory(str(UUID(int=self.rng.getrandbits(128))))
        self.key_histories.append(key_history)
        return key_history

    def _plan_key(self, key_history: KeyHistory, begin: int) -> None:
        rng = self.rng
        steps = self.simulation.mix.draw()
        locked = rng.random() < 0.3
        for _ in range(rng.randint(1, 4)):
            variant = self.simulation.mix.draw() if rng.random() < 0.1 else steps
            delay = int(rng.choice((0, rng.uniform(0, 0.05), rng.uniform(0, SPAN_S))) * SECOND)
            self._at(begin + delay, partial(self._submit, key_history, variant, locked))
        if rng.random() < 0.4:
            self._at(
                begin + int(rng.uniform(0, SPAN_S) * SECOND), partial(self._look_up, key_history, rng.random() < 0.5)
            )

    def _plan_taken(self, key_history: KeyHistory, retention_s: float) -> None:
        """Usually pauses the commit group during the first request, so that it commits long after its id was issued."""
        steps = self._addition()
        self._at(SECOND, partial(self._submit, key_history, steps, False))
        if self.rng.random() < 0.8:
            self._at(SECOND, partial(self._pause_commit_group, key_history, self.rng.uniform(1, 2.5)))
        for second in self._retry_times(retention_s - 1, retention_s + 7):
            self._at(int(second * SECOND), partial(self._submit, key_history, steps, False))
            if self.rng.random() < 0.2:
                self._at(int(second * SECOND), partial(self._look_up, key_history, False))
        for _ in range(2):
            self._at(int((retention_s + self.rng.uniform(2, 9)) * SECOND), partial(self._look_up, key_history, True))

    def _plan_fenced(self, key_history: KeyHistory, retention_s: float) -> None:
        """Fences a key twice. The second fence restarts the retention period."""
        steps = self._addition()
        again = self.rng.uniform(0.3, 0.9) * retention_s
        self._at(SECOND, partial(self._look_up, key_history, True))
        self._at(int(again * SECOND), partial(self._look_up, key_history, True))
        for second in self._retry_times(retention_s - 1, retention_s + again + 2):
            self._at(int(second * SECOND), partial(self._submit, key_history, steps, False))

    def _plan_expired(self, key_history: KeyHistory, retention_s: float) -> None:
        """Fences a key after its commit was forgotten. A client with an earlier `since` must not hear "never"."""
        self._at(SECOND, partial(self._submit, key_history, self._addition(), False))
        for _ in range(6):
            when = int((retention_s + self.rng.uniform(3, 12)) * SECOND)
            self._at(when, partial(self._look_up, key_history, self.rng.random() < 0.5))

    def _retry_times(self, begin: float, end: float) -> list[float]:
        count = int((end - begin) / EVERY_S)
        return [begin + (number + self.rng.random()) * EVERY_S for number in range(count)]

    def _addition(self) -> Steps:
        return [("add", [account, 1]) for account in self.rng.sample(range(ACCOUNTS), 2)]

    # -- actions

    def _at(self, delay: int, callback: partial[None]) -> None:
        label = callback.func.__name__.strip("_").replace("_", " ")
        self.simulation.schedule.at(delay, f"{label}, key {callback.args[0].key[:8]}", callback)

    def _submit(self, key_history: KeyHistory, steps: Steps, locked: bool, node: int = 0) -> None:
        timeout_ms = self.rng.choice((400, 1500, 4000))
        node = node or self.rng.choice(self.simulation.cluster.members())
        operation = self.simulation.submit(steps, node, False, timeout_ms, key_history.key, locked)
        key_history.operations.append(operation)
        if self.rng.random() < 0.15:  # fencing one attempt must not affect the key
            self._at(int(self.rng.uniform(0, 0.02) * SECOND), partial(self._look_up_or_fence, key_history, operation))

    def _look_up(self, key_history: KeyHistory, fence: bool, node: int = 0) -> None:
        simulation = self.simulation
        process = simulation.cluster.nodes[node or self.rng.choice(self.simulation.cluster.members())].process
        driver = process.driver if process is not None else None
        if process is None or driver is None:
            return
        first = key_history.operations[0].start_ts if key_history.operations else simulation.max_acknowledged_ts
        since = self.rng.choice((0, first))
        request = KeyLookup(fence, since, simulation.model.max_commit_ts, simulation.cluster.timeline.now)
        key_history.lookups.append(request)
        name = f"{'fence' if fence else 'status'} of key {key_history.key}"

        def callback(response: TxnStatus | StoreError) -> None:
            request.response = response
            simulation.cluster.log_event(f"{name} gets {formatting.answer(response)}", driver.node, "<")

        def send() -> None:
            simulation.cluster.log_event(name, driver.node, ">")
            driver.gateway.rpc.txn_status(key_history.key, fence, 3_000, callback, since)
            driver.wake()

        process.execute(send)

    def _look_up_or_fence(self, key_history: KeyHistory, operation: Operation) -> None:
        self.simulation.look_up_or_fence(operation)

    def _pause_commit_group(self, key_history: KeyHistory, seconds: float) -> None:
        commit_group = ids.commit_group_of_key(ids.key_of(key_history.key), 3)
        for driver in self.simulation.cluster.drivers():
            if any(each.group == commit_group and each.served_epoch for each in driver.groups.values()):
                self.simulation.cluster.pause(driver.node, int(seconds * SECOND))
                return
