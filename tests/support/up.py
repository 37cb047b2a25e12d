"""Runs `manage.py up` as a user does."""

from __future__ import annotations

import os
import signal
import subprocess
import sys

import psutil

from monitoring.server.launcher.up import is_free
from tests.support import logs
from tests.support.cluster import ROOT, free_ports
from tests.support.waiting import TIMEOUT_S, eventually
from txstore.config.data_dir import DataDir


class Up:
    """Runs `manage.py up`, or the command in `arguments`, and writes its output next to the data directory."""

    def __init__(self, data_dir: DataDir, *arguments: str, **variables: str) -> None:
        self.data_dir = data_dir
        self.output_file = data_dir.path.with_name("output")
        environment = {**os.environ, "TXSTORE_HOME": str(data_dir.path), "TXSTORE_COMPILE": "0", **variables}
        with self.output_file.open("wb") as output:
            self.process = subprocess.Popen(
                [sys.executable, str(ROOT / "manage.py"), *(arguments or ["up"])],
                env=environment,
                stdout=output,
                stderr=output,
            )
        logs.show_on_failure(data_dir.path, lambda: self.process.poll() is None)

    def output(self) -> str:
        return self.output_file.read_text()

    def wait_ready(self) -> None:
        eventually(lambda: "txstore is ready" in self.output() or self.process.poll() is not None)
        assert self.process.poll() is None, self.output()

    def end(self, signum: signal.Signals) -> int:
        self.process.send_signal(signum)
        return self.process.wait(TIMEOUT_S)

    def pids(self) -> list[int]:
        """Returns the processes that `up` started, including orphans."""
        return [pid for pid in processes_of(self.data_dir) if pid != self.process.pid]


def processes_of(data_dir: DataDir) -> list[int]:
    """Returns every process that has this data directory in its environment."""
    environments = {each.pid: each.info["environ"] for each in psutil.process_iter(["environ"], ad_value={})}
    return [pid for pid, variables in environments.items() if variables.get("TXSTORE_HOME") == str(data_dir.path)]


def ports() -> dict[str, str]:
    """Returns variables with free ports, three consecutive ones for the nodes."""
    while True:
        web, sql, first = free_ports(3)
        if {web, sql}.isdisjoint(range(first, first + 3)) and all(is_free(port) for port in range(first, first + 3)):
            return {"TXSTORE_WEB_PORT": str(web), "TXSTORE_SQL_PORT": str(sql), "TXSTORE_NODE_PORT": str(first)}


def node_pid(data_dir: DataDir, node: int) -> int:
    """Returns the pid from the node's pid file, or 0 if there is none."""
    try:
        return int((data_dir.node_folder(node) / "pid").read_text())
    except FileNotFoundError:
        return 0


def terminate(up: Up) -> None:
    up.process.send_signal(signal.SIGTERM)
    try:
        up.process.wait(TIMEOUT_S)
    finally:
        up.process.kill()
        up.process.wait()


def assert_clean_logs(data_dir: DataDir) -> None:
    """Asserts that no program logged a traceback or found the database locked."""
    for program in ("web", "worker", "beat"):
        text = data_dir.log_file(program).read_text()
        assert "Traceback" not in text, text[-5_000:]
        assert "locked" not in text, text[-5_000:]
