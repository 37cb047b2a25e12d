"""Decides which request gets a thread next.

Each kind of request has its own lane of threads. Half of a lane is reserved for callers that have no thread yet. A
caller may hold as many threads as are free in the other half, up to `most`. So a lone caller gets a quarter of the
lane, and each gets fewer as more arrive (Choudhury and Hahne, "Dynamic queue length thresholds", 1998).

Other requests wait in their caller's queue. A free thread goes to the caller with the fewest, and ties take turns. A
caller that pace.py is slowing down is skipped.

*Invariants*: this code runs only on the event loop. No caller waits while the rules allow it another thread.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from typing import Generic, TypeVar

Job = TypeVar("Job")

RETRY_AFTER_MAX_S = 60
FIRST_GUESS_S = 0.1


class Full(Exception):
    """The caller's queue is full. `retry_after` estimates the seconds until there is room."""

    def __init__(self, retry_after: int) -> None:
        super().__init__(retry_after)
        self.retry_after = retry_after


class _Share(Generic[Job]):
    """Holds one caller's jobs in a lane. `pace` is their recent average duration in seconds."""

    __slots__ = ("pace", "running", "waiting")

    def __init__(self) -> None:
        self.running: dict[Job, float] = {}  # with their start times
        self.waiting: dict[Job, None] = {}
        self.pace = FIRST_GUESS_S


class Lane(Generic[Job]):
    """Calls `start` with each job that gets a thread. A caller may have `most` threads and `queue` waiting jobs.
    `may_begin` says whether a caller may start a job now."""

    def __init__(
        self, threads: int, most: int, queue: int, start: Callable[[Job], None], may_begin: Callable[[str], bool]
    ) -> None:
        self._free, self._reserve = threads, threads // 2
        self._most = most
        self._queue = queue
        self._start = start
        self._may_begin = may_begin
        self.waiting = 0
        self._shares: dict[str, _Share[Job]] = {}  # the least recently served caller comes first

    def enter(self, job: Job, caller: str) -> None:
        """Starts or queues the job. Raises Full if the caller's queue is full."""
        share = self._shares.get(caller) or self._shares.setdefault(caller, _Share())
        if len(share.waiting) >= self._queue:
            raise Full(self.retry_after(caller))
        share.waiting[job] = None
        self.waiting += 1
        self.start_waiting()

    def leave(self, job: Job, caller: str) -> None:
        """Removes a job that has finished, or that was abandoned in the queue."""
        share = self._shares.get(caller)
        if share is None:
            return
        if job in share.running:
            share.pace += (time.monotonic() - share.running.pop(job) - share.pace) / 8
            self._free += 1
        elif job in share.waiting:
            del share.waiting[job]
            self.waiting -= 1
        if not share.running and not share.waiting:
            del self._shares[caller]
        self.start_waiting()

    def is_served(self, caller: str) -> bool:
        """Returns whether the caller has a thread now."""
        share = self._shares.get(caller)
        return share is not None and bool(share.running)

    def retry_after(self, caller: str) -> int:
        """Estimates the seconds until the caller's queue is empty, from 1 to RETRY_AFTER_MAX_S."""
        share: _Share[Job] = self._shares.get(caller) or _Share()
        now = time.monotonic()
        pace = max([share.pace, *(now - since for since in share.running.values())])
        seconds = pace * len(share.waiting) / max(1, len(share.running))
        return min(RETRY_AFTER_MAX_S, max(1, math.ceil(seconds)))

    def start_waiting(self) -> None:
        """Starts all jobs that may begin. Call it when `may_begin` has changed."""
        while self.waiting and self._free and (caller := self._next()) is not None:
            share = self._shares.pop(caller)
            self._shares[caller] = share
            job = next(iter(share.waiting))
            del share.waiting[job]
            share.running[job] = time.monotonic()
            self.waiting -= 1
            self._free -= 1
            self._start(job)

    def _next(self) -> str | None:
        """Returns the waiting caller that has the fewest threads and may have another."""
        found, least = None, max(1, min(self._free - self._reserve, self._most))
        for caller, share in self._shares.items():
            if share.waiting and len(share.running) < least and self._may_begin(caller):
                found, least = caller, len(share.running)
        return found
