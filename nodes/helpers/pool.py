"""Schedules a node's tasks on its helper processes (decision 011).

The user with the fewest busy helpers gets the next one. On a tie, the user who has waited longest wins. When a task is
cancelled or times out, its process is killed, so no abandoned work keeps running.

*Invariants*: `then` is called exactly once, after `ask` has returned, unless the task is cancelled first. A user has at
most OF_ONE_USER helpers, so one caller cannot take all of them.
"""

from __future__ import annotations

import asyncio
import logging
import os
import signal
from collections import OrderedDict, deque
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import msgspec

from nodes.core.work import DamageMet
from nodes.errors import StoreError, TooLarge, TooManyRequests, Unavailable
from nodes.helpers.nursery import Nursery
from nodes.helpers.tasks import Answer, Ready, Task, replies, task_frame
from nodes.wire.frames import MAX_NODE_BYTES, FrameError, Splitter

MOST = 8  # helper processes per node; they share the CPU time that the node itself leaves
OF_ONE_USER = 2
MOST_WAITING = 64  # queued tasks per user; user 0, a program with the cluster secret, has no limit
AGAIN_S = 0.1  # the pause after a helper failed to start
IDLE_S = 30.0  # helpers that are idle for this long exit, except the last one

log = logging.getLogger("txstore.node")


class Asked:
    """Tracks a queued or running task. `answer` is the type of its result."""

    __slots__ = ("answer", "helper", "is_over", "task", "then", "timer", "user")

    def __init__(self, task: Task, answer: Any, user: int, then: Callable[[Any, StoreError | None], None]) -> None:
        self.task = task
        self.answer = answer
        self.user = user
        self.then = then
        self.helper: Helper | None = None
        self.timer: asyncio.TimerHandle | None = None
        self.is_over = False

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

    def __init__(self, pool: Helpers) -> None:
        self.asked: Asked | None = None
        self.idle_since = 0.0
        self._pool = pool
        self._pid = 0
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
                self._pid = reply.pid
                self._pool.on_ready(self)
            elif not self._is_stopped:
                self._pool.on_answer(self, reply)

    def connection_lost(self, error: Exception | None) -> None:
        self._pool.on_lost(self)

    def work(self, asked: Asked) -> None:
        self.asked, asked.helper = asked, self
        assert self._transport is not None, "a helper must be connected before it gets a task"
        self._transport.write(task_frame(asked.task))

    def stop(self) -> None:
        """Kills the process. A helper that is not ready yet exits when it finds its socket closed."""
        self._is_stopped = True
        if self._pid:
            with suppress(ProcessLookupError):
                os.kill(self._pid, signal.SIGKILL)
        assert self._transport is not None, "a helper must be connected before it is stopped"
        self._transport.abort()


class Helpers:
    """Manages all helpers of a node, and has `nursery` fork them on demand."""

    def __init__(self, nursery: Nursery, loop: asyncio.AbstractEventLoop) -> None:
        self._nursery = nursery
        self._loop = loop
        self._helpers: set[Helper] = set()
        self._idle: list[Helper] = []
        self._waiting: OrderedDict[int, deque[Asked]] = OrderedDict()  # by user, longest wait first
        self._working: dict[int, int] = {}  # the number of busy helpers of each user
        self._beginning = 0  # processes that are starting

    def ask(
        self, task: Task, answer: Any, user: int, seconds: float, then: Callable[[Any, StoreError | None], None]
    ) -> Callable[[], None]:
        """Queues a task that ends with `then(answer, None)` or `then(None, error)`. Returns a cancel function."""
        asked = Asked(task, answer, user, then)
        waiting = self._waiting.setdefault(user, deque())
        if user and len(waiting) >= MOST_WAITING:
            words = f"this user already has the maximum of {MOST_WAITING} long statements waiting; nothing happened"
            self._loop.call_soon(asked.end, None, TooManyRequests(words))
            return asked.give_up
        waiting.append(asked)
        asked.timer = self._loop.call_later(seconds, self._on_time_up, asked)
        self._loop.call_soon(self._hand_out)
        return lambda: self._give_up(asked)

    def count_busy(self) -> int:
        return sum(self._working.values())

    def count_waiting(self) -> int:
        return sum(not asked.is_over for queue in self._waiting.values() for asked in queue)

    def close(self) -> None:
        """Ends the nursery, which kills all helpers."""
        self._nursery.close()

    # -- scheduling

    def _hand_out(self) -> None:
        while (asked := self._next()) is not None:
            if not self._idle:
                if self._beginning < self._count_wanted() and len(self._helpers) + self._beginning < MOST:
                    self._beginning += 1
                    self._loop.create_task(self._connect())
                return
            queue = self._waiting[asked.user]
            queue.popleft()
            self._waiting.move_to_end(asked.user)
            if not queue:
                del self._waiting[asked.user]
            self._working[asked.user] = self._working.get(asked.user, 0) + 1
            self._idle.pop().work(asked)

    def _next(self) -> Asked | None:
        """Returns the oldest task of the user whose turn it is."""
        found: Asked | None = None
        least = OF_ONE_USER
        for user, queue in list(self._waiting.items()):
            while queue and queue[0].is_over:
                queue.popleft()
            if not queue:
                del self._waiting[user]
            elif self._working.get(user, 0) < least:
                found, least = queue[0], self._working.get(user, 0)
        return found

    def _count_wanted(self) -> int:
        """Returns how many tasks could start now."""
        free = [min(len(queue), OF_ONE_USER - self._working.get(user, 0)) for user, queue in self._waiting.items()]
        return sum(free)

    async def _connect(self) -> None:
        try:
            channel = self._nursery.fork_helper()
            channel.setblocking(False)
            await self._loop.create_connection(lambda: Helper(self), sock=channel)
        except OSError as error:
            self._on_failed_start(error)

    def _on_failed_start(self, why: Exception | str) -> None:
        """Schedules another try. The waiting tasks stay queued."""
        self._beginning -= 1
        log.error("no helper process could be started: %s", why)
        self._loop.call_later(AGAIN_S, self._hand_out)

    # -- events from helpers

    def on_ready(self, helper: Helper) -> None:
        self._beginning -= 1
        self._helpers.add(helper)
        self._make_idle(helper)

    def on_answer(self, helper: Helper, answer: Answer) -> None:
        asked = helper.asked
        assert asked is not None, "a helper answered without having a task"
        self._detach_task(helper)
        self._make_idle(helper)
        if answer.error is not None:
            asked.end(None, StoreError.of(answer.error))
        elif answer.damage:
            asked.end(None, DamageMet(answer.damage))
        elif asked.answer is msgspec.Raw:
            asked.end(answer.found, None)
        elif not asked.is_over:
            asked.end(msgspec.msgpack.decode(answer.found, type=asked.answer), None)

    def on_lost(self, helper: Helper) -> None:
        """Handles the exit of a helper that was stopped or ran out of memory."""
        if helper not in self._helpers:
            self._on_failed_start("it ended before it was ready")
            return
        self._helpers.remove(helper)
        if helper in self._idle:
            self._idle.remove(helper)
        if (asked := helper.asked) is not None:
            self._detach_task(helper)
            words = "the process that ran this statement has ended, perhaps for lack of memory; nothing happened"
            asked.end(None, Unavailable(words))
        self._hand_out()

    def _detach_task(self, helper: Helper) -> None:
        asked, helper.asked = helper.asked, None
        assert asked is not None, "the helper has no task"
        self._working[asked.user] -= 1
        if not self._working[asked.user]:
            del self._working[asked.user]

    def _make_idle(self, helper: Helper) -> None:
        helper.idle_since = self._loop.time()
        self._idle.append(helper)
        self._hand_out()
        self._loop.call_later(IDLE_S, self._dismiss, helper)

    def _dismiss(self, helper: Helper) -> None:
        """Stops a helper that has been idle for IDLE_S, unless it is the last one."""
        is_unused = helper in self._idle and self._loop.time() - helper.idle_since >= IDLE_S * 0.99
        if is_unused and len(self._helpers) > 1:
            self._idle.remove(helper)
            helper.stop()

    # -- the end of a task

    def _on_time_up(self, asked: Asked) -> None:
        self._stop(asked)
        asked.end(None, StoreError.of(TIME_IS_UP))

    def _give_up(self, asked: Asked) -> None:
        if not asked.is_over:
            asked.give_up()
            self._stop(asked)

    def _stop(self, asked: Asked) -> None:
        """Kills the task's helper, if it has one. A queued task is skipped when its turn comes."""
        if (helper := asked.helper) is not None and helper.asked is asked:
            self._detach_task(helper)
            helper.stop()


TIME_IS_UP = TooLarge("canceling statement due to statement timeout: it took too long", sqlstate="57014").info


def _ignore_answer(found: Any, error: StoreError | None) -> None:
    """Replaces the callback of a finished or cancelled task."""
