"""Measures the idle cost of `up` with the accounts loaded, and how soon `make up` is ready on that data directory.

Memory is the Pss after the idle time. CPU is measured twice: for all programs as they are, and then for the nodes
without the canary, which is a transaction. At the end, a node is killed, and the health checks must notice that.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Any
from urllib.request import Request

import psutil
from psycopg.conninfo import make_conninfo

from benchmarks import processes
from benchmarks.store import NODES, fill
from monitoring.checks.states import HealthState
from monitoring.server.launcher.up import is_free, not_ready_reason
from tests.support.cluster import HOST, ROOT, free_ports
from txstore.client import Cluster
from txstore.config.data_dir import DataDir
from txstore.http_client import direct_opener

BALANCE = 1_000
TIMEOUT_S = 300.0  # a first start installs PostgreSQL
POLL_S = 0.25
CANARY_S = 10.0  # beat needs this long to see that the canary is off and to finish its last run


class LauncherProcess:
    """Runs the `up` of a checkout with its default topology, and with `directory` as its data directory."""

    def __init__(self, directory: Path, checkout: Path = ROOT) -> None:
        self.checkout = checkout
        self.python = checkout / ".venv/bin/python"
        self.data_dir = DataDir(directory)
        first = _free_port_range(NODES + 2)
        self.web_port = first + NODES
        self.sql_port = first + NODES + 1
        self.environment = {
            **os.environ, "TXSTORE_HOME": str(directory), "TXSTORE_WEB_PORT": str(self.web_port),
            "TXSTORE_NODE_PORT": str(first), "TXSTORE_COMPILE": "0", "TXSTORE_SQL_PORT": str(self.sql_port),
            "TXSTORE_RESTART_S": "never",
        }  # fmt: skip
        self._process: subprocess.Popen[bytes] | None = None

    def start(self, command: list[str]) -> float:
        """Returns the seconds until `/readyz` answers 200."""
        started = time.monotonic()
        self._process = subprocess.Popen(
            command, cwd=self.checkout, env=self.environment, stdout=subprocess.DEVNULL, start_new_session=True
        )
        while not_ready_reason(self.web_port, timeout_s=2.0):
            if self._process.poll() is not None or time.monotonic() - started > TIMEOUT_S:
                raise RuntimeError(f"{' '.join(command)} is not ready; see {self.data_dir.path}")
            time.sleep(0.02)
        return time.monotonic() - started

    def start_up(self) -> None:
        """Starts `up` with the checkout's own packages."""
        self.start([str(self.python), "manage.py", "up", "--with-parent"])

    def admin_dsn(self) -> str:
        password = (self.data_dir.path / "admin-password").read_text().strip()
        return make_conninfo(host=HOST, port=self.sql_port, user="admin", password=password, dbname="txstore")

    def client(self) -> Cluster:
        return Cluster.connect(",".join(self.data_dir.node_addresses()), secret=self.data_dir.cluster_secret())

    def processes(self) -> dict[str, list[int]]:
        """Returns the pids of each program: supervisor, n1 …, web, pgwire, backups, worker and beat."""
        supervisor = int(self.data_dir.pid_file.read_text())
        found = {"supervisor": [supervisor]}
        for child in psutil.Process(supervisor).children():
            command = " ".join(child.cmdline())
            name = re.search(r"nodes/(n\d+)/config|txstore\.server\.(web|pgwire|backups)|\b(worker|beat)\b", command)
            if name is None:
                raise RuntimeError(f"up runs an unknown program: {command}")
            found[str(name[name.lastindex or 0])] = processes.process_tree(child.pid)
        return found

    def disable_canary(self) -> None:
        """Disables the canary. All other checks keep running."""
        off = "from django_celery_beat.models import PeriodicTask as T; t = T.objects.get(name='Check: canary');"
        command = [sys.executable, "manage.py", "shell", "--no-imports", "-c", f"{off} t.enabled = False; t.save()"]
        subprocess.run(command, cwd=self.checkout, env=self.environment, check=True)

    def seconds_until_reported(self, node: int) -> float:
        """Kills a node, and waits for the health event of its failure."""
        earlier = self._count_failures(node)
        os.kill(int(self.data_dir.node_pid_file(node).read_text()), signal.SIGKILL)
        killed = time.monotonic()
        while self._count_failures(node) == earlier:
            if time.monotonic() - killed > TIMEOUT_S:
                raise RuntimeError(f"no health check has reported n{node}; see {self.data_dir.path}")
            time.sleep(POLL_S)
        return time.monotonic() - killed

    def _count_failures(self, node: int) -> int:
        """Counts recorded events, because `/api/v1/health` asks the nodes itself and would not need Celery."""
        url = f"http://127.0.0.1:{self.web_port}/api/v1/health/flips?check=node_answers&subject=n{node}"
        headers = {"Authorization": f"Bearer {self.data_dir.api_token_file.read_text().strip()}"}
        with direct_opener(None).open(Request(url, headers=headers), timeout=TIMEOUT_S) as response:
            return sum(event["after"] == HealthState.FAIL for event in json.load(response)["results"])

    def stop(self) -> None:
        if self._process is not None and self._process.poll() is None:
            os.kill(int(self.data_dir.pid_file.read_text()), signal.SIGTERM)
            self._process.wait(TIMEOUT_S)


def measure(directory: Path, options: argparse.Namespace) -> dict[str, Any]:
    """Returns `nodes_mb`, `all_mb`, each program's `mb` (10^6 bytes of Pss), `all_cpu_percent`, the nodes'
    `cpu_percent`, `ready_s` and `reported_s`."""
    up = LauncherProcess(directory)
    try:
        up.start([sys.executable, "manage.py", "up"])
        with up.client() as cluster:
            fill(cluster, options.rows, BALANCE)
        time.sleep(options.idle_seconds)
        found = up.processes()
        used: dict[str, float] = {name: sum(map(processes.pss_mb, pids)) for name, pids in found.items()}
        nodes = {name for name in used if re.fullmatch(r"n\d+", name)}
        all_cpu = processes.cpu_percent(found["supervisor"], options.cpu_seconds)
        up.disable_canary()
        time.sleep(min(CANARY_S, options.idle_seconds))
        cpu = processes.cpu_percent([found[name][0] for name in nodes], options.cpu_seconds)
        reported_s = up.seconds_until_reported(NODES)
        up.stop()
        ready_s = up.start(["make", "--silent", "up"])
    finally:
        up.stop()
    return {
        "rows": options.rows,
        "nodes_mb": round(sum(used[name] for name in nodes), 1),
        "all_mb": round(sum(used.values()), 1),
        "mb": {name: round(mb, 1) for name, mb in used.items()},
        "all_cpu_percent": round(all_cpu, 2),
        "cpu_percent": round(cpu, 2),
        "ready_s": round(ready_s, 2),
        "reported_s": round(reported_s, 1),
    }


def _free_port_range(count: int) -> int:
    """Returns the first of `count` consecutive ports that are free right now."""
    while True:
        first = free_ports(1)[0]
        if all(is_free(port) for port in range(first, first + count)):
            return first
