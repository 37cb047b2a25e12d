"""Despite lost messages and crashes, a cluster is bootstrapped once, and no node opens before all have the record."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any

import pytest

from nodes.core.bootstrap import Bootstrapped, Bootstrapper, ClusterIdentity

NODES = (1, 2, 3)


class BootstrapNode:
    """A node whose disk holds two records. A saved record becomes durable when the schedule calls `sync`."""

    def __init__(self, cluster: BootstrapCluster, number: int) -> None:
        self.cluster = cluster
        self.number = number
        self.cluster_identity: ClusterIdentity | None = None
        self.is_open = False
        self.opened: list[ClusterIdentity] = []
        self.unsaved: list[tuple[Any, Callable[[], None]]] = []
        self.bootstrapper = self.start()

    def start(self) -> Bootstrapper:
        """Restarts the node from its durable records."""
        self.unsaved = []
        self.bootstrapper = Bootstrapper(
            self.number, NODES, b"i%d" % self.number, self.cluster_identity, self.is_open, self.cluster.new_identity,
            lambda node, message: self.cluster.post(self.number, node, message),
            lambda record, callback: self.unsaved.append((record, callback)),
            self.on_opened, self.cluster.refused.append,
        )  # fmt: skip
        return self.bootstrapper

    def on_opened(self, cluster_identity: ClusterIdentity) -> None:
        self.opened.append(cluster_identity)
        identities = [node.cluster_identity for node in self.cluster.nodes.values()]
        assert identities == [cluster_identity] * len(NODES), (
            "a node opened before all initial nodes had the cluster identity"
        )

    def sync(self) -> None:
        if self.unsaved:
            record, callback = self.unsaved.pop(0)
            if isinstance(record, Bootstrapped):
                self.is_open = True
            else:
                assert self.cluster_identity in (None, record), "the cluster was bootstrapped twice"
                self.cluster_identity = record
            callback()


class BootstrapCluster:
    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.queue: list[tuple[int, int, Any]] = []
        self.refused: list[str] = []
        self.identities_created = 0
        self.now = 0
        self.nodes: dict[int, BootstrapNode] = {}
        for number in NODES:
            self.nodes[number] = BootstrapNode(self, number)

    def new_identity(self, incarnations: dict[int, bytes]) -> ClusterIdentity:
        self.identities_created += 1
        return ClusterIdentity(b"cluster %d" % self.identities_created, incarnations, 3, 3)

    def post(self, sender: int, to: int, message: Any) -> None:
        if self.rng.random() > 0.2:
            self.queue.append((sender, to, message))
        if self.rng.random() < 0.2:
            self.queue.append((sender, to, message))

    def step(self, may_crash: bool) -> None:
        choice = self.rng.random()
        node = self.nodes[self.rng.choice(NODES)]
        if choice < 0.5 and self.queue:
            sender, to, message = self.queue.pop(self.rng.randrange(len(self.queue)))
            self.nodes[to].bootstrapper.receive(sender, message)
        elif choice < 0.7:
            node.sync()
        elif choice < 0.72 and may_crash:
            node.start()
        else:
            self.now += 1
            for each in self.nodes.values():
                each.bootstrapper.tick(self.now)


@pytest.mark.fuzz
@pytest.mark.parametrize("offset", range(300))
def test_a_cluster_is_bootstrapped_once_despite_losses_and_crashes(seed: int, offset: int) -> None:
    cluster = BootstrapCluster(seed + offset)
    for _ in range(300):
        cluster.step(may_crash=True)
    for _ in range(1_500):
        cluster.step(may_crash=False)
    assert all(node.is_open for node in cluster.nodes.values())
    assert len({node.cluster_identity.cluster_id for node in cluster.nodes.values() if node.cluster_identity}) == 1
    assert cluster.refused == []
