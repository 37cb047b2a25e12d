"""Measures how long a split pauses the writes of a large shard: `python -m benchmarks.split [--rows N]`.

Three nodes have one shard, which splits, and then both its children do. Meanwhile one client sends single updates, and
another one interactive transfers. The longest transaction of an equally long time without a split is the baseline.
"""

from __future__ import annotations

import argparse
import random
import tempfile
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from tests.support.cluster import running_cluster
from tests.support.waiting import eventually
from txstore.client import Cluster

ADD = "UPDATE accounts SET balance = balance + $2 WHERE id = $1"
POLL_S = 0.5


def deposit(client: Cluster, rows: int) -> None:
    client.execute(ADD, [random.randrange(rows), 1])


def transfer(client: Cluster, rows: int) -> None:
    with client.transaction() as txn:
        for amount in (-1, 1):
            txn.execute(ADD, [random.randrange(rows), amount])


def durations_during(client: Cluster, rows: int, work: Callable[[], object]) -> list[list[float]]:
    """Returns the seconds of each deposit and of each transfer. Raises their errors."""
    is_over = threading.Event()

    def repeat(write: Callable[[Cluster, int], None]) -> list[float]:
        durations = []
        while not is_over.wait(0.005):
            begun = time.monotonic()
            write(client, rows)
            durations.append(time.monotonic() - begun)
        return durations

    with ThreadPoolExecutor() as pool:
        results = pool.map(repeat, (deposit, transfer))
        try:
            work()
        finally:
            is_over.set()
        return list(results)


def split(operator: Cluster, shard: str) -> None:
    """Returns when all replicas of the children have their stores."""

    def is_done() -> bool:
        time.sleep(POLL_S)
        view = operator.placement()
        is_retired = any(each.is_retired for each in view.groups if each.group == shard)
        return is_retired and not any(each.unavailable for each in view.groups)

    operator.split_shard(shard)
    eventually(is_done)


def measure(client: Cluster, operator: Cluster, rows: int) -> None:
    deposits = len(durations_during(client, rows, partial(time.sleep, 3))[0])
    print("| shard | MB | seconds for the split | longest transaction | without a split |\n|---|---|---|---|---|")
    for shard in ("s1", "s2", "s3"):
        size = next(each.used_bytes for each in operator.placement().groups if each.group == shard)
        begun = time.monotonic()
        during = durations_during(client, rows, partial(split, operator, shard))
        seconds = time.monotonic() - begun
        after = durations_during(client, rows, partial(time.sleep, seconds))
        deposits += len(during[0]) + len(after[0])
        longest = " | ".join([f"{max(map(max, each)) * 1000:.0f} ms" for each in (during, after)])
        print(f"| {shard} | {size / 1e6:.0f} | {seconds:.1f} | {longest} |", flush=True)
    found = client.execute("SELECT count(*), sum(balance) FROM accounts").rows
    assert found == [[rows, deposits]], f"{found} after {deposits} deposits"


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.split")
    parser.add_argument("--rows", type=int, default=1_000_000)
    rows = parser.parse_args().rows
    with (
        tempfile.TemporaryDirectory() as directory,
        running_cluster(Path(directory, "cluster"), shards=1) as cluster,
        cluster.client() as client,
        cluster.operator() as operator,
    ):
        operator.configure_balancer(is_paused=True)
        client.execute("CREATE TABLE accounts (id BIGINT PRIMARY KEY, balance INT NOT NULL, note TEXT)")
        client.load("accounts", ({"id": id, "balance": 0, "note": f"{id:100}"} for id in range(rows)))
        measure(client, operator, rows)


if __name__ == "__main__":
    main()
