"""Runs `manage.py recover` on the data directory of a test cluster."""

from __future__ import annotations

import os
import subprocess
import sys

from tests.support.cluster import ROOT, LocalCluster
from tests.support.waiting import TIMEOUT_S, eventually


def python(cluster: LocalCluster, *arguments: str, answer: str = "") -> tuple[int, str]:
    environment = os.environ | {"TXSTORE_HOME": str(cluster.directory)}
    command = [sys.executable, "-B", *arguments]
    done = subprocess.run(
        command, cwd=ROOT, env=environment, input=answer, capture_output=True, text=True, timeout=TIMEOUT_S
    )
    return done.returncode, done.stdout + done.stderr


def recover(cluster: LocalCluster, *arguments: str, answer: str = "", status: int = 0) -> str:
    actual, output = python(cluster, "manage.py", "recover", *arguments, answer=answer)
    assert actual == status, output
    return output


def wait_recoverable(cluster: LocalCluster, *nodes: int) -> None:
    """Waits until the nodes' recovery points include all that was acknowledged so far."""
    with cluster.client() as client:
        ts = client.query("SELECT count(*) FROM txstore_tables").session_token
    eventually(lambda: all(cluster.node_status(node)["recovery_point"] >= ts for node in nodes))
