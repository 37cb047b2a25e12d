"""Checks the priorities of transactions against the simulator's time, which the nodes cannot see.

*Invariant checked* (nodes/core/txn/priorities.py): if B begins after A's begin was answered, B never wins a lock from
A, whether A holds that lock or waits for it.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from tests.sim.checks.reference_model import require
from tests.sim.coverage import count
from txstore.errors import StoreError
from txstore.protocol import ids
from txstore.protocol.requests import OpenTxnInfo

if TYPE_CHECKING:
    from nodes.replicas.driver import Driver
    from tests.sim.env.cluster import SimCluster

PRIORITIES = "19 priorities"


class PriorityMonitor:
    """Records in simulator time when each transaction began, and when its begin was answered."""

    def __init__(self) -> None:
        self.begun: dict[bytes, int] = {}
        self._answered: dict[bytes, int] = {}

    def on_start(self, cluster: SimCluster, driver: Driver) -> None:
        interactive = driver.gateway.interactive
        begin = interactive.begin

        def watched(
            user: int,
            priority: bytes,
            callback: Callable[[OpenTxnInfo | StoreError], None],
            *options: int,
            **named: bool,
        ) -> None:
            sent_at = cluster.timeline.now

            def answered(end: OpenTxnInfo | StoreError) -> None:
                if isinstance(end, OpenTxnInfo) and not priority:
                    txn = ids.from_text(end.id)
                    self.begun[txn] = sent_at
                    self._answered[txn] = cluster.timeline.now
                callback(end)

            begin(user, priority, answered, *options, **named)

        interactive.begin = watched  # type: ignore[method-assign]

    def on_won(self, group: str, winner: bytes, loser: bytes) -> None:
        """Checks a shard's decision that `winner` is the older transaction."""
        answered = self._answered.get(loser)
        begun = self.begun.get(winner)
        if answered is not None and begun is not None:
            count("older one met an interactive transaction at a lock")
            message = f"{group}: {winner.hex()} won a lock from {loser.hex()} but began {begun - answered} us later"
            require(begun <= answered, PRIORITIES, message)
