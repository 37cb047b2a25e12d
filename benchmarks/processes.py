"""Reads the CPU time and memory of processes from /proc. Pss divides each shared page among its processes."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path

MB = 1_000_000


def pss_mb(pid: int) -> float:
    """Returns the proportional set size in MB (10^6 bytes)."""
    for line in Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines():
        if line.startswith("Pss:"):
            return int(line.split()[1]) * 1024 / MB
    raise RuntimeError(f"process {pid} has no Pss: is it still there?")


def cpu_s(pid: int) -> float:
    """Returns the CPU seconds of a process since its start, including threads but not children."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def cpu_percent(pids: Iterable[int], seconds: float) -> float:
    """Measures the processes' combined CPU use over the next `seconds`, in % of one core."""
    chosen = list(pids)
    begun, before = time.monotonic(), sum(map(cpu_s, chosen))
    time.sleep(seconds)
    return (sum(map(cpu_s, chosen)) - before) / (time.monotonic() - begun) * 100


def is_compiled(pid: int) -> bool:
    """Returns whether a node has loaded the code from `make compiled`."""
    return "/build/nodes/" in Path(f"/proc/{pid}/maps").read_text()


def command(pid: int) -> str:
    return Path(f"/proc/{pid}/cmdline").read_text().replace("\0", " ").strip()


def children(pid: int) -> list[int]:
    """Returns the children of all its threads, or none if the process has exited."""
    found = []
    with suppress(FileNotFoundError, ProcessLookupError):
        for task in Path(f"/proc/{pid}/task").iterdir():
            found += [int(child) for child in (task / "children").read_text().split()]
    return found


def family(pid: int) -> list[int]:
    """Returns the process and all its descendants."""
    return [pid, *(each for child in children(pid) for each in family(child))]


def family_cpu_s(pid: int) -> float:
    """Returns the CPU seconds of the process and its living descendants."""
    return _family_total(pid, cpu_s)


def family_pss_mb(pid: int) -> float:
    """Returns the Pss of the process and its living descendants, in MB."""
    return _family_total(pid, pss_mb)


def _family_total(pid: int, measure: Callable[[int], float]) -> float:
    total = 0.0
    for each in family(pid):
        with suppress(FileNotFoundError, ProcessLookupError, RuntimeError):  # it has just ended
            total += measure(each)
    return total
