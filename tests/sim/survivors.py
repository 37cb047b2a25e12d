"""Copies a simulated node's disk, and starts a cluster from it."""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import closing, contextmanager

from nodes.messages import RecoveryPoint
from nodes.recovery.survivor import Rebuilt
from nodes.replicas.compaction import read_records
from tests.sim.env.cluster import SimCluster, SimNode, SimProcess, recovery_point_in
from tests.sim.env.journal import SimJournal, _read
from tests.sim.env.stores import SimStores
from tests.sim.lockstep import LockstepCluster


class DiskCopy:
    """Holds what a node would leave if it crashed now. Each store may have lost its commits since the last sync."""

    def __init__(self, node: SimNode, rng: random.Random) -> None:
        self.node = node.number
        self.records = read_records(_read(node.disk.copy()))
        self.stores = SimStores(rng)
        self.stores.durable = dict(node.stores.durable)
        for group, store in node.stores.live.items():
            if rng.random() < 0.8:
                store._roll_back()
                self.stores.durable[group] = store._main.db.serialize("main")
        self.point = self.choose_point()

    def choose_point(self) -> RecoveryPoint:
        return recovery_point_in(self.records)


@contextmanager
def started_alone(copy: DiskCopy, rebuilt: Rebuilt, old: SimCluster) -> Iterator[LockstepCluster]:
    with closing(LockstepCluster(0, old.cluster_identity.shards, lambda _: None)) as cluster:
        for number in cluster.nodes:
            cluster.decommission(number)
        cluster.close()
        cluster.nodes |= {number: SimNode(cluster, number) for number in old.nodes}
        node = cluster.nodes[copy.node]
        node.stores, process = copy.stores, SimProcess(node)
        (journal := SimJournal(process, node.disk, node.write_history, node.rng)).read()
        journal.append(rebuilt.records)
        node._open(process, journal, read_records(rebuilt.records))
        yield cluster
