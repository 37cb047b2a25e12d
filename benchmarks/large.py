"""`python -m benchmarks.large` loads, updates and deletes a million rows, each in one transaction on three nodes.

It prints the time, the nodes' memory, and what other users notice meanwhile. They read single rows of the same table,
and write single rows of another one. A late request delays those after it, and each of these delays counts.
"""

from __future__ import annotations

import argparse
import multiprocessing
import random
import tempfile
import time
from collections.abc import Callable
from multiprocessing.connection import Connection
from pathlib import Path

from benchmarks.processes import is_compiled, tree_pss_mb
from tests.support import large_transactions
from tests.support.cluster import DEFAULT_ELECTION_TIMEOUT, LocalCluster, running_cluster
from txstore.client import Cluster, Transaction

INTERVAL_S = 0.05
COUNTERS = 100
PROBES = {
    "reads": "SELECT amount FROM events WHERE id = $1",
    "writes": "UPDATE counters SET value = value + 1 WHERE id = $1",
}
TXN_TIMEOUT_S = 1_800  # a busy machine must not end the measurement


def probe(cluster: LocalCluster, sql: str, pipe: Connection) -> None:
    """Sends a request every INTERVAL_S until it is asked for the latencies, and for the memory of the largest node."""
    latencies = []
    max_mb = 0.0
    due = time.monotonic()
    with cluster.client() as client:
        while not pipe.poll(max(0.0, due - time.monotonic())):
            client.execute(sql, [random.randrange(COUNTERS)])
            latencies.append(time.monotonic() - due)
            due += INTERVAL_S
            if len(latencies) % 100 == 1:
                max_mb = max(max_mb, *(tree_pss_mb(process.pid) for process in cluster.processes.values()))
    pipe.send((sorted(latencies), max_mb))


def measure(cluster: LocalCluster, name: str, work: Callable[[], object]) -> None:
    pipes = {kind: multiprocessing.Pipe() for kind in PROBES}
    for kind, (_, theirs) in pipes.items():
        multiprocessing.get_context("fork").Process(
            target=probe, args=(cluster, PROBES[kind], theirs), daemon=True
        ).start()
    started = time.monotonic()
    work()
    line = f"{name:16} {time.monotonic() - started:6.1f} s"
    max_mb = 0.0
    for kind, (ours, _) in pipes.items():
        ours.send(None)
        latencies, max_mb = ours.recv()
        p50, p99, slowest = (1_000 * latencies[int(share * (len(latencies) - 1))] for share in (0.5, 0.99, 1))
        line += f"   {kind} p50 {p50:3.0f} p99 {p99:4.0f} max {slowest:4.0f} ms"
    print(f"{line}   {max_mb:4.0f} MB", flush=True)


def run(cluster: LocalCluster, client: Cluster, rows: int) -> None:
    def commit(name: str, work: Callable[[Transaction], None]) -> None:
        txn = client.transaction(timeout=TXN_TIMEOUT_S)
        measure(cluster, name, lambda: (txn.begin(), work(txn), txn.commit()))

    measure(cluster, "nothing", lambda: time.sleep(5))
    commit("insert", lambda txn: large_transactions.load(txn, range(rows)))
    commit("update", lambda txn: txn.execute(large_transactions.UPDATE))
    txn = client.transaction(timeout=TXN_TIMEOUT_S)
    measure(cluster, "delete", lambda: (txn.begin(), txn.execute(large_transactions.DELETE)))
    waits_for_all_shards = "UPDATE events SET amount = 0 WHERE id < 0"
    measure(
        cluster, "its rollback", lambda: (txn.rollback(), client.execute(waits_for_all_shards, timeout=TXN_TIMEOUT_S))
    )
    assert client.query(large_transactions.TOTALS, timeout=60)[0] == [rows, str(2 * rows)]
    commit("delete, commit", lambda txn: txn.execute(large_transactions.DELETE))
    print(_loop_delays(client))


def _loop_delays(client: Cluster) -> str:
    """Describes how late the nodes' event loops ran their ticks."""
    counts: dict[float, float] = {}
    for sample in client.metrics():
        if sample.name == "txstore_event_loop_delay_seconds_bucket":
            bound = float(dict(sample.labels)["le"])
            counts[bound] = counts.get(bound, 0) + sample.value
    ticks = max(counts.values())
    late = [f"{ticks - count:.0f} over {bound * 1_000:.0f} ms" for bound, count in counts.items() if 0.02 < bound <= 1]
    return f"late ticks of {ticks:.0f}: {', '.join(late)}"


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.large")
    parser.add_argument("--rows", type=int, default=1_000_000)
    rows = parser.parse_args().rows
    with (
        tempfile.TemporaryDirectory() as folder,
        running_cluster(Path(folder, "home"), DEFAULT_ELECTION_TIMEOUT) as cluster,
    ):
        print(f"{rows:,} rows, {'compiled' if is_compiled(cluster.processes[1].pid) else 'interpreted'} nodes")
        with cluster.client() as client:
            client.execute(large_transactions.TABLE)
            client.execute("CREATE TABLE counters (id BIGINT PRIMARY KEY, value BIGINT)")
            client.execute("INSERT INTO counters VALUES " + ", ".join(f"({key}, 0)" for key in range(COUNTERS)))
            run(cluster, client, rows)


if __name__ == "__main__":
    main()
