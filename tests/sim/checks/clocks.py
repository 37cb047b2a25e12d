"""Checks the oracle's timestamps against the nodes' clocks, which may drift and jump in both directions.

*Invariant checked*: a timestamp is at most one reservation ahead of the reference time, plus a small margin for each
leader, because a new leader starts where the previous reservation ends. The reference is the highest time that a
majority of clocks has ever shown, plus half of the time elapsed since.
See docs/architecture/transactions.md#timestamps.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from nodes.constants import ORACLE_GROUP
from nodes.core.oracle import MIN_RESERVATION_MS, at_ms
from nodes.core.txn.coordinator.state_machine import RESERVATION_MS
from tests.sim.checks.reference_model import require

if TYPE_CHECKING:
    from tests.sim.env.cluster import SimCluster

CLOCKS = "14 oracle beside the clocks"


class ClockMonitor:
    """Call `poll` often, because the oracle's voters may change. `leaderships` counts the oracle's leaders."""

    def __init__(self) -> None:
        self.leaderships = 0
        self._majority = 0.0  # the highest time that a majority of the oracle's voters has shown

    def poll(self, cluster: SimCluster) -> None:
        for node in cluster.nodes.values():
            node.clock.read_ms()
        for driver in cluster.drivers():
            voters = driver.placement.members(ORACLE_GROUP).voters
            readings = sorted(cluster.nodes[voter].clock.highest_ms for voter in voters)
            if readings:
                self._majority = max(self._majority, readings[(len(readings) - 1) // 2])

    def on_timestamp(self, cluster: SimCluster, ts: int) -> None:
        self.poll(cluster)
        limit = int(self._majority) + RESERVATION_MS + MIN_RESERVATION_MS * (self.leaderships + 2)
        message = f"{ts} was issued {(ts - at_ms(int(self._majority))) >> 16} ms ahead of the majority of clocks"
        require(ts <= at_ms(limit), CLOCKS, message)
