"""Reads the CPU time and memory of processes. Pss divides each shared page among its processes."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from contextlib import suppress

import psutil

from tests.support.processes import descendants

MB = 1_000_000


def pss_mb(pid: int) -> float:
    """Returns the proportional set size in MB (10^6 bytes)."""
    return psutil.Process(pid).memory_full_info().pss / MB


def cpu_s(pid: int) -> float:
    """Returns the CPU seconds of a process since its start, including threads but not children."""
    times = psutil.Process(pid).cpu_times()
    return times.user + times.system


def cpu_stopwatch(pids: Iterable[int]) -> Callable[[], float]:
    """Returns a function for the CPU seconds that these processes and their descendants have used since this call. It
    leaves out those that have ended meanwhile, as idle workers do."""
    chosen = list(pids)

    def by_process() -> dict[int, float]:
        found = {}
        for pid in [each for root in chosen for each in process_tree(root)]:
            with suppress(psutil.NoSuchProcess):
                found[pid] = cpu_s(pid)
        return found

    before = by_process()
    return lambda: sum(used - before.get(pid, 0.0) for pid, used in by_process().items())


def cpu_percent(pids: Iterable[int], seconds: float) -> float:
    """Measures the CPU use of these processes and their descendants over the next `seconds`, in % of one core."""
    started = time.monotonic()
    used_s = cpu_stopwatch(pids)
    time.sleep(seconds)
    return used_s() / (time.monotonic() - started) * 100


def is_compiled(pid: int) -> bool:
    """Returns whether a node has loaded the code from `make compiled`."""
    return any("/build/nodes/" in mapping.path for mapping in psutil.Process(pid).memory_maps())


def process_tree(pid: int) -> list[int]:
    """Returns the process and all its descendants."""
    return [pid, *descendants(pid)]


def tree_cpu_s(pid: int) -> float:
    """Returns the CPU seconds of the process and its living descendants."""
    return _tree_total(pid, cpu_s)


def tree_pss_mb(pid: int) -> float:
    """Returns the Pss of the process and its living descendants, in MB."""
    return _tree_total(pid, pss_mb)


def _tree_total(pid: int, measure: Callable[[int], float]) -> float:
    total = 0.0
    for each in process_tree(pid):
        with suppress(psutil.NoSuchProcess):  # it has just ended
            total += measure(each)
    return total
