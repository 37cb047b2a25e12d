"""Lets a node's workers save their data for `make coverage`. A node that stops kills them with SIGKILL."""

from __future__ import annotations

import os
import signal
from contextlib import suppress
from pathlib import Path

import psutil

from nodes.workers.fork_server import WORKER_NAME
from tests.support.processes import descendants
from tests.support.waiting import eventually


def save(node_pid: int) -> None:
    """On SIGTERM, coverage.py saves, and then restores the worker's own handling, which is to ignore that signal."""
    if "COVERAGE_PROCESS_CONFIG" not in os.environ:
        return
    for pid in descendants(node_pid):
        with suppress(psutil.NoSuchProcess, FileNotFoundError, ProcessLookupError):
            worker = psutil.Process(pid)
            if worker.name() == WORKER_NAME:
                worker.resume()  # a test may have paused it
                worker.terminate()
                eventually(lambda pid=pid: _ignores_sigterm(pid))


def _ignores_sigterm(pid: int) -> bool:
    ignored = int(Path(f"/proc/{pid}/status").read_text().split("SigIgn:")[1].split()[0], 16)
    return bool(ignored >> (signal.SIGTERM - 1) & 1)
