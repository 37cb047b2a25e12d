"""Observes processes, and ties their lives to this one."""

from __future__ import annotations

import shutil
from pathlib import Path


def memory_kb(pid: int, kind: str) -> int:
    """Returns one figure of /proc/PID/status, such as VmRSS. Raises OSError or IndexError if the process has ended."""
    return int(Path(f"/proc/{pid}/status").read_text().split(f"{kind}:")[1].split()[0])


def descendants(pid: int) -> list[int]:
    """Returns the pids of its children, recursively."""
    try:
        children = [int(child) for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]
    except FileNotFoundError:
        return []
    return children + [each for child in children for each in descendants(child)]


def state_of(pid: int) -> str:
    """Returns the process's state letter, or X if it is gone."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except OSError:
        return "X"


def tied_to_us() -> list[str]:
    """Returns a command prefix with which the kernel kills the child when this process dies."""
    return ["setpriv", "--pdeathsig", "KILL", "--"] if shutil.which("setpriv") else []


def is_alive(pid: int) -> bool:
    """A zombie does not count as alive."""
    return state_of(pid) not in "ZX"
