"""The simulated network loses, duplicates, reorders and delays frames, and has partitions.

Every frame is encoded and decoded, so nodes share nothing mutable. A duplicate may arrive much later. Some runs target
one message type, which is taken out of its frames and lost, duplicated or delayed far more often than the others.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any

from nodes.core.membership import ClusterMembership
from nodes.core.paxos.messages import Nack
from nodes.messages import LOG_MESSAGES, BusyNotice, MembersAnnouncement, NodeHeartbeat, peer_codec
from nodes.network.known_nodes import KnownNodes
from nodes.replicas.quiescence import ClaimedRole, claim_bit
from tests.sim.env.timeline import MS, SECOND

if TYPE_CHECKING:
    from tests.sim.env.cluster import SimCluster, SimProcess


@dataclass
class NetworkFaults:
    """The faults that are active now. `targeted_messages` are the message types that are hit harder.

    `cut` holds directed pairs of nodes. `cut_logs` adds a group's code and drops only the messages between that group's
    replicas, so gateways and other groups still get through.
    """

    loss_rate: float = 0.0
    duplicate_rate: float = 0.0
    delay_rate: float = 0.0
    slow_disk: float = 0.0
    late_duplicate_rate: float = (
        0.0  # the share of frames that arrive again when their subject is nearly or fully forgotten
    )
    late_duplicate_types: tuple[str, ...] = ()  # half of the messages of these types are echoed
    targeted_messages: tuple[str, ...] = ()
    crash_at: dict[str, float] = field(default_factory=dict)
    down_for: float = 2.5  # the longest downtime in seconds after a crash from `crash_at`
    cut: set[tuple[int, int]] = field(default_factory=set)
    cut_logs: set[tuple[int, int, int]] = field(default_factory=set)
    uninformed: set[int] = field(default_factory=set)  # these nodes get no announcements

    def clear(self) -> None:
        self.loss_rate = self.duplicate_rate = self.delay_rate = self.slow_disk = self.late_duplicate_rate = 0.0
        self.targeted_messages = self.late_duplicate_types = ()
        self.crash_at = {}
        self.down_for = 2.5
        self.cut = set()
        self.cut_logs = set()
        self.uninformed = set()


class SimNetwork:
    """Implements the driver's `Network` for one process."""

    def __init__(self, process: SimProcess, rng: random.Random) -> None:
        self._process = process
        self._cluster: SimCluster = process.node.cluster
        self._rng = rng
        self._removed: set[int] = set()
        later = partial(_later, process)
        cluster_identity = self._cluster.cluster_identity
        self.known = KnownNodes(
            {node: ("", node) for node in cluster_identity.incarnations}, later, lambda: cluster_identity
        )

    def add_peer(self, peer: int, address: tuple[str, int]) -> None:
        """Does nothing, because there are no connections. `send` drops messages to unknown nodes."""

    def remove_peer(self, peer: int) -> None:
        self._removed.add(peer)

    def send(self, peer: int, items: list[tuple[int, Any]]) -> None:
        network_faults = self._cluster.network_faults
        if peer not in self.known.addresses and (peer not in self.known.membership.removed or peer in self._removed):
            self._cluster.log_drop(self._process.node.number, peer, items, "lost: unknown peer")
            return
        if network_faults.cut_logs or network_faults.uninformed:
            cut = [item for item in items if self._is_cut(peer, item, network_faults)]
            self._cluster.log_drop(self._process.node.number, peer, cut, "lost: cut off")
            items = [item for item in items if not self._is_cut(peer, item, network_faults)]
            items = [(code, self._without_cut_claims(peer, message)) for code, message in items]
        if network_faults.targeted_messages or network_faults.crash_at:
            items = self._apply_targeted_faults(peer, items, network_faults)
        if network_faults.late_duplicate_types:
            self._duplicate_late(
                peer, [item for item in items if type(item[1]).__name__ in network_faults.late_duplicate_types]
            )
        if items:
            self._post(peer, items, network_faults.loss_rate, network_faults.duplicate_rate, network_faults.delay_rate)

    def _duplicate_late(self, peer: int, items: list[tuple[int, Any]]) -> None:
        if items and self._rng.random() < 0.5:
            self._cluster.post(self._long_delay(), self._process.node.number, peer, peer_codec.encode(items), "again")

    def _long_delay(self) -> int:
        return self._rng.randint(9 * SECOND, 30 * SECOND)

    def flush(self) -> None:
        """Does nothing, because clients get their answers at once."""

    def is_connected(self, peer: int) -> bool:
        is_up = peer in self._cluster.nodes and self._cluster.nodes[peer].process is not None
        return is_up and (self._process.node.number, peer) not in self._cluster.network_faults.cut

    def on_membership(self, membership: ClusterMembership) -> None:
        self.known.follow(membership, self)
        self._cluster.on_membership(self._process, membership)

    def _is_cut(self, peer: int, item: tuple[int, Any], network_faults: NetworkFaults) -> bool:
        code, message = item
        if type(message) is MembersAnnouncement:
            return peer in network_faults.uninformed
        return type(message) in LOG_MESSAGES and (self._process.node.number, peer, code) in network_faults.cut_logs

    def _without_cut_claims(self, peer: int, message: Any) -> Any:
        """A claim stands for a message of a log, so it is cut like one."""
        if isinstance(message, BusyNotice):
            cut = self._cluster.network_faults.cut_logs
            ends = (self._process.node.number, peer)
            leads = [code for code in message.leads if (*ends, code) not in cut]
            return BusyNotice(leads, [code for code in message.follows if (*ends, code) not in cut])
        if not isinstance(message, NodeHeartbeat):
            return message
        claims = int.from_bytes(message.claims, "little")
        for sender, receiver, code in self._cluster.network_faults.cut_logs:
            if (sender, receiver) == (self._process.node.number, peer):
                claims &= ~(claim_bit(code, ClaimedRole.LEADS) | claim_bit(code, ClaimedRole.FOLLOWS))
        return NodeHeartbeat(claims.to_bytes(len(message.claims), "little"))

    def _apply_targeted_faults(
        self, peer: int, items: list[tuple[int, Any]], network_faults: NetworkFaults
    ) -> list[tuple[int, Any]]:
        left = []
        for item in items:
            name = "Refused" if isinstance(item[1], Nack) else type(item[1]).__name__  # both refusals share a fault
            if self._rng.random() < network_faults.crash_at.get(name, 0):
                self._cluster.crash_soon(self._rng.choice((self._process.node.number, peer)))
            if name in network_faults.targeted_messages:
                self._post(peer, [item], 0.3, 0.3, 0.4)
            else:
                left.append(item)
        return left

    def _post(
        self, peer: int, items: list[tuple[int, Any]], loss_rate: float, duplicate_rate: float, delay_rate: float
    ) -> None:
        rng = self._rng
        sender = self._process.node.number
        network_faults = self._cluster.network_faults
        data = peer_codec.encode(items)
        self._cluster.hash_event(b"send", sender, data)
        if loss_rate and rng.random() < loss_rate:
            self._cluster.log_drop(sender, peer, items, "lost")
            return
        if network_faults.late_duplicate_rate and rng.random() < network_faults.late_duplicate_rate:
            self._cluster.post(self._long_delay(), sender, peer, data, "again")
        copies = 1
        while duplicate_rate and copies < 4 and rng.random() < duplicate_rate:
            copies += 1
        for copy in range(copies):
            delay = rng.randint(100, 1500)
            if copy and rng.random() < 0.5:
                delay = rng.randint(1 * SECOND, 8 * SECOND)
            elif delay_rate and rng.random() < delay_rate:
                delay = rng.randint(5 * MS, 1500 * MS)
            self._cluster.post(delay, sender, peer, data, "again" if copy else "")


def _later(process: SimProcess, seconds: float, callback: Callable[[], None]) -> None:
    process.later(int(seconds * SECOND), callback)
