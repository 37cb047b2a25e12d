"""Runs three nodes with ten million rows (`make large-cluster`), and prints what their operation costs.

Point reads and restarts are measured with few rows too, because they should not depend on the size. The command fails
if a row is lost, or if a process exceeds 1 GiB.
"""

from __future__ import annotations

import argparse
import re
import statistics
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from random import Random

import psutil

from monitoring.server.operations import members
from tests.support.cluster import LocalCluster, keep_on_failure
from tests.support.sql_server import SqlServer, serve_sql
from tests.support.waiting import eventually

SCHEMA = "CREATE TABLE orders (id bigint PRIMARY KEY, customer int NOT NULL, total numeric(12, 2), note text)"
FEW_ROWS = 1_000
COPY_ROWS = 250_000
MAX_RESIDENT_MB = 1024
HOURS_S = 4 * 3600.0


def peak_resident_mb(is_done: threading.Event) -> int:
    """Watches all processes that this one has started."""
    peak = 0
    while not is_done.wait(1):
        for process in psutil.Process().children(recursive=True):
            with suppress(OSError):
                found = re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{process.pid}/status").read_text())
                peak = max([peak, *(int(each) >> 10 for each in found)])
    return peak


@contextmanager
def measured(step: str) -> Iterator[None]:
    is_done = threading.Event()
    started = time.monotonic()
    with ThreadPoolExecutor(1) as thread:
        peak = thread.submit(peak_resident_mb, is_done)
        try:
            yield
        finally:
            is_done.set()
    print(f"{step}: {time.monotonic() - started:.1f} s; the largest process has had {peak.result()} MB", flush=True)
    assert peak.result() <= MAX_RESIDENT_MB


def disk_mb(folder: Path) -> int:
    return sum(file.stat().st_blocks for file in folder.rglob("*") if file.is_file()) >> 11


def load(server: SqlServer, ids: range) -> None:
    with server.connect(options="-c statement_timeout=0") as connection:
        for start in range(0, len(ids), COPY_ROWS):
            with connection.cursor().copy("COPY orders FROM STDIN") as rows:
                rows.write("".join(f"{n}\t{n % 9973}\t{n % 500}.25\t{n:060}\n" for n in ids[start : start + COPY_ROWS]))


def read_points(server: SqlServer, rows: int) -> None:
    times_ms = []
    with server.connect() as connection:
        for id in Random(0).choices(range(rows), k=3_000):
            started = time.monotonic()
            assert connection.execute("SELECT note FROM orders WHERE id = %s", [id]).fetchall() == [(f"{id:060}",)]
            times_ms.append(1000 * (time.monotonic() - started))
    percentiles = statistics.quantiles(times_ms, n=100)
    print(f"point reads among {rows:,} rows: median {percentiles[49]:.2f} ms, p99 {percentiles[98]:.2f} ms", flush=True)


def restart(cluster: LocalCluster) -> None:
    cluster.kill(*cluster.node_ids)
    with measured("restart of all nodes after kill -9"):
        for node in cluster.node_ids:
            cluster.start(node)
        cluster.wait_ready(caught_up=True)
    cluster.stabilize()


def replace_node(cluster: LocalCluster, old: int, new: int) -> None:
    cluster.mark_removed(old)
    cluster.kill(old)
    with cluster.operator() as client, measured("replacing a dead node"):
        cluster.join(new)
        eventually(lambda: new in [each[0] for each in client.status()["waiting"]])
        client.add_node(new)
        eventually(lambda: not members.joining_progress(client.status(), new))
        client.replace_node(old, new)
        deadline = time.monotonic() + HOURS_S
        while progress := members.leaving_progress(client.status(), old):
            assert time.monotonic() < deadline, progress
            time.sleep(1)


def check_rows(server: SqlServer, rows: int) -> None:
    with server.connect(options="-c statement_timeout=0") as connection, measured("count and sum"):
        assert connection.execute("SELECT count(*), sum(id) FROM orders").fetchall() == [(rows, sum(range(rows)))]


def run(folder: Path, rows: int) -> int:
    backups = folder / "backups"
    with serve_sql(folder / "first", restart_s=None) as server:
        with server.connect() as connection:
            connection.execute(SCHEMA)
        for ids in (range(FEW_ROWS), range(FEW_ROWS, rows)):
            with measured(f"COPY of {len(ids):,} rows"):
                load(server, ids)
            restart(server.cluster)
            read_points(server, ids.stop)
        print(f"disk use of a node: {disk_mb(server.cluster.data_dir(1))} MB", flush=True)
        replace_node(server.cluster, 3, 4)
        check_rows(server, rows)
        with measured("backup"):
            server.web.manage("backup", str(backups), timeout=HOURS_S)
        print(f"size of the backup: {disk_mb(backups)} MB", flush=True)
    with serve_sql(folder / "second") as server:
        with measured("restore, with its comparison"):
            server.web.manage("restore", str(backups), timeout=HOURS_S)
        check_rows(server, rows)
    return 0


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.e2e.large_cluster", description=__doc__)
    parser.add_argument("--rows", type=int, default=10_000_000)
    rows = parser.parse_args().rows
    folder = Path(tempfile.mkdtemp(prefix="large-cluster-"))
    return keep_on_failure(folder, lambda: run(folder, rows))


if __name__ == "__main__":
    sys.exit(main())
