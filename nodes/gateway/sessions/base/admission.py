"""Lets only so many statements of a user work at once, which bounds the rows and results that they have in memory.

Further statements wait in the order of their arrival. A statement that itself waits, for a lock or in pg_sleep, must
not keep them out. The gateway cannot tell such a wait at a shard from work. So a *permit* expires after a moment, and
from then on a statement counts only while it has a read or a worker's task under way. These are the user's `backlog`.

*Invariant*: whatever keeps a statement in the queue ends without its help, so the queue is part of no deadlock.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from nodes.gateway.sessions.base.scheduler import RunQueue
from nodes.gateway.tasks import Future

MAX_WORKING = 64
# Others may wait for the locks of an open transaction. So its statements go first, and have this many further permits.
RESERVED_FOR_HOLDERS = 64
MAX_OVERTAKES = 16  # one in this many of them takes the longest waiter along, so that nobody starves
PERMIT_MS = 100
CHECK_MS = 25


class AdmissionQueue:
    """Hands out the permits of one user. `backlog` counts that user's reads and workers' tasks."""

    def __init__(self, tasks: RunQueue, backlog: Callable[[], int]) -> None:
        self._scheduler = tasks.scheduler
        self._env = tasks.env
        self._backlog = backlog
        self._permits: dict[Future[None], int] = {}  # each with the time of its grant, oldest first
        self._without_permit = 0  # the statements that still worked after their permits had expired, at the last check
        self._holders: deque[Future[None]] = deque()  # the waiting statements of sessions that hold locks
        self._others: deque[Future[None]] = deque()
        self._overtakes = 0
        self._check_at_ms = 0
        self._has_timer = False

    def enter(self, holds_locks: bool) -> Future[None]:
        """Returns a future that ends when the statement may begin. `leave` must follow, also after an error."""
        permit: Future[None] = Future()
        if holds_locks and self._others:
            self._overtakes += 1
            if self._overtakes % MAX_OVERTAKES == 0:
                self._holders.append(self._others.popleft())
        (self._holders if holds_locks else self._others).append(permit)
        self._admit(self._scheduler.now_ms)
        return permit

    def leave(self, permit: Future[None]) -> None:
        """Gives back a permit, or a place in the queue."""
        if self._permits.pop(permit, None) is None:
            permit.resolve()
        if self._holders or self._others:
            self._admit(self._scheduler.now_ms)

    def _admit(self, now_ms: int) -> None:
        if now_ms >= self._check_at_ms:
            self._check_at_ms = now_ms + CHECK_MS
            self._permits = {permit: at for permit, at in self._permits.items() if now_ms - at < PERMIT_MS}
            self._without_permit = max(0, self._backlog() - len(self._permits))
        if self._holders:
            self._grant(self._holders, MAX_WORKING + RESERVED_FOR_HOLDERS, now_ms)
        self._grant(self._others, MAX_WORKING, now_ms)
        if (self._holders or self._others) and not self._has_timer:
            self._has_timer = True
            self._env.call_later(CHECK_MS, self._on_timer)

    def _grant(self, waiting: deque[Future[None]], limit: int, now_ms: int) -> None:
        while waiting and (waiting[0].is_done or len(self._permits) + self._without_permit < limit):
            permit = waiting.popleft()
            if not permit.is_done:
                self._permits[permit] = now_ms
                permit.resolve()

    def _on_timer(self) -> None:
        self._has_timer = False
        self._admit(self._env.monotonic_ms())
