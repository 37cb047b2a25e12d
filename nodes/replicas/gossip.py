"""Passes the leaders' announcements on to the nodes that have missed them.

An announcement names a group's members and its leader (placement.py). Except in `s0`, a leader announces a change only
once, and a node that is down misses it. So each node also sends a digest of its announcements to one peer after
another. A peer whose digest differs answers with all of its own (anti-entropy). At rest, a node sends two small
messages a second for this, however many groups and nodes there are.

*Invariant*: an announcement is passed on unchanged, so its receiver can treat it like a late message of the leader.
See docs/architecture/replication.md#quiescence.
"""

from __future__ import annotations

import zlib

import msgspec

from nodes.constants import SYSTEM_SHARD
from nodes.core.host import GATEWAY
from nodes.core.txn.messages import LeaderRedirect
from nodes.messages import AnnouncementsRequest
from nodes.replicas.interfaces import LocalNode
from nodes.replicas.placement import Placement

GOSSIP_TICKS = 10


class Gossip:
    """Compares this node's announcements with those of its peers, and answers their comparisons."""

    def __init__(self, driver: LocalNode, placement: Placement) -> None:
        self._driver = driver
        self._placement = placement
        self._turn = driver.node  # so the nodes ask different peers
        self._has_asked = False

    def tick(self) -> None:
        """Sends the digest to the next peer every GOSSIP_TICKS. A node that has just started does so once it is
        connected.
        """
        driver = self._driver
        if self._has_asked and driver.now % GOSSIP_TICKS:
            return
        peers = [node for node in self._placement.nodes() if node != driver.node and driver.network.is_connected(node)]
        if peers:
            self._has_asked = True
            self._turn += 1
            driver.send(peers[self._turn % len(peers)], SYSTEM_SHARD, AnnouncementsRequest(self._digest()))

    def on_request(self, sender: int, message: AnnouncementsRequest) -> None:
        if message.digest != self._digest():
            for group, announcement in self._placement.announcements().items():
                self._driver.send(sender, group, announcement)

    def redirect(self, sender: int, group: str) -> None:
        """Answers a message for a group without a running replica here, with the group's announcement and its presumed
        leader. The sender can then repeat the message at the right node.
        """
        driver = self._driver
        if (announcement := self._placement.announcements().get(group)) is not None:
            driver.send(sender, group, announcement)
        driver.send(sender, GATEWAY, LeaderRedirect(b"", group, driver.router.leader_of(group)))

    def _digest(self) -> int:
        """Returns a checksum of the version, which is (slot, epoch), of each group's newest announcement."""
        versions = sorted(
            [(group, announcement.version) for group, announcement in self._placement.announcements().items()]
        )
        return zlib.crc32(msgspec.msgpack.encode(versions))
