"""The bootstrap completes only when all initial nodes have the cluster identity, despite faults."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any

import pytest

from nodes.core.bootstrap import (
    RESEND_TICKS,
    Announce,
    BootstrapAck,
    BootstrapComplete,
    Bootstrapped,
    Bootstrapper,
    ClusterIdentity,
    Incarnation,
    UnknownMember,
    placed,
)
from nodes.core.locality import Locality
from nodes.core.membership import ClusterMembership, NodeDescriptor

NODES = (1, 2, 3)
LOCALITIES = {node: Locality(f"host{node}") for node in NODES}
IDENTITY = placed(ClusterIdentity(b"cluster", {1: b"i1", 2: b"i2", 3: b"i3"}, 3, 3), LOCALITIES)


def new_identity(incarnations: dict[int, bytes]) -> ClusterIdentity:
    return ClusterIdentity(b"cluster", dict(incarnations), 3, 3)


class Disk:
    """Holds a node's durable records, which survive a restart."""

    def __init__(self, incarnation: bytes) -> None:
        self.records: list[Any] = [Incarnation(incarnation)]

    @property
    def incarnation(self) -> bytes:
        return next(record.incarnation for record in self.records if isinstance(record, Incarnation))

    @property
    def cluster_identity(self) -> ClusterIdentity | None:
        return next((record for record in self.records if isinstance(record, ClusterIdentity)), None)

    @property
    def is_complete(self) -> bool:
        return Bootstrapped() in self.records


class Cluster:
    """Connects the initial nodes through a network and disks that the test controls."""

    def __init__(self) -> None:
        self.disks = {node: Disk(b"i%d" % node) for node in NODES}
        self.bootstrappers: dict[int, Bootstrapper] = {}
        self.network: list[tuple[int, int, Any]] = []  # (from, to, message)
        self.unsaved: list[tuple[int, Any, Callable[[], None]]] = []
        self.completed: dict[int, list[ClusterIdentity]] = {node: [] for node in NODES}
        self.refused: list[tuple[int, str]] = []
        self.now = 0
        self.replaced: set[int] = set()
        for node in NODES:
            self.restart(node)

    def restart(self, node: int) -> None:
        """Loses the node's unsaved records, but not its messages in transit."""
        disk = self.disks[node]
        self.unsaved = [save for save in self.unsaved if save[0] != node]
        self.bootstrappers[node] = Bootstrapper(
            node,
            NODES,
            disk.incarnation,
            disk.cluster_identity,
            disk.is_complete,
            new_identity,
            lambda to, message: self.network.append((node, to, message)),
            lambda record, callback: self.unsaved.append((node, record, callback)),
            self.completed[node].append,
            lambda reason: self.refused.append((node, reason)),
            locality=LOCALITIES[node],
        )

    def replace_disk(self, node: int) -> None:
        self.replaced.add(node)
        self.disks[node] = Disk(b"other%d" % node)
        self.restart(node)

    def tick(self) -> None:
        self.now += RESEND_TICKS
        for bootstrapper in self.bootstrappers.values():
            bootstrapper.tick(self.now)
        self.check()

    def deliver(self, index: int = 0, keep: bool = False) -> None:
        sender, to, message = self.network[index] if keep else self.network.pop(index)
        self.bootstrappers[to].receive(sender, message)
        self.check()

    def save(self, index: int = 0) -> None:
        node, record, callback = self.unsaved.pop(index)
        self.disks[node].records.append(record)
        callback()
        self.check()

    def settle(self) -> None:
        while self.network or self.unsaved:
            while self.unsaved:
                self.save()
            if self.network:
                self.deliver()

    def check(self) -> None:
        identities = [disk.cluster_identity for node, disk in self.disks.items() if node not in self.replaced]
        if any(disk.is_complete for disk in self.disks.values()) or any(self.completed.values()):
            assert None not in identities, "the bootstrap completed before the cluster identity was durable everywhere"
        assert all(
            cluster_identity == identities[0] for cluster_identity in identities if cluster_identity and identities[0]
        )
        for sender, _, message in self.network:
            if isinstance(message, BootstrapAck):
                assert self.disks[sender].cluster_identity is not None, (
                    "the cluster identity was acknowledged too early"
                )

    @property
    def is_done(self) -> bool:
        return all(disk.is_complete for disk in self.disks.values())


def bootstrapped() -> Cluster:
    cluster = Cluster()
    for _ in range(4):
        cluster.tick()
        cluster.settle()
    assert cluster.is_done
    return cluster


def test_all_initial_nodes_bootstrap_once_with_the_same_cluster_identity() -> None:
    cluster = bootstrapped()
    assert cluster.completed == {node: [IDENTITY] for node in NODES}
    assert cluster.refused == []


def test_the_bootstrap_waits_while_one_initial_node_does_not_answer() -> None:
    cluster = Cluster()
    for _ in range(5):
        cluster.tick()
        cluster.network = [message for message in cluster.network if 3 not in message[:2]]
        cluster.settle()
    assert all(disk.cluster_identity is None for disk in cluster.disks.values())


@pytest.mark.parametrize("stuck", NODES)
def test_the_bootstrap_waits_while_one_disk_is_stalled(stuck: int) -> None:
    cluster = Cluster()
    for _ in range(5):
        cluster.tick()
        while cluster.network:
            cluster.deliver()
            for index in reversed(range(len(cluster.unsaved))):
                if cluster.unsaved[index][0] != stuck:
                    cluster.save(index)
    assert cluster.disks[stuck].cluster_identity is None
    assert not any(cluster.completed.values())


@pytest.mark.parametrize("lost", range(30))
def test_the_bootstrap_survives_any_single_lost_message(lost: int) -> None:
    cluster = Cluster()
    count = 0
    for _ in range(6):
        cluster.tick()
        while cluster.network or cluster.unsaved:
            while cluster.unsaved:
                cluster.save()
            if cluster.network:
                count += 1
                if count == lost + 1:
                    cluster.network.pop(0)
                else:
                    cluster.deliver()
    assert cluster.is_done


@pytest.mark.parametrize("node", NODES)
@pytest.mark.parametrize("step", range(40))
def test_a_restart_at_any_step_changes_nothing(node: int, step: int) -> None:
    cluster = Cluster()
    count = 0
    for _ in range(8):
        cluster.tick()
        while cluster.network or cluster.unsaved:
            if cluster.unsaved:
                cluster.save()
            else:
                cluster.deliver()
            count += 1
            if count == step:
                cluster.restart(node)
    assert cluster.is_done
    assert [disk.cluster_identity for disk in cluster.disks.values()] == 3 * [IDENTITY]


@pytest.mark.fuzz
@pytest.mark.parametrize("offset", range(40))
def test_loss_repeats_reordering_and_restarts_never_complete_too_early(seed: int, offset: int) -> None:
    cluster = Cluster()
    rng = random.Random(seed + offset)
    for _ in range(400):
        action = rng.random()
        if action < 0.1:
            cluster.tick()
        elif action < 0.13:
            cluster.restart(rng.choice(NODES))
        elif action < 0.3 and cluster.network:
            cluster.network.pop(rng.randrange(len(cluster.network)))
        elif action < 0.5 and cluster.unsaved:
            cluster.save()
        elif cluster.network:
            cluster.deliver(rng.randrange(len(cluster.network)), keep=rng.random() < 0.2)
    for _ in range(8):
        cluster.tick()
        cluster.settle()
    assert cluster.is_done
    assert cluster.refused == []


def test_a_bootstrapped_node_answers_an_announcement() -> None:
    cluster = bootstrapped()
    cluster.bootstrappers[3].receive(2, Announce(b"i2", cluster.disks[2].cluster_identity))
    assert cluster.network == [(3, 2, BootstrapComplete(cluster.disks[3].cluster_identity))]  # type: ignore[arg-type]


def test_a_bootstrapped_node_sends_nothing_unasked() -> None:
    cluster = bootstrapped()
    cluster.tick()
    assert (cluster.network, cluster.unsaved) == ([], [])


def test_a_node_with_another_incarnation_is_an_unknown_member_and_is_told_what_to_do() -> None:
    cluster = bootstrapped()
    cluster.replace_disk(2)
    cluster.tick()
    cluster.settle()
    assert cluster.refused
    assert all(node == 2 for node, _ in cluster.refused)
    assert all("was n2; replace it" in reason for _, reason in cluster.refused)
    assert cluster.bootstrappers[2].cluster_identity is None
    assert not cluster.bootstrappers[2].is_complete


def test_an_unknown_member_takes_no_cluster_identity_that_names_another_incarnation() -> None:
    cluster = bootstrapped()
    cluster_identity = cluster.disks[1].cluster_identity
    assert cluster_identity is not None
    cluster.replace_disk(2)
    cluster.bootstrappers[2].receive(1, BootstrapComplete(cluster_identity))
    assert (cluster.unsaved, cluster.bootstrappers[2].cluster_identity) == ([], None)


def test_the_lowest_node_does_not_bootstrap_a_new_cluster_after_losing_its_disk() -> None:
    cluster = bootstrapped()
    cluster.replace_disk(1)
    for _ in range(5):
        cluster.tick()
        cluster.settle()
    assert cluster.disks[1].cluster_identity is None
    assert {node for node, _ in cluster.refused} == {1}


def test_a_rejected_node_learns_the_reason() -> None:
    cluster = Cluster()
    cluster.bootstrappers[2].receive(1, UnknownMember("was n2; replace it"))
    assert cluster.refused == [(2, "was n2; replace it")]


N4 = NodeDescriptor(4, b"i4", "n4", 7104)


def bootstrapped_node(me: int, membership: list[ClusterMembership], sent: list[Any]) -> Bootstrapper:
    return Bootstrapper(
        me, NODES, b"i%d" % me, IDENTITY, True, new_identity, lambda node, message: sent.append((node, message)),
        lambda record, callback: callback(), lambda cluster_identity: None, lambda reason: None, lambda: membership[0],
    )  # fmt: skip


def test_a_joining_node_waits_until_it_is_added_and_an_unknown_member_under_its_number_is_refused() -> None:
    sent: list[Any] = []
    membership = [ClusterMembership()]
    bootstrapper = bootstrapped_node(1, membership, sent)
    bootstrapper.receive(4, Announce(b"i4", None, "n4", 7104))
    assert (bootstrapper.waiting, sent) == ({4: N4}, [])
    membership[0] = ClusterMembership((N4,))
    bootstrapper.receive(4, Announce(b"i4", None, "n4", 7104))
    assert (bootstrapper.waiting, sent.pop()) == ({}, (4, BootstrapComplete(IDENTITY, membership[0])))
    bootstrapper.receive(4, Announce(b"wiped", None, "n4", 7104))
    assert "was n4; replace it" in sent.pop()[1].reason
    membership[0] = ClusterMembership((), {}, (4,))
    bootstrapper.receive(4, Announce(b"i4", IDENTITY, "n4", 7104))
    assert "n4 was removed from this cluster" in sent.pop()[1].reason


def test_a_joining_node_can_be_admitted_by_a_member_that_is_not_an_initial_node() -> None:
    sent: list[int] = []
    completed: list[ClusterIdentity] = []
    joining = Bootstrapper(
        5, NODES, b"i5", None, False, new_identity, lambda node, _: sent.append(node),
        lambda record, callback: callback(), completed.append, lambda reason: None, ClusterMembership,
        ("n5", 7105), (4,),
    )  # fmt: skip
    joining.announce()
    assert sent == [1, 2, 3, 4]
    membership = ClusterMembership((N4, NodeDescriptor(5, b"i5", "n5", 7105)), {}, NODES)
    joining.receive(6, BootstrapComplete(IDENTITY, membership))  # n6 is not one of its contacts
    assert completed == []
    # This cluster membership does not list n5 yet.
    joining.receive(4, BootstrapComplete(IDENTITY, ClusterMembership((N4,))))
    assert completed == []
    joining.receive(4, BootstrapComplete(IDENTITY, membership))
    assert completed == [IDENTITY]
