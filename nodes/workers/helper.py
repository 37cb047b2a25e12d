"""Represents a helper process and its task within the node. pool.py schedules them."""

from __future__ import annotations

import asyncio
import logging
import os
import signal
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Any, NamedTuple

from nodes.core.work import Evaluate, ReadRows
from nodes.workers.backend import Backend
from nodes.workers.priority import ASLEEP, ENDED, Watched
from nodes.workers.tasks import Connected, Ready, Task, Upkeep, replies, task_frame
from txstore.errors import StoreError
from txstore.protocol.frames import MAX_NODE_BYTES, FrameError, Splitter

if TYPE_CHECKING:
    from nodes.workers.pool import Helpers

# This much CPU time of a task is not charged to its user:
COLD_S = 0.03  # on a new connection, for PostgreSQL's empty caches
UPKEEP_S = 0.25  # at most, for the upkeep of the mirror

log = logging.getLogger("txstore.node")


class Lane(NamedTuple):
    user: int
    is_for_scans: bool


class Queue(NamedTuple):
    """A lane has one queue for new tasks, and one for those that were stopped because they are long."""

    lane: Lane
    is_long: bool


class Asked:
    """Tracks a queued or running task. `answer` is the type of its result."""

    __slots__ = ("answer", "helper", "is_long", "is_over", "lane", "task", "then", "timer")

    def __init__(self, task: Task, answer: Any, user: int, then: Callable[[Any, StoreError | None], None]) -> None:
        self.task = task
        self.answer = answer
        self.lane = Lane(user, isinstance(task.work, (ReadRows, Evaluate)))
        self.then = then
        self.helper: Helper | None = None
        self.timer: asyncio.TimerHandle | None = None
        self.is_long = self.is_over = False

    def end(self, found: Any, error: StoreError | None) -> None:
        if not self.is_over:
            then = self.then
            self.give_up()
            then(found, error)

    def give_up(self) -> None:
        """Ends the task and drops its callback. The caller may keep the task, which would form a reference cycle."""
        self.is_over, self.then = True, _ignore_answer
        if self.timer is not None:
            self.timer.cancel()


class Helper(asyncio.Protocol):
    """Represents one process. It gets a task (`asked`) only after it has reported its pid, so it can be killed."""

    def __init__(self, pool: Helpers, is_low: bool) -> None:
        self.asked: Asked | None = None
        self.is_low = is_low
        self.since = 0.0  # when it became idle or busy
        self.slept_s = 0.0  # during the current task
        self.timer: asyncio.TimerHandle | None = None  # lowers it when it is busy, and dismisses it when it is idle
        self._pool = pool
        self._processes: list[Watched] = []  # its own, and its process in the private PostgreSQL
        self._cpu_s = self._upkeep_s = 0.0
        self._is_in_upkeep = False
        self._is_stopped = False
        self._splitter = Splitter(MAX_NODE_BYTES)
        self._transport: asyncio.Transport | None = None

    def connection_made(self, transport: Any) -> None:
        self._transport = transport

    def data_received(self, data: bytes) -> None:
        """Handles the helper's replies. A malformed reply stops the helper, not the node."""
        try:
            received = [replies.decode(body) for body in self._splitter.feed(data)]
        except FrameError as error:
            log.error("a helper process is stopped because its answer cannot be read: %s", error)
            self.stop()
            return
        for reply in received:
            if isinstance(reply, Ready):
                self._processes = [Watched(reply.pid)]
                self._pool.on_ready(self)
            elif isinstance(reply, Connected):
                self._abandon_backend()
                self._cpu_s -= COLD_S
                with suppress(ProcessLookupError):
                    self._processes.append(Backend(reply.pid))
                self.keep_low()
            elif isinstance(reply, Upkeep):
                if not reply.begins:
                    self.cpu_s()
                self._is_in_upkeep = reply.begins
            elif not self._is_stopped:
                self._pool.on_answer(self, reply)

    def connection_lost(self, error: Exception | None) -> None:
        self._pool.on_lost(self)
        self._abandon_backend()

    @property
    def is_connected(self) -> bool:
        """Returns whether it has a process in the private PostgreSQL."""
        return len(self._processes) > 1

    @property
    def is_starved(self) -> bool:
        return any(each.is_starved for each in self._processes)

    @property
    def pressing(self) -> Lane | None:
        """Returns the lane of its task, if that competes with the node for the CPU."""
        return None if self.asked is None or self.is_low or self.slept_s else self.asked.lane

    def is_asleep(self) -> bool:
        """Returns whether its task sleeps, in PostgreSQL or for a lock. Its process in PostgreSQL may have ended."""
        states = (each.state() for each in reversed(self._processes))
        return not self._is_in_upkeep and all(state in (ASLEEP, ENDED) for state in states)

    def _abandon_backend(self) -> None:
        if self._processes and isinstance(backend := self._processes[-1], Backend):
            self._processes.pop()
            backend.abandon(asyncio.get_running_loop())

    def work(self, asked: Asked) -> None:
        self.cpu_s()  # PostgreSQL has cleaned up after the last task meanwhile
        self.asked, asked.helper = asked, self
        self.slept_s = self._cpu_s = self._upkeep_s = 0.0
        self.keep_low()
        assert self._transport is not None, "a helper must be connected before it gets a task"
        self._transport.write(task_frame(asked.task))

    def cpu_s(self) -> float:
        """Returns the CPU seconds that the current task is charged."""
        used = sum([each.count_cpu_s() for each in self._processes])
        if self._is_in_upkeep:
            self._upkeep_s += used
        else:
            self._cpu_s += used
        return max(0.0, self._cpu_s + max(0.0, self._upkeep_s - UPKEEP_S))

    def keep_low(self) -> None:
        """Gives its processes the lowest priority, if it `is_low`."""
        for each in self._processes if self.is_low else ():
            each.lower()

    def starve(self) -> None:
        for each in self._processes:
            each.starve()

    def stop(self) -> None:
        """Kills the process. A helper that is not ready yet exits when it finds its socket closed."""
        self._is_stopped = True
        if self._processes:
            with suppress(ProcessLookupError):
                os.kill(self._processes[0].pid, signal.SIGKILL)
        assert self._transport is not None, "a helper must be connected before it is stopped"
        self._transport.abort()


def _ignore_answer(found: Any, error: StoreError | None) -> None:
    """Replaces the callback of a finished or cancelled task."""
