"""The initial nodes of a cluster run this protocol once, to agree on its identity.

    initial node                          n1 (the lowest number)
      │ Announce(incarnation) ─────────────>    collects the incarnations of all initial nodes
      │ <──────── BootstrapRequest(identity)    sent once the identity is durable at n1
      │ BootstrapAck ──────────────────────>    sent once it is durable here
      │ <───────────────── BootstrapComplete    all have it, so elections may begin

An *incarnation* is a random number that a node draws for its data directory, and keeps there.

Any message may be lost. Until its bootstrap is complete, each node repeats Announce to all others, and n1 repeats
BootstrapRequest. So a node that has missed BootstrapComplete gets it from any node that has finished. A node that joins
later also announces itself, and is answered once an operator has added it.

*Invariants*: no election starts before the cluster identity is durable on all initial nodes. A node whose incarnation
differs from the recorded one has lost or swapped its disk. It is an unknown member and does not vote.
See docs/architecture/cluster.md#bootstrap.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec
from msgspec.structs import replace

from nodes.constants import SYSTEM_SHARD
from nodes.core.locality import Locality, initial_placement
from nodes.core.membership import (
    ClusterMembership,
    Configuration,
    Members,
    NodeDescriptor,
    descriptor_of,
    initial_configuration,
)
from txstore.protocol.ids import node_name

RESEND_TICKS = 4


class ClusterIdentity(msgspec.Struct, array_like=True, frozen=True, tag=190):
    """Holds the cluster's permanent settings, both in the journal and in messages.

    `incarnations` and `localities` describe the initial nodes at the bootstrap, by their numbers. `voters` has the
    voters with which each group began. A cluster that 0.3.0 has created has neither `localities` nor `voters`.
    """

    cluster_id: bytes
    incarnations: dict[int, bytes]
    shards: int
    replicas: int
    localities: dict[int, Locality] = {}
    voters: dict[str, tuple[int, ...]] = {}

    @property
    def signing_secret(self) -> bytes:
        """Returns the incarnations of the initial nodes: random bytes that every node knows, and no client."""
        return b"".join(sorted(self.incarnations.values()))


def placed(identity: ClusterIdentity, localities: dict[int, Locality]) -> ClusterIdentity:
    """Completes the identity of a new cluster with the nodes' localities and the voters of each group."""
    voters = initial_placement(len(identity.incarnations), identity.shards, identity.replicas, localities)
    return replace(identity, localities=localities, voters=voters)


def initial_configurations(identity: ClusterIdentity) -> dict[str, Configuration]:
    """Returns each group's members at the bootstrap.

    Every node reads the catalog from its own replica of `s0`, so the nodes that are no voters of `s0` are its learners.
    """
    voters = identity.voters or placed(identity, identity.localities).voters
    configurations = {group: initial_configuration(*nodes) for group, nodes in voters.items()}
    learners = tuple(sorted(set(identity.incarnations).difference(voters[SYSTEM_SHARD])))
    return configurations | {SYSTEM_SHARD: Configuration(0, Members(voters[SYSTEM_SHARD], learners))}


class Incarnation(msgspec.Struct, array_like=True, frozen=True, tag=191):
    """Records the random identity of this data directory. It is the first record in the journal."""

    incarnation: bytes


class Bootstrapped(msgspec.Struct, array_like=True, frozen=True, tag=192):
    """Records that all initial nodes have the cluster identity."""


class BootCount(msgspec.Struct, array_like=True, frozen=True, tag=193):
    """Records how often the node has started. It is durable before the node creates any transaction id."""

    count: int


class Announce(msgspec.Struct, array_like=True, tag=60):
    """Announces a node and the address at which it accepts connections. It has the `cluster_identity` only once that is
    durable at the sender.
    """

    incarnation: bytes
    cluster_identity: ClusterIdentity | None
    host: str = ""
    port: int = 0
    locality: Locality | None = None


class BootstrapRequest(msgspec.Struct, array_like=True, tag=61):
    """The node with the lowest number asks another initial node to make the cluster identity durable."""

    cluster_identity: ClusterIdentity


class BootstrapAck(msgspec.Struct, array_like=True, tag=62):
    """Confirms that the sender, with this `incarnation`, has made the cluster identity durable."""

    incarnation: bytes


class BootstrapComplete(msgspec.Struct, array_like=True, tag=63):
    """Reports that all initial nodes have the cluster identity. A node that joins later finds in `membership` that it
    was admitted.
    """

    cluster_identity: ClusterIdentity
    membership: ClusterMembership = ClusterMembership()


class UnknownMember(msgspec.Struct, array_like=True, tag=64):
    """Rejects a node that is not the member that the cluster knows under its name."""

    reason: str


Message = Announce | BootstrapRequest | BootstrapAck | BootstrapComplete | UnknownMember
Record = ClusterIdentity | Incarnation | Bootstrapped | BootCount


class Bootstrapper:
    """Runs the bootstrap protocol on the node `me`. `nodes` are the numbers of the initial nodes.

    - `cluster_identity` and `is_complete` come from the journal.
    - `new_identity(incarnations)` draws the identity of a new cluster.
    - `save(record, callback)` must call `callback` once the record is durable.
    - `on_complete` is called once, when elections may begin. It is not called if `is_complete` is true from the start.
    - `on_refused(reason)` is called if this node must not take part.
    - `membership()` returns the nodes that joined or left after the bootstrap.
    - `contacts` are nodes that joined later. They can admit this node too, and form its `seeds` together with `nodes`.

    `waiting` holds the nodes that ask to join, and that no operator has added yet.
    """

    def __init__(
        self,
        me: int,
        nodes: tuple[int, ...],
        incarnation: bytes,
        cluster_identity: ClusterIdentity | None,
        is_complete: bool,
        new_identity: Callable[[dict[int, bytes]], ClusterIdentity],
        send: Callable[[int, Any], None],
        save: Callable[[Any, Callable[[], None]], None],
        on_complete: Callable[[ClusterIdentity], None],
        on_refused: Callable[[str], None],
        membership: Callable[[], ClusterMembership] = ClusterMembership,
        address: tuple[str, int] = ("", 0),
        contacts: tuple[int, ...] = (),
        locality: Locality | None = None,
    ) -> None:
        self.me = me
        self.nodes = nodes
        self.seeds = nodes + contacts
        self.waiting: dict[int, NodeDescriptor] = {}
        self.cluster_identity = cluster_identity
        self.is_complete = is_complete
        self._incarnation = incarnation
        self._is_durable = cluster_identity is not None
        self._new_identity = new_identity
        self._send = send
        self._save = save
        self._on_complete = on_complete
        self._on_refused = on_refused
        self._cluster_membership = membership
        self._announced = {me: Announce(incarnation, None, *address, locality)}
        self._acknowledged = {me}

    def tick(self, now: int) -> None:
        if now % RESEND_TICKS == 0 and not self.is_complete:
            self.announce()

    def announce(self) -> None:
        """Announces this node to all others."""
        if self.me == min(self.nodes):
            self._coordinate()
        # n1 counts an Announce with the identity like a BootstrapAck, so the identity must be durable first.
        durable = self.cluster_identity if self._is_durable else None
        for node in self.seeds:
            if node != self.me:
                self._send(node, replace(self._announced[self.me], cluster_identity=durable))

    def receive(self, sender: int, message: Any) -> None:
        if isinstance(message, Announce):
            if sender in self.nodes:
                self._on_announce(sender, message)
            else:
                self._on_join_request(sender, message)
        elif sender not in self.seeds:
            return
        elif isinstance(message, BootstrapRequest):
            self._on_bootstrap_request(sender, message)
        elif isinstance(message, BootstrapAck):
            self._on_acknowledged(sender, message.incarnation)
        elif isinstance(message, BootstrapComplete) and not self.is_complete:
            self._on_bootstrap_complete(message)
        elif isinstance(message, UnknownMember):
            self._on_refused(message.reason)

    def _on_announce(self, sender: int, message: Announce) -> None:
        """Handles an initial node: rejects one with another incarnation, tells it of a completed bootstrap, or notes
        it.
        """
        if self.cluster_identity is not None and self.cluster_identity.incarnations.get(sender) != message.incarnation:
            self._acknowledged.discard(sender)
            self._send(sender, _unknown_member(sender))
        elif self.is_complete and self.cluster_identity is not None:
            self._send(sender, BootstrapComplete(self.cluster_identity, self._cluster_membership()))
        else:
            self._announced[sender] = message
            if message.cluster_identity is not None and message.cluster_identity == self.cluster_identity:
                self._acknowledged.add(sender)

    def _on_join_request(self, sender: int, message: Announce) -> None:
        """Admits a node that is not an initial node, once an operator has added it."""
        if self.cluster_identity is None or not self.is_complete:
            return
        membership = self._cluster_membership()
        descriptor = NodeDescriptor(sender, message.incarnation, message.host, message.port)
        member = descriptor_of(membership, sender)
        if member is not None and member.incarnation == message.incarnation:
            self.waiting.pop(sender, None)
            self._send(sender, BootstrapComplete(self.cluster_identity, membership))
        elif member is not None:
            self._send(sender, _unknown_member(sender))
        elif sender in membership.removed:
            self._send(sender, UnknownMember(f"{node_name(sender)} was removed from this cluster"))
        else:
            self.waiting[sender] = descriptor

    def _on_acknowledged(self, sender: int, incarnation: bytes) -> None:
        if self.cluster_identity is not None and self.cluster_identity.incarnations.get(sender) == incarnation:
            self._acknowledged.add(sender)
            self._coordinate()

    def _coordinate(self) -> None:
        """On the node with the lowest number, takes the next step: creates the identity once all nodes have announced
        themselves, sends it to them, and completes when all have acknowledged it.
        """
        if self.me != min(self.nodes) or self.is_complete:
            return
        if self.cluster_identity is None:
            if len(self._announced) == len(self.nodes):
                self._persist(self._announced_identity(), self._coordinate)
        elif self._is_durable and len(self._acknowledged) == len(self.nodes):
            self._complete()
        elif self._is_durable:
            for node in self.nodes:
                if node not in self._acknowledged:
                    self._send(node, BootstrapRequest(self.cluster_identity))

    def _announced_identity(self) -> ClusterIdentity:
        announced = sorted(self._announced.items())
        identity = self._new_identity({node: message.incarnation for node, message in announced})
        return placed(identity, {node: message.locality for node, message in announced if message.locality})

    def _persist(self, cluster_identity: ClusterIdentity, callback: Callable[[], None]) -> None:
        self.cluster_identity = cluster_identity

        def durable() -> None:
            self._is_durable = True
            callback()

        self._save(cluster_identity, durable)

    def _on_bootstrap_request(self, sender: int, message: BootstrapRequest) -> None:
        acknowledge = BootstrapAck(self._incarnation)
        if self.cluster_identity is None and message.cluster_identity.incarnations.get(self.me) == self._incarnation:
            self._persist(message.cluster_identity, lambda: self._send(sender, acknowledge))
        elif self.cluster_identity == message.cluster_identity and self._is_durable:
            self._send(sender, acknowledge)

    def _on_bootstrap_complete(self, message: BootstrapComplete) -> None:
        if self.cluster_identity == message.cluster_identity and self._is_durable:
            self._complete()
        elif self.cluster_identity is None and self._is_member(message):
            self._persist(message.cluster_identity, self._complete)

    def _is_member(self, message: BootstrapComplete) -> bool:
        """Returns whether this node is an initial node or was admitted later."""
        joined = descriptor_of(message.membership, self.me)
        incarnation = joined.incarnation if joined is not None else message.cluster_identity.incarnations.get(self.me)
        return incarnation == self._incarnation

    def _complete(self) -> None:
        if not self.is_complete:
            assert self.cluster_identity is not None, "the bootstrap completed without a cluster identity"
            self.is_complete = True
            cluster_identity = self.cluster_identity

            def durable() -> None:
                for node in self.nodes:
                    if node != self.me:
                        self._send(node, BootstrapComplete(cluster_identity))
                self._on_complete(cluster_identity)

            self._save(Bootstrapped(), durable)


def _unknown_member(node: int) -> UnknownMember:
    name = node_name(node)
    return UnknownMember(f"this cluster knows {name} with other data: was {name}; replace it")
