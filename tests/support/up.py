"""Runs `manage.py up` as a user does."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

from tests.support import logs
from tests.support.cluster import ROOT, free_ports
from tests.support.waiting import TIMEOUT_S, eventually
from txstore.server.config.home import Home
from txstore.server.launcher.up import is_free


class Up:
    """Runs `manage.py up` on `home`, and writes its output to the file `said` next to the home."""

    def __init__(self, home: Home, code: Path = ROOT, **variables: str) -> None:
        self.home = home
        self.said_file = home.path.with_name("said")
        environment = {**os.environ, "TXSTORE_HOME": str(home.path), **variables}
        with self.said_file.open("wb") as said:
            self.process = subprocess.Popen(
                [sys.executable, str(code / "manage.py"), "up"], env=environment, stdout=said, stderr=said
            )
        logs.show_on_failure(home.path, lambda: self.process.poll() is None)

    def said(self) -> str:
        return self.said_file.read_text()

    def wait_ready(self) -> None:
        eventually(lambda: "txstore is ready" in self.said() or self.process.poll() is not None)
        assert self.process.poll() is None, self.said()

    def end(self, number: signal.Signals) -> int:
        self.process.send_signal(number)
        return self.process.wait(TIMEOUT_S)

    def pids(self) -> list[int]:
        """Returns the processes that `up` started, including orphans."""
        return [pid for pid in processes_of(self.home) if pid != self.process.pid]


def processes_of(home: Home) -> list[int]:
    """Returns every process that has this home in its environment."""
    mark = f"TXSTORE_HOME={home.path}".encode()
    pids = [int(entry.name) for entry in Path("/proc").iterdir() if entry.name.isdecimal()]
    return [pid for pid in pids if mark in _environment_of(pid)]


def _environment_of(pid: int) -> list[bytes]:
    """Returns nothing for a process that has exited or is a zombie."""
    try:
        return Path(f"/proc/{pid}/environ").read_bytes().split(b"\0")
    except OSError:
        return []


def ports() -> dict[str, str]:
    """Returns variables with free ports, three consecutive ones for the nodes."""
    while True:
        web, sql, first = free_ports(3)
        if {web, sql}.isdisjoint(range(first, first + 3)) and all(is_free(port) for port in range(first, first + 3)):
            return {"TXSTORE_WEB_PORT": str(web), "TXSTORE_SQL_PORT": str(sql), "TXSTORE_NODE_PORT": str(first)}


def node_pid(home: Home, node: int) -> int:
    """Returns the pid from the node's pid file, or 0 if there is none."""
    try:
        return int((home.node_folder(node) / "pid").read_text())
    except FileNotFoundError:
        return 0


def end(up: Up) -> None:
    up.process.send_signal(signal.SIGTERM)
    try:
        up.process.wait(TIMEOUT_S)
    finally:
        up.process.kill()
        up.process.wait()


def refuse_bad_logs(home: Home) -> None:
    """Asserts that no program logged a traceback or found the database locked."""
    for program in ("web", "worker", "beat"):
        text = home.log_file(program).read_text()
        assert "Traceback" not in text, text[-5_000:]
        assert "locked" not in text, text[-5_000:]
