"""Observes processes, and ties their lives to this one."""

from __future__ import annotations

import shutil
from pathlib import Path

import psutil


def peak_rss_kb(pid: int) -> int:
    """Returns the highest resident set size so far, which psutil does not report."""
    return int(Path(f"/proc/{pid}/status").read_text().split("VmHWM:")[1].split()[0])


def descendants(pid: int) -> list[int]:
    """Returns the pids of its children, recursively and with parents first."""
    try:
        return [child.pid for child in psutil.Process(pid).children(recursive=True)]
    except psutil.NoSuchProcess:
        return []


def is_stopped(pid: int) -> bool:
    """Returns whether a signal has stopped the process or thread."""
    return _status(pid) in (psutil.STATUS_STOPPED, psutil.STATUS_TRACING_STOP)


def _status(pid: int) -> str:
    try:
        return psutil.Process(pid).status()
    except psutil.NoSuchProcess:
        return psutil.STATUS_DEAD


def die_with_parent() -> list[str]:
    """Returns a command prefix with which the kernel kills the child when this process dies."""
    return ["setpriv", "--pdeathsig", "KILL", "--"] if shutil.which("setpriv") else []


def is_alive(pid: int) -> bool:
    """A zombie does not count as alive."""
    return _status(pid) not in (psutil.STATUS_ZOMBIE, psutil.STATUS_DEAD)
