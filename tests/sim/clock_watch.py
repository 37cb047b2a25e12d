"""The oracle's values beside the clocks of all nodes, however these run, jump and go back.

*Invariants checked*: a value is ahead of what a majority of clocks have ever shown, and of half of the
time since, by no more than a reservation, and a little for each leader, who begins where the reservation of the one
before ends.

See docs/architecture/6-two-phase-commit.md.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from nodes.core.oracle import COUNTED_MS, at_ms
from nodes.core.txn.coordinator import RESERVATION_MS
from nodes.replicas.driver import ORACLE_GROUP
from tests.sim.timeline import MS
from tests.sim.truth import demand

if TYPE_CHECKING:
    from tests.sim.cluster import Cluster

CLOCKS = "14 oracle beside the clocks"


class ClockWatch:
    """`look` before a clock is changed and whenever a value is given; `leaderships` of the oracle's group."""

    def __init__(self) -> None:
        self.leaderships = 0
        self._shown: dict[int, float] = {}  # the most that each clock has shown, and half of the time since
        self._looked_at = 0
        self._majority = 0.0  # the most that a majority of the oracle's voters has ever shown

    def look(self, cluster: Cluster) -> None:
        now = cluster.timeline.now
        passed_ms, self._looked_at = (now - self._looked_at) / (2 * MS), now
        for number, node in cluster.nodes.items():
            if number not in cluster.buried:
                self._shown[number] = max(self._shown.get(number, 0) + passed_ms, node.clock.read_ms())
        for driver in cluster.drivers():
            voters = driver.placement.members(ORACLE_GROUP).voters
            shown = sorted(self._shown[voter] for voter in voters)
            if shown:
                self._majority = max(self._majority, shown[(len(shown) - 1) // 2])

    def on_given(self, cluster: Cluster, ts: int) -> None:
        self.look(cluster)
        most = int(self._majority) + RESERVATION_MS + COUNTED_MS * (self.leaderships + 2)
        words = (
            f"{ts} is given, {(ts - at_ms(int(self._majority))) >> 16} ms ahead of what a majority of clocks have shown"
        )
        demand(ts <= at_ms(most), CLOCKS, words)
