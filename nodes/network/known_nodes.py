"""Tracks the other nodes and their addresses, and decides whose messages are accepted.

The configuration lists the initial nodes. The membership in `s0` lists the nodes that joined or were removed since.
Each node also has an *incarnation*, a random value on its disk, which changes if it loses its data.

*Invariants*: a node that lost its data counts as unknown, although its number is known. A removed node is ignored, but
stays connected for a while so that it learns of its removal.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol

from nodes.constants import SYSTEM_SHARD
from nodes.core.bootstrap import ClusterIdentity
from nodes.core.membership import ClusterMembership, NodeDescriptor, descriptor_of
from nodes.messages import MembersAnnouncement
from txstore.protocol.ids import group_code

Address = tuple[str, int]
REMOVED_GRACE_S = 10.0  # a removed node stays connected for this long


class Dialler(Protocol):
    """The part of the transport that starts and stops dialling a node. `Transport` implements it."""

    def add_peer(self, peer: int, address: Address) -> None: ...

    def remove_peer(self, peer: int) -> None: ...


class KnownNodes:
    """One node's list of the cluster's members, with their `addresses` by number.

    `call_later(seconds, callback)` sets a timer. `cluster_identity()` is None until the cluster exists.
    """

    def __init__(
        self,
        initial_nodes: dict[int, Address],
        call_later: Callable[[float, Callable[[], None]], None],
        cluster_identity: Callable[[], ClusterIdentity | None],
    ) -> None:
        self.addresses = dict(initial_nodes)
        self.membership = ClusterMembership()
        self._call_later = call_later
        self._cluster_identity = cluster_identity

    def follow(self, membership: ClusterMembership, transport: Dialler) -> None:
        """Adopts a new membership.

        Dials the nodes that joined, and disconnects removed ones after they have had time to learn of that.
        """
        self.membership = membership
        for descriptor in membership.joined:
            self.addresses[descriptor.node] = (descriptor.host, descriptor.port)
            transport.add_peer(descriptor.node, (descriptor.host, descriptor.port))
        for node in membership.removed:
            if self.addresses.pop(node, None) is not None:
                self._call_later(REMOVED_GRACE_S, lambda node=node: transport.remove_peer(node))  # type: ignore[misc]

    def pending_joins(
        self, requests: dict[int, NodeDescriptor], is_active: Callable[[int], bool]
    ) -> dict[int, NodeDescriptor]:
        """Returns those `requests` to join whose nodes are still connected, and were neither admitted nor removed."""
        settled = {descriptor.node for descriptor in self.membership.joined}.union(self.membership.removed)
        return {node: descriptor for node, descriptor in requests.items() if is_active(node) and node not in settled}

    def accepted_messages(
        self, node: int, incarnation: bytes | None, items: list[tuple[int, Any]]
    ) -> list[tuple[int, Any]]:
        """Returns those of a node's `items` to accept, each of which is a group's code and a message.

        From an unknown node, that is only a membership of `s0` that names the sender. Without this exception, a node
        would never learn of one that joined while it was down.
        """
        if self.is_known(node, incarnation):
            return items
        return [item for item in items if self._introduces(node, incarnation, *item)]

    def _introduces(self, node: int, incarnation: bytes | None, code: int, message: Any) -> bool:
        """Returns whether the message announces a membership of `s0` in which its sender has joined."""
        if (
            code != group_code(SYSTEM_SHARD)
            or not isinstance(message, MembersAnnouncement)
            or node in self.membership.removed
        ):
            return False
        return (node, incarnation) in [
            (descriptor.node, descriptor.incarnation) for descriptor in message.members.membership.joined
        ]

    def is_known(self, node: int, incarnation: bytes | None) -> bool:
        """Returns whether this incarnation bootstrapped or joined the cluster under this number."""
        cluster_identity = self._cluster_identity()
        if cluster_identity is None or node in self.membership.removed:
            return False
        if (initial := cluster_identity.incarnations.get(node)) is not None:
            return initial == incarnation
        descriptor = descriptor_of(self.membership, node)
        return descriptor is not None and descriptor.incarnation == incarnation
