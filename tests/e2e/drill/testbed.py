"""Runs a cluster with its web server, worker and beat under a steady load. n3 has a small disk of its own."""

from __future__ import annotations

import random
import sqlite3
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import Any

from tests.support import small_disk
from tests.support.admin import AdminClient
from tests.support.cluster import LocalCluster
from tests.support.rest import ApiClient
from tests.support.web import WebServer
from txstore.config.data_dir import DataDir
from txstore.errors import StoreError

ACCOUNTS = 1_000
BALANCE = 1_000_000
CLIENTS = 8
PER_S = 200
TABLE = "CREATE TABLE accounts (id INT PRIMARY KEY, balance BIGINT NOT NULL CHECK (balance >= 0))"
ADD = "UPDATE accounts SET balance = balance + $1 WHERE id = $2"
# With the default thresholds, the small disk would be too full from the start. All other checks keep their defaults.
DISK_THRESHOLDS = """from django_celery_beat.models import PeriodicTask
PeriodicTask.objects.filter(args='["disk_space"]').update(kwargs='{"warn_mib": 100, "fail_mib": 50}')"""


class DrillTestbed:
    """`overdrafts` is the share of the transfers that abort because they break the table's CHECK."""

    def __init__(self, cluster: LocalCluster, web: WebServer, disk: Path) -> None:
        self.cluster = cluster
        self.web = web
        self.disk = disk
        self.rest = ApiClient(web.address, web.token)
        self.admin = AdminClient(web.address)
        self.admin.log_in(web.password)
        self.overdrafts = 0.1
        self.stopping = threading.Event()

    def alerts(self, state: str) -> list[dict[str, Any]]:
        return list(self.rest.request("GET", f"/api/v1/alerts?state={state}").body["results"])

    def problems(self) -> str:
        """Returns the reasons of the verdict on health, or ""."""
        return "; ".join(each["words"] for each in self.rest.request("GET", "/api/v1/health").body["reasons"])

    def anomalies(self) -> dict[int, str]:
        """Returns the series of each anomaly that the baselines have found, by id."""
        with closing(sqlite3.connect(DataDir(self.cluster.directory).database_file, timeout=20)) as connection:
            return dict(connection.execute("SELECT id, series FROM monitoring_anomaly"))

    def work(self) -> None:
        """Sends one client's share of PER_S transfers a second, and some reads."""
        rng = random.Random(threading.current_thread().name)
        due = time.monotonic()
        with self.cluster.client(timeout=10.0) as client:
            while not self.stopping.wait(due - time.monotonic()):
                due = max(due + rng.expovariate(PER_S / CLIENTS), time.monotonic() - 1)
                source, target = rng.sample(range(ACCOUNTS), 2)
                amount = 2 * BALANCE if rng.random() < self.overdrafts else 1
                with suppress(StoreError):
                    client.execute_many([(ADD, [-amount, source]), (ADD, [amount, target])])
                    if rng.random() < 0.1:
                        client.query("SELECT balance FROM accounts WHERE id = $1", [source])


@contextmanager
def running(directory: Path) -> Iterator[DrillTestbed]:
    cluster = LocalCluster(directory, restart_s=None)
    web = WebServer(cluster)
    disk = cluster.data_dir(3) / "data"
    disk.rmdir()
    with small_disk.mounted(disk, "600m"), ExitStack() as stack:
        stack.callback(cluster.terminate)
        stack.callback(web.stop)
        cluster.start_all()
        cluster.wait_ready()
        with cluster.client(timeout=10.0) as client:
            client.execute(TABLE)
            rows = ", ".join(f"({id}, {BALANCE})" for id in range(ACCOUNTS))
            client.execute(f"INSERT INTO accounts (id, balance) VALUES {rows}")
        web.start()
        web.manage("shell", "-c", DISK_THRESHOLDS)
        web.start_worker()
        web.start_beat()
        testbed = DrillTestbed(cluster, web, disk)
        threads = stack.enter_context(ThreadPoolExecutor(CLIENTS))
        stack.callback(testbed.stopping.set)
        clients = [threads.submit(testbed.work) for _ in range(CLIENTS)]
        yield testbed
    for each in clients:
        each.result()
    assert not cluster.crashes, cluster.crashes
