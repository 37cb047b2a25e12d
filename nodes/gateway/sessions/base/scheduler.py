"""Runs the tasks of sessions in short rounds on the node's event loop, so that its replicated logs get their turn
between them.

Users take turns of SLICE_MS, however many sessions they have. A user who uses up a whole slice is *backlogged*, and
stays so until all that user's ready tasks finish within one slice. A *round* serves the other users for up to ROUND_MS,
and then one backlogged user. After that, the event loop does its other work. FQ-CoDel treats new and old flows like
this (RFC 8290).

Nothing preempts a task, so long work must call `RunQueue.take_turn`, or go to a worker process. The tasks are those of
nodes/gateway/tasks.py, and not asyncio's. So this module also has its own `Event` and `Semaphore`.

*Invariant*: an exception in a session's task ends only that task.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any

from nodes.environment import Environment
from nodes.gateway.tasks import Future, Task

SLICE_MS = 3
ROUND_MS = 10
# A user who overruns a slice by more than LONG_STEP_MS is not served for as long as the overrun, up to MAX_REST_MS.
LONG_STEP_MS = 50
MAX_REST_MS = 250

log = logging.getLogger("txstore.sessions")


class Scheduler:
    """Shares a node's time among the users whose sessions have work to do.

    It calls `after_round` when the tasks of a round have run, so that their answers leave together, and `after_slice`
    whenever a user has used one up.
    """

    def __init__(self, env: Environment, after_round: Callable[[], None], after_slice: Callable[[], None]) -> None:
        self.env = env
        self.now_ms = 0  # the monotonic time at which the running task was resumed
        self.slice_ends_ms = 0
        self._after_round = after_round
        self._after_slice = after_slice
        self._queues: deque[RunQueue] = deque()  # of the users who have work, and are not backlogged
        self._backlogged: deque[RunQueue] = deque()
        self._is_round_due = False

    def add(self, queue: RunQueue) -> None:
        self._queues.append(queue)
        self.wake()

    def wake(self) -> None:
        """Makes sure that a round runs soon."""
        if not self._is_round_due:
            self._is_round_due = True
            self.env.call_soon(self._run_round)

    def _run_round(self) -> None:
        self.now_ms = self.env.monotonic_ms()
        round_ends_ms = self.now_ms + ROUND_MS
        # This is read first, so that a user who becomes backlogged in this round gets no second slice in it.
        has_backlogged = bool(self._backlogged)
        while self._queues and self.now_ms < round_ends_ms:
            self._run_slice(self._queues.popleft())
        if has_backlogged:
            self._run_slice(self._backlogged.popleft())
        self._after_round()
        self._is_round_due = False
        if self._queues or self._backlogged:
            self.wake()

    def _run_slice(self, queue: RunQueue) -> None:
        """Runs one user's tasks until none is ready or the slice is over, and decides when that user is served next."""
        self.slice_ends_ms = self.now_ms + SLICE_MS
        while queue.ready and self.now_ms < self.slice_ends_ms:
            queue.ready.popleft().resume()
            self.now_ms = self.env.monotonic_ms()
        overrun_ms = self.now_ms - self.slice_ends_ms
        if overrun_ms >= 0:
            self._after_slice()
        if overrun_ms > LONG_STEP_MS:
            self.env.call_later(min(overrun_ms, MAX_REST_MS), partial(self._add_backlogged, queue))
        elif overrun_ms >= 0:
            self._add_backlogged(queue)
        else:
            queue.is_scheduled = False

    def _add_backlogged(self, queue: RunQueue) -> None:
        self._backlogged.append(queue)
        self.wake()


class RunQueue:
    """Holds the tasks of one user that are ready to run.

    It also gives these tasks time, pauses and random numbers, as their `TaskEnvironment` (txstore/protocol/timing.py).
    """

    def __init__(self, scheduler: Scheduler) -> None:
        self.scheduler = scheduler
        self.env = scheduler.env
        self.ready: deque[SessionTask] = deque()
        self.is_scheduled = False  # the scheduler is serving this queue, or will come to it

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        """Starts a task, which first runs in this user's next turn."""
        SessionTask(self, work)

    def add(self, task: SessionTask) -> None:
        self.ready.append(task)
        if not self.is_scheduled:
            self.is_scheduled = True
            self.scheduler.add(self)

    async def take_turn(self) -> None:
        """Lets others run if this user's slice is used up. Call it between two pieces of a long work."""
        if self.env.monotonic_ms() >= self.scheduler.slice_ends_ms:
            next_round: Future[None] = Future()
            self.env.call_soon(next_round.resolve)
            await next_round

    def timer(self, seconds: float) -> Future[None]:
        """Returns a future that ends after this time."""
        expired: Future[None] = Future()
        self.env.call_later(round(seconds * 1000), expired.resolve)
        return expired

    async def sleep(self, seconds: float) -> None:
        await self.timer(seconds)

    def now(self) -> float:
        return self.env.monotonic_ms() / 1000

    def random(self) -> float:
        return self.env.rng.random()

    def new_wakeup(self) -> Event:
        return Event(self)


class SessionTask(Task):
    """A task that continues in its user's next turn, and not within the call that resolves its future."""

    def __init__(self, queue: RunQueue, work: Coroutine[Any, Any, None]) -> None:
        self._queue = queue
        super().__init__(work, _log_failure)

    def step(self) -> None:
        """Marks the task as ready. The scheduler then calls `resume`."""
        self._queue.add(self)

    def resume(self) -> None:
        """Runs the task until it waits again."""
        try:
            super().step()
        except Exception as error:
            _log_failure(error)


def _log_failure(error: Exception | None) -> None:
    if error is not None:
        log.error("a task of a session ends because of a bug", exc_info=error)


class Event:
    """A flag for which one task at a time can wait. Once set, it stays set."""

    def __init__(self, queue: RunQueue) -> None:
        self._queue = queue
        self._is_set = False
        self._waiter: Future[None] = Future()

    async def wait(self, seconds: float) -> None:
        """Waits until the event is set, but at most this long."""
        if not self._is_set:
            self._waiter = self._queue.timer(seconds)
            await self._waiter

    def set(self) -> None:
        self._is_set = True
        self._waiter.resolve()


class Semaphore:
    """Hands out a number of permits to tasks, in the order in which they ask.

    A waiter leaves the queue by resolving its own future with an error.
    """

    def __init__(self, permits: int = 1) -> None:
        self._free = permits
        self._waiting: deque[Future[None]] = deque()

    def acquire(self) -> Future[None]:
        """Returns a future that ends when the caller has a permit."""
        granted: Future[None] = Future()
        if self._free:
            self._free -= 1
            granted.resolve()
        else:
            self._waiting.append(granted)
        return granted

    def release(self) -> None:
        while self._waiting:
            waiter = self._waiting.popleft()
            if not waiter.is_done:
                waiter.resolve()
                return
        self._free += 1
