"""Copies the disks of simulated nodes, and rebuilds and starts a cluster from them."""

from __future__ import annotations

import random
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from functools import partial

from nodes.messages import RecoveryPoint
from nodes.recovery.rebuild import Rebuild
from nodes.recovery.survivor import Survivor
from nodes.replicas.compaction import read_records
from tests.sim.env.cluster import SimCluster, SimNode, SimProcess, recovery_point_in
from tests.sim.env.journal import SimJournal, _read
from tests.sim.env.stores import SimStores
from tests.sim.lockstep import LockstepCluster
from txstore.protocol.revoked_access import LaterAccess


class DiskCopy:
    """Holds what a node would leave if it crashed now. Each store may have lost its commits since the last sync."""

    def __init__(self, node: SimNode, rng: random.Random) -> None:
        self.node = node.number
        self.identity = node.cluster.cluster_identity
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


class Recovered:
    """Gathers the replicas of the `copies` in new `stores`. `rewind` then sets `lost` and `records`."""

    def __init__(self, copies: Sequence[DiskCopy]) -> None:
        self.node = copies[0].node
        self.stores = SimStores(random.Random(0))
        survivors = [
            Survivor(copy.node, copy.identity, copy.point, copy.records, partial(self._copy_store, copy))
            for copy in copies
        ]
        self.rebuild = Rebuild(survivors, self.stores)
        self.ts = self.rebuild.ts
        self.lost: dict[bytes, int] = {}
        self.records: list[bytes] = []

    def _copy_store(self, copy: DiskCopy, group: str) -> None:
        if group in copy.stores.durable:
            self.stores.durable[group] = copy.stores.durable[group]

    def rewind(self, skipped_values: int = 0, archived: LaterAccess | None = None) -> Recovered:
        self.lost = self.rebuild.lost_after(self.ts)
        self.records = self.rebuild.rewind(0, skipped_values, archived)
        return self


@contextmanager
def started_alone(rebuilt: Recovered, old: SimCluster) -> Iterator[LockstepCluster]:
    """Starts only the first survivor, which is the only voter."""
    initial = tuple(old.cluster_identity.incarnations)
    with closing(LockstepCluster(0, old.cluster_identity.shards, lambda _: None, initial=initial)) as cluster:
        for number in cluster.nodes:
            cluster.decommission(number)
        cluster.close()
        cluster.nodes |= {number: SimNode(cluster, number) for number in old.nodes}
        node = cluster.nodes[rebuilt.node]
        node.stores, process = rebuilt.stores, SimProcess(node)
        (journal := SimJournal(process, node.disk, node.write_history, node.rng)).read()
        journal.append(rebuilt.records)
        node._open(process, journal, read_records(rebuilt.records))
        yield cluster
