"""Watches the memory of a node's processes and the CPU share of its event loop.

Garbage is collected when memory has grown, in addition to Python's trigger, which counts new objects.
Reference counting frees most of a request as soon as it ends. But syntax trees, and parts of interactive and abandoned
transactions, contain cycles. A few such objects can hold much memory: a text of 40 kB takes 0.5 MB.
"""

from __future__ import annotations

import ctypes
import gc
import os
import time
from collections.abc import Callable
from contextlib import suppress

import psutil

GC_GROWTH_BYTES = 8 << 20  # garbage is collected when the process has grown by this much
GC_POLL_S = 1.0
YOUNG_GENERATION = 1  # collecting up to this generation frees the requests' garbage without scanning the large log
_malloc_trim = getattr(ctypes.CDLL(None), "malloc_trim", None)  # only glibc has it
WINDOW_S = 0.5  # the loop's load is measured over at least this time
CALM_S = 3.0  # batch scheduling resumes this long after a heavy load
HIGH_LOAD = 0.85  # above this share of a core, requests begin to queue


def enable_gc() -> None:
    """Enables garbage collection, with high thresholds and without the objects created at startup. Those live long, as
    do the many small objects of the log, so scanning them often would only cost time."""
    gc.freeze()
    gc.set_threshold(50_000, 20, 100)
    gc.enable()


class GcTrigger:
    """Collects garbage whenever the resident memory has grown by GC_GROWTH_BYTES.

    Call `poll` as often as is convenient. It measures the memory at most every GC_POLL_S, which takes 20 µs.
    """

    def __init__(self) -> None:
        self._min_resident = resident_bytes()  # the minimum since the last collection
        self._poll_at = 0.0

    def poll(self) -> None:
        if time.monotonic() < self._poll_at:
            return
        self._poll_at = time.monotonic() + GC_POLL_S
        resident = resident_bytes()
        self._min_resident = min(self._min_resident, resident)
        if resident - self._min_resident >= GC_GROWTH_BYTES:
            gc.collect(YOUNG_GENERATION)
            # This returns the freed pages to the system. They would otherwise count towards the next minimum, and the
            # process could grow by GC_GROWTH_BYTES after every collection.
            if _malloc_trim is not None:
                _malloc_trim(ctypes.c_size_t(0))
            self._min_resident = resident_bytes()


def resident_bytes() -> int:
    """Returns the resident size of this process, or 0 if the system does not report it."""
    with suppress(OSError, psutil.Error):
        return int(psutil.Process().memory_info().rss)
    return 0


def set_batch_scheduling(is_batch: bool) -> None:
    """Turns Linux's SCHED_BATCH on or off for all threads of this process, where that is possible.

    A process with this policy does not preempt others when a message arrives, so it handles more messages per turn.

    Measured on two CPUs: a transfer takes 8 % less of the nodes' time, and the SQL server passes 8 % more reads. But
    beside processes that never sleep, each message waits until one of them has used up its time slice.
    """
    if not hasattr(os, "SCHED_BATCH"):
        return
    policy = os.SCHED_BATCH if is_batch else os.SCHED_OTHER
    with suppress(OSError, psutil.Error):  # a container may forbid it
        for thread in psutil.Process().threads():
            with suppress(ProcessLookupError):
                os.sched_setscheduler(thread.id, policy, os.sched_param(0))


class SchedulingPolicy:
    """Uses batch scheduling unless the node's workers have had a heavy load within CALM_S.

    Busy workers never sleep, so beside them that policy would delay every message (`set_batch_scheduling`).
    """

    def __init__(self) -> None:
        self._is_batch = False
        self._calm_at = 0.0

    def update(self, has_heavy_load: bool) -> None:
        now = time.monotonic()
        if has_heavy_load:
            self._calm_at = now + CALM_S
        is_calm = now >= self._calm_at
        if is_calm != self._is_batch:
            self._is_batch = is_calm
            set_batch_scheduling(is_calm)


class LoopLoad:
    """Measures whether the event loop uses nearly a whole core. A node that is so busy stops inviting clients to itself
    (nodes/runtime/clients.py).

    Use it only on the loop's thread. `clock` returns elapsed seconds, and `cpu` this thread's CPU seconds.
    """

    def __init__(
        self, clock: Callable[[], float] = time.monotonic, cpu: Callable[[], float] = time.thread_time
    ) -> None:
        self._clock = clock
        self._cpu = cpu
        self._since = clock()
        self._used = cpu()
        self._is_high = False

    def is_high(self) -> bool:
        """Returns whether the load was above HIGH_LOAD in the last complete window. A window ends at the first call
        after WINDOW_S.
        """
        now = self._clock()
        if now - self._since >= WINDOW_S:
            used = self._cpu()
            self._is_high = used - self._used > HIGH_LOAD * (now - self._since)
            self._since = now
            self._used = used
        return self._is_high
