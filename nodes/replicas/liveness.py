"""Tells a node that is busy from one that has failed (docs/architecture/replication.md#elections).

Heartbeats leave in ticks, and a tick has to wait until the event loop has finished its pass. On a host that is short of
CPU time, a pass of ordinary work can outlast an election timeout. So the work itself calls `on_progress` between its
steps. While the tick is overdue, that sends a `BusyNotice` to all nodes at once.

A node that is stopped, cut off or waiting for its disk takes no steps. So it sends no notice, and is replaced after
one election timeout.

*Invariant*: a notice only moves timers. It chooses no entry and confirms no read, so safety does not depend on it.
"""

from __future__ import annotations

from nodes.constants import SYSTEM_SHARD
from nodes.messages import BusyNotice
from nodes.replicas.interfaces import LocalNode
from nodes.replicas.quiescence import Quiescence
from txstore.protocol import ids

NOTICE_MS = 200  # the time after a tick until the first notice, and between two notices
MAX_BUSY_MS = 10_000  # a node without a tick for this long counts as hung, even if it takes steps
_NEVER = 1 << 60


class Liveness:
    """Sends this node's notices while it is busy, and remembers when it has last heard from each other node."""

    def __init__(self, driver: LocalNode, quiescence: Quiescence) -> None:
        self._driver = driver
        self._env = driver.env
        self._quiescence = quiescence
        self._ticked_at_ms = 0
        self._notice_at_ms = _NEVER
        self.heard_at: dict[int, int] = {}  # the tick of each connected peer's last frame, set by the driver

    # -- this node

    def tick(self) -> None:
        self._ticked_at_ms = self._env.monotonic_ms()
        self._notice_at_ms = self._ticked_at_ms + NOTICE_MS

    def on_progress(self) -> bool:
        """Sends the notices if they are due, and returns whether it has. Any step of the event loop may call it,
        because it changes no replica.
        """
        now_ms = self._env.monotonic_ms()
        if now_ms < self._notice_at_ms or now_ms - self._ticked_at_ms > MAX_BUSY_MS:
            return False
        self._notice_at_ms = now_ms + NOTICE_MS
        driver = self._driver
        by_leader: dict[int, list[int]] = {}
        for code, group in driver.groups.items():
            if not group.stopped:
                by_leader.setdefault(group.leader, []).append(code)
        for peer in driver.placement.nodes():
            if peer != driver.node:
                notice = BusyNotice(by_leader.get(driver.node, []), by_leader.get(peer, []))
                driver.network.send(peer, [(ids.group_code(SYSTEM_SHARD), notice)])
        return True

    # -- other nodes

    def on_peer_lost(self, peer: int) -> None:
        self.heard_at.pop(peer, None)

    def has_heard_from(self, node: int, ticks: int) -> bool:
        """Implements `Host.has_heard_from`."""
        return node == self._driver.node or self._driver.now - self.heard_at.get(node, -_NEVER) < ticks

    def on_notice(self, sender: int, notice: BusyNotice) -> None:
        """Counts the notice as a heartbeat in the groups that the sender leads, and as a reply in those it follows."""
        self._quiescence.on_busy(sender)
        for codes, is_own in ((notice.leads, False), (notice.follows, True)):
            for code in codes:
                group = self._quiescence.awake.get(code)
                if group is not None and group.log.is_leader == is_own:
                    group.log.on_contact(sender, 0)
