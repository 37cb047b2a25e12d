"""`python -m benchmarks.tables` compares a cluster that has 5,000 tables with one that has ten.

Both clusters run at once and take turns, so that the machine's speed cancels out. The command exits with 1 if CREATE
TABLE takes more than twice as long with many tables.
"""

from __future__ import annotations

import argparse
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

from benchmarks import processes
from tests.support.cluster import DEFAULT_ELECTION_TIMEOUT, LocalCluster, running_cluster
from txstore.client import Cluster

CREATE = "CREATE TABLE {} (id BIGINT PRIMARY KEY, a TEXT, b INT DEFAULT 1, d TIMESTAMPTZ DEFAULT now())"
FEW = 10
BATCH = 50
SAMPLES = 40
MAX_RATIO = 2.0
TIMEOUT_S = 120.0


def fill(client: Cluster, count: int) -> None:
    for first in range(0, count, BATCH):
        client.execute_many([(CREATE.format(f"t{n}"), []) for n in range(first, min(first + BATCH, count))])
        if first and not first % 1_000:
            print(f"{first} tables exist", flush=True)


def milliseconds(work: Callable[[], object]) -> float:
    started = time.monotonic()
    work()
    return (time.monotonic() - started) * 1_000


def sample(client: Cluster) -> dict[str, float]:
    """Leaves the number of tables as it was."""
    return {
        "CREATE TABLE": milliseconds(lambda: client.execute(CREATE.format("probe"))),
        "DROP TABLE": milliseconds(lambda: client.execute("DROP TABLE probe")),
        "status": milliseconds(lambda: client.status(wide=True)),
    }


def restart(cluster: LocalCluster) -> None:
    for node in cluster.node_ids:
        cluster.stop(node)
    for node in cluster.node_ids:
        cluster.start(node)
    cluster.wait_ready(TIMEOUT_S)


def compare(name: str, few: float, many: float) -> float:
    """Prints one line of the table, and returns the ratio."""
    print(f"{name:20} {few:8.1f} {many:8.1f} {many / few:6.2f} x", flush=True)
    return many / few


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.tables", description=__doc__)
    parser.add_argument("--tables", type=int, default=5_000)
    counts = FEW, parser.parse_args().tables
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(dir="/var/tmp")))
        clusters = [
            stack.enter_context(running_cluster(folder / name, DEFAULT_ELECTION_TIMEOUT, restart_s=None))
            for name in ("few", "many")
        ]
        clients = [stack.enter_context(cluster.client(timeout=TIMEOUT_S)) for cluster in clusters]
        for client, count in zip(clients, counts, strict=True):
            fill(client, count)
        sides = list(zip(*([sample(client) for client in clients] for _ in range(SAMPLES)), strict=True))
        print(f"{'tables':20} {counts[0]:8} {counts[1]:8}")
        ratios = {
            name: compare(f"{name}, ms", *(statistics.median(each[name] for each in side) for side in sides))
            for name in sides[0][0]
        }
        compare("restart, ms", *(milliseconds(lambda it=cluster: restart(it)) for cluster in clusters))
        compare("one node, MB", *(processes.tree_pss_mb(cluster.processes[1].pid) for cluster in clusters))
    return int(ratios["CREATE TABLE"] > MAX_RATIO)


if __name__ == "__main__":
    sys.exit(main())
