"""Counts the messages that each simulated node sends to other nodes, or gets from them, for a transaction.

A simulated node takes no time, so it batches less than a busy real one. The counts are the same on every machine.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from contextlib import closing
from functools import partial
from random import Random
from typing import NamedTuple

from benchmarks.capacity.workloads import BALANCE, CONSTANTS, SHARDS_PER_NODE, WORKLOADS
from benchmarks.store import TABLE
from nodes.constants import Constants
from nodes.messages import peer_codec
from nodes.replicas.driver import Driver
from tests.sim.env.cluster import SimCluster
from tests.sim.env.timeline import MS, SECOND
from txstore.errors import StoreError
from txstore.protocol.placement import ChangeSettings, PlacementView
from txstore.protocol.requests import Reply, Request, Statement

SEED = 7
ROWS_PER_NODE = 200
CLIENTS_PER_NODE = 4


class MessageCost(NamedTuple):
    workload: str
    messages: dict[int, float]  # by node
    kinds: dict[str, float]  # at the busiest node, the most frequent first


class CountingCluster(SimCluster):
    def __init__(self, nodes: int) -> None:
        self.counts: defaultdict[int, Counter[str]] = defaultdict(Counter)
        numbers = tuple(range(1, nodes + 1))
        super().__init__(
            SEED, SHARDS_PER_NODE * nodes, lambda process: None, constants=Constants(**CONSTANTS), initial=numbers
        )

    def post(self, delay: int, sender: int, peer: int, data: bytes, label: str = "") -> None:
        kinds = [type(message).__name__ for _, message in peer_codec.decode(data)]
        self.counts[sender].update(kinds)
        self.counts[peer].update(kinds)
        super().post(delay, sender, peer, data, label)

    def settle(self) -> None:
        """Runs until the balancer has nothing left to do, and then pauses it."""
        views: list[PlacementView | StoreError] = []
        while not any(isinstance(each, PlacementView) and each.is_settled for each in views):
            assert len(views) < 100, f"the balancer does not come to rest: {views[-1]}"
            self.drivers()[0].gateway.rpc.placement(None, 10_000, views.append)
            self.run(SECOND)
        self.drivers()[0].gateway.rpc.placement(ChangeSettings({"is_paused": True}), 10_000, views.append)
        self.run(SECOND)

    def serve(self, requests: list[Request], gateways: list[Driver]) -> None:
        """Runs the requests, one at a time for each entry of `gateways`. Raises the error of any of them."""
        waiting = requests[::-1]
        replies = list[Reply]()

        def submit(driver: Driver) -> None:
            if waiting:
                driver.gateway.submit(waiting.pop(), 0, False, b"", lambda id: None, partial(on_end, driver))
                driver.wake()

        def on_end(driver: Driver, reply: Reply | StoreError) -> None:
            if isinstance(reply, StoreError):
                raise reply
            replies.append(reply)
            self.timeline.at(MS, partial(submit, driver))

        for driver in gateways:
            submit(driver)
        while len(replies) < len(requests):
            self.run(MS)


def measure(nodes: int, workloads: Iterable[str], count: int) -> Iterator[MessageCost]:
    rows = ROWS_PER_NODE * nodes
    rng = Random(SEED)
    with closing(CountingCluster(nodes)) as cluster:
        cluster.settle()
        drivers = cluster.drivers()
        fill = f"INSERT INTO accounts SELECT n, {BALANCE} FROM generate_series(1, {rows}) n"
        cluster.serve([Request([Statement(sql)]) for sql in (TABLE, fill)], drivers[:1])
        for workload in workloads:
            cluster.serve([WORKLOADS[workload](rows, rng) for _ in drivers], drivers)  # each gateway plans it once
            cluster.counts.clear()
            cluster.serve([WORKLOADS[workload](rows, rng) for _ in range(count)], drivers * CLIENTS_PER_NODE)
            busiest = max(cluster.counts.values(), key=Counter.total)
            messages = {node: cluster.counts[node].total() / count for node in cluster.nodes}
            yield MessageCost(workload, messages, {kind: each / count for kind, each in busiest.most_common()})
