"""`python -m benchmarks.idle [SHARDS …]` measures what three idle nodes cost, with their workers.

See docs/architecture/replication.md#quiescence.
"""

from __future__ import annotations

import argparse
import tempfile
import time
from pathlib import Path

import psutil

from benchmarks import processes
from tests.support.cluster import running_cluster

SETTLE_S = 12


def measure(shards: int, seconds: float) -> str:
    """Describes the mean of the nodes. Every shard has a table."""
    with tempfile.TemporaryDirectory() as folder, running_cluster(Path(folder, "data"), shards=shards) as cluster:
        with cluster.client() as client:
            client.execute("CREATE TABLE t (id bigint PRIMARY KEY)")
        time.sleep(SETTLE_S)
        pids = [each.pid for each in cluster.processes.values()]
        percent = processes.cpu_percent(pids, seconds) / len(pids)
        memory_mb = sum(psutil.Process(pid).memory_info().rss for pid in pids) / processes.MB / len(pids)
        descriptors = sum(psutil.Process(pid).num_fds() for pid in pids) // len(pids)
    return f"{shards} shards: {percent:.2f} % of a core; without workers {memory_mb:.0f} MB, {descriptors} descriptors"


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.idle")
    parser.add_argument("shards", type=int, nargs="*", default=[6, 200])
    parser.add_argument("--seconds", type=float, default=70)
    arguments = parser.parse_args()
    for shards in arguments.shards:
        print(measure(shards, arguments.seconds), flush=True)


if __name__ == "__main__":
    main()
