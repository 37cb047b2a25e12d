"""Measures the CPU time that each of several real nodes, with its workers, spends on a transaction of the cluster."""

from __future__ import annotations

import tempfile
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

from benchmarks import processes, store
from benchmarks.capacity.workloads import BALANCE, CONSTANTS, SHARDS_PER_NODE, WORKLOADS
from benchmarks.loadgen import LoadGenerator
from nodes.runtime.clients import MAX_NODES_WITH_HINT
from tests.support.cluster import LocalCluster, running_cluster
from tests.support.waiting import eventually
from txstore.client import Cluster

ROWS = 20_000
WARM_UP_S = 2.0


class CpuCost(NamedTuple):
    workload: str
    cpu_us: dict[int, float]  # by node
    per_second: float
    failures: int
    is_compiled: bool


def measure(nodes: int, workloads: Iterable[str], clients: int, seconds: float) -> Iterator[CpuCost]:
    with (
        tempfile.TemporaryDirectory(prefix="txstore-capacity-") as directory,
        running_cluster(Path(directory) / "data", CONSTANTS, nodes=nodes, shards=SHARDS_PER_NODE * nodes) as cluster,
    ):
        with cluster.client() as client:
            store.fill(client, ROWS, BALANCE)
        with cluster.operator() as operator:
            eventually(lambda: operator.placement().is_settled)
            operator.configure_balancer(is_paused=True)
        for workload in workloads:
            for node in cluster.node_ids:  # each gateway plans the statements once
                with cluster.client(node) as client:
                    client.submit(WORKLOADS[workload](ROWS, Random(node)))
            yield _run(cluster, workload, clients, seconds)


def _run(cluster: LocalCluster, workload: str, clients: int, seconds: float) -> CpuCost:
    # A small cluster spreads its clients only when a node fills a core. Here none may get that far, and then one node
    # would take all clients, which would flatter the larger clusters.
    local = cluster.endpoints() if len(cluster.node_ids) <= MAX_NODES_WITH_HINT else ""
    options = {"addresses": cluster.endpoints(), "secret": cluster.secret, "local_node": local}
    with LoadGenerator({"module": "capacity.real", "workload": workload, "options": options}, clients, ROWS) as load:
        load.go()
        time.sleep(WARM_UP_S)
        load.pause()  # so that reading the clocks of many processes does not blur the window
        watches = {node: processes.cpu_stopwatch([process.pid]) for node, process in cluster.processes.items()}
        start = time.monotonic()
        load.go()
        time.sleep(seconds)
        load.pause()
        end = time.monotonic()
        used_s = {node: watch() for node, watch in watches.items()}
        results = load.end()
    count = len(results.latencies(start, end))
    failures = sum(results.failures(start, end).values())
    cpu_us = {node: each / count * 1e6 for node, each in used_s.items()}
    return CpuCost(workload, cpu_us, count / (end - start), failures, processes.is_compiled(cluster.processes[1].pid))


class Client(store.TransferClient):
    def __init__(self, cluster: Cluster, rows: int, rng: Random, workload: str) -> None:
        super().__init__(cluster, rows, rng)
        self._draw = WORKLOADS[workload]

    def transfer(self) -> None:
        self.cluster.submit(self._draw(self.rows, self.rng))


def connect(arguments: dict[str, Any], clients: int, rows: int, process: str) -> list[Client]:
    cluster = Cluster.connect(**arguments["options"])
    return [Client(cluster, rows, Random(f"{process}-{each}"), arguments["workload"]) for each in range(clients)]
