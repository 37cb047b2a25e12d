"""Finds the worker processes and the embedded PostgreSQL of a node."""

from __future__ import annotations

import os
import signal
from contextlib import suppress
from pathlib import Path

import psutil

from tests.support.cluster import LocalCluster
from tests.support.processes import descendants


def pids_of(cluster: LocalCluster, name: str, node: int = 1) -> list[int]:
    """Returns the pids of the node's descendants with this name, parents first."""
    found = []
    for pid in descendants(cluster.processes[node].pid):
        with suppress(psutil.NoSuchProcess):
            found += [pid] if psutil.Process(pid).name() == name else []
    return found


def directory_of(cluster: LocalCluster, node: int = 1) -> Path:
    return Path(psutil.Process(pids_of(cluster, "postgres", node)[0]).cwd()).parent


def kill_all(pids: list[int]) -> None:
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
