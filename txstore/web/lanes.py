"""Which request gets a thread next.

The threads are divided into lanes, so that one kind of request cannot take them all from another kind. Half of a lane's
threads only go to callers who have none there. Of the other half a caller may have as many as are still free, but no
more than `most` in all: one who is alone gets a quarter of the lane, and the more callers there are, the fewer each one
gets. (Choudhury and Hahne, "Dynamic queue length thresholds", 1998, share the memory of a switch by this rule.)

A request that gets no thread waits in the queue of its caller. A free thread goes to the caller who has the fewest, and
callers who have equally many take turns. Who may not begin another request yet is passed over (pace.py).

*Invariants*: all of it runs on the event loop; no caller waits while the rules allow him another thread.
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
    """The caller's queue is full. `retry_after`: seconds until there is room, if his requests go on as before."""

    def __init__(self, retry_after: int) -> None:
        super().__init__(retry_after)
        self.retry_after = retry_after


class _Share(Generic[Job]):
    """What one caller has in a lane. `pace`: how many seconds one of his requests took lately."""

    __slots__ = ("pace", "running", "waiting")

    def __init__(self) -> None:
        self.running: dict[Job, float] = {}  # since when
        self.waiting: dict[Job, None] = {}
        self.pace = FIRST_GUESS_S


class Lane(Generic[Job]):
    """`start` is called with each job that gets a thread. `most`, `queue`: threads and waiting requests of a caller.
    `may_begin`: is it a caller's time?"""

    def __init__(
        self, threads: int, most: int, queue: int, start: Callable[[Job], None], may_begin: Callable[[str], bool]
    ) -> None:
        self._free, self._reserve = threads, threads // 2
        self._most = most
        self._queue = queue
        self._start = start
        self._may_begin = may_begin
        self.waiting = 0
        self._shares: dict[str, _Share[Job]] = {}  # the one served longest ago comes first

    def enter(self, job: Job, caller: str) -> None:
        """Start the job, or have it wait; Full."""
        share = self._shares.get(caller) or self._shares.setdefault(caller, _Share())
        if len(share.waiting) >= self._queue:
            raise Full(self.retry_after(caller))
        share.waiting[job] = None
        self.waiting += 1
        self.go_on()

    def leave(self, job: Job, caller: str) -> None:
        """The job has ended, and its thread is free; or nobody wants it any more, and it has not begun."""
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
        self.go_on()

    def is_served(self, caller: str) -> bool:
        """Has he a thread now?"""
        share = self._shares.get(caller)
        return share is not None and bool(share.running)

    def retry_after(self, caller: str) -> int:
        """Seconds until the caller's queue is done, whole ones from 1 to RETRY_AFTER_MAX_S."""
        share: _Share[Job] = self._shares.get(caller) or _Share()
        now = time.monotonic()
        pace = max([share.pace, *(now - since for since in share.running.values())])
        seconds = pace * len(share.waiting) / max(1, len(share.running))
        return min(RETRY_AFTER_MAX_S, max(1, math.ceil(seconds)))

    def go_on(self) -> None:
        """Start what may begin; to be called when `may_begin` has changed."""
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
        """Of those who wait, the one who may have a thread and has the fewest."""
        found, least = None, max(1, min(self._free - self._reserve, self._most))
        for caller, share in self._shares.items():
            if share.waiting and len(share.running) < least and self._may_begin(caller):
                found, least = caller, len(share.running)
        return found
