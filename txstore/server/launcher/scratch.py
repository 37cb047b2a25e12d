"""Runs a cluster of one node in a temporary folder, for an application's tests and for the drill of a backup."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from django.core.exceptions import ImproperlyConfigured

from txstore.server.config.home import Home, module_search

SHAPE = {"TXSTORE_NODES": "1", "TXSTORE_REPLICAS": "1", "TXSTORE_SHARDS": "2", "TXSTORE_METRICS_PORT": "0"}
PORTS = ("TXSTORE_SQL_PORT", "TXSTORE_WEB_PORT", "TXSTORE_NODE_PORT")
# The cluster must not inherit the caller's database, broker, backups or cluster.
_INHERITED = ("PATH", "HOME", "LANG", "TMPDIR", "PYTHONPATH", "TXSTORE_POSTGRES")


@contextmanager
def scratch_cluster() -> Iterator[tuple[Home, str]]:
    """Yields its home and the port of its SQL server, and then deletes it. Raises ImproperlyConfigured."""
    with tempfile.TemporaryDirectory(prefix="txstore-scratch-") as folder, ExitStack() as stack:
        home, ports = Home(Path(folder, "home")), dict(zip(PORTS, _free_ports(len(PORTS)), strict=True))
        inherited = {name: os.environ[name] for name in _INHERITED if name in os.environ}
        environment = {**inherited, **module_search(inherited), **SHAPE, **ports, "TXSTORE_HOME": str(home.path)}
        command = [sys.executable, "-u", "-m", "txstore", "up", "--with-parent", "--without-celery"]
        up = subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
        stack.callback(up.communicate)
        stack.callback(up.terminate)
        _wait_until_ready(up.stdout)
        yield home, ports["TXSTORE_SQL_PORT"]


def _wait_until_ready(lines: Iterable[str]) -> None:
    said = []
    for line in lines:
        said.append(line)
        if line.startswith("txstore is ready"):
            return
        if " ended with " in line:
            said.append(Path(line.rpartition(" its log is ")[2].strip()).read_text()[-2_000:])
            break
    raise ImproperlyConfigured(f"The temporary cluster did not start:\n{''.join(said[-20:])}")


def _free_ports(count: int) -> list[str]:
    with ExitStack() as stack:
        probes = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)]
        return [str(probe.getsockname()[1]) for probe in probes]
