"""Checks the ages of transactions against the simulator's time, which the nodes cannot see.

*Invariant checked* (nodes/core/txn/ages.py): if B begins after A's begin was answered, B never wins a lock from A,
whether A holds that lock or waits for it.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from tests.sim.coverage import count
from tests.sim.truth import demand
from txstore.errors import StoreError
from txstore.protocol import ids
from txstore.protocol.requests import Begun

if TYPE_CHECKING:
    from nodes.replicas.driver import Driver
    from tests.sim.cluster import Cluster

AGES = "19 ages"


class AgeWatch:
    """Records in simulator time when each transaction began, and when its begin was answered."""

    def __init__(self) -> None:
        self.begun: dict[bytes, int] = {}
        self._answered: dict[bytes, int] = {}

    def on_start(self, cluster: Cluster, driver: Driver) -> None:
        interactive = driver.gateway.sessions
        begin = interactive.begin

        def watched(user: int, age: bytes, then: Callable[[Begun | StoreError], None]) -> None:
            asked_at = cluster.timeline.now

            def answered(end: Begun | StoreError) -> None:
                if isinstance(end, Begun) and not age:
                    txn = ids.from_text(end.id)
                    self.begun[txn], self._answered[txn] = asked_at, cluster.timeline.now
                then(end)

            begin(user, age, answered)

        interactive.begin = watched  # type: ignore[method-assign]

    def on_won(self, group: str, winner: bytes, loser: bytes) -> None:
        """Checks a shard's decision that `winner` is the older transaction."""
        answered, begun = self._answered.get(loser), self.begun.get(winner)
        if answered is not None and begun is not None:
            count("older one met an interactive transaction at a lock")
            words = f"{group}: {winner.hex()} won a lock from {loser.hex()} but began {begun - answered} us later"
            demand(begun <= answered, AGES, words)
