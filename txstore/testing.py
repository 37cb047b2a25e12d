"""Runs a cluster of one node in a temporary folder, for an application's tests and for test restores of backups."""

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

TOPOLOGY = {"TXSTORE_NODES": "1", "TXSTORE_REPLICAS": "1", "TXSTORE_SHARDS": "2", "TXSTORE_METRICS_PORT": "0"}
PORTS = ("TXSTORE_SQL_PORT", "TXSTORE_WEB_PORT", "TXSTORE_NODE_PORT")
# Only the variables below are passed on, so that the cluster does not use the caller's broker, backups or nodes.
_INHERITED = ("PATH", "HOME", "LANG", "TMPDIR", "XDG_CACHE_HOME", "TXSTORE_POSTGRES", "TXSTORE_INTERPRETED")
# The cluster's first start may have to download PostgreSQL.
_FOR_DOWNLOADS = ("TXSTORE_CONDA_CHANNEL", "HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY", "SSL_CERT_FILE", "SSL_CERT_DIR")


@contextmanager
def temporary_cluster() -> Iterator[tuple[Path, str]]:
    """Starts a cluster, and yields its data directory and the port of its SQL server. Then it stops and deletes it.

    Raises ImproperlyConfigured, with the output of `txstore up`, if the cluster does not start.
    """
    with tempfile.TemporaryDirectory(prefix="txstore-scratch-") as folder, ExitStack() as stack:
        data_dir = Path(folder, "data")
        ports = dict(zip(PORTS, _free_ports(len(PORTS)), strict=True))
        inherited = {name: value for name, value in os.environ.items() if name.upper() in _INHERITED + _FOR_DOWNLOADS}
        environment = {**inherited, **_import_path(), **TOPOLOGY, **ports, "TXSTORE_HOME": str(data_dir)}
        environment["TXSTORE_COMPILE"] = "0"  # mypyc needs minutes for the nodes' code, and would be cut short
        environment["TXSTORE_BACKUPS"] = "off"
        command = [sys.executable, "-u", "-m", "txstore", "up", "--with-parent", "--without-celery"]
        up = subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
        # The callbacks run in reverse order: the process is told to end, and is then waited for.
        stack.callback(up.communicate)
        stack.callback(up.terminate)
        assert up.stdout is not None
        _wait_until_ready(up.stdout)
        yield data_dir, ports["TXSTORE_SQL_PORT"]


def _import_path() -> dict[str, str]:
    """Returns the environment variables that set the cluster's import path.

    They put txstore's packages first, because the application may have its own `nodes` or `monitoring`.
    """
    inherited = map(os.path.abspath, filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep)))
    root = str(Path(__file__).resolve().parents[1])
    return {"PYTHONPATH": os.pathsep.join([root, *inherited]), "PYTHONSAFEPATH": "1"}


def _wait_until_ready(lines: Iterable[str]) -> None:
    """Reads the output of `txstore up` until it reports readiness. Raises ImproperlyConfigured if it ends first."""
    output = []
    for line in lines:
        output.append(line)
        if line.startswith("txstore is ready"):
            return
    raise ImproperlyConfigured(f"The temporary cluster did not start:\n{''.join(output)}")


def _free_ports(count: int) -> list[str]:
    """Returns ports that are free at the moment. They differ, because all are bound at the same time."""
    with ExitStack() as stack:
        probes = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)]
        return [str(probe.getsockname()[1]) for probe in probes]
