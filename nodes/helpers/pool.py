"""The node's side of its helper processes: who waits for one, who has one, and when one is stopped.

Users take turns: whoever has the fewest helpers at work gets the next one, and of several users the one who has waited
longest. A task that is given up, or whose time is over, ends with its process, so nothing runs on for nobody.

*Invariants*: `then` is called once, later than `ask` returns, or never after the task was given up. No user has more
than OF_ONE_USER helpers, so one caller cannot take all of them.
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

MOST = 8  # helper processes of a node; they share what the node and short requests leave of the processors
OF_ONE_USER = 2
MOST_WAITING = 64  # tasks of one user; 0, a program that holds the cluster secret, may have more
AGAIN_S = 0.1  # after a start that failed
IDLE_S = 30.0  # one helper stays, the others end when nothing was asked of them for so long

log = logging.getLogger("txstore.node")


class Asked:
    """A task on its way. `answer` is the type of what comes back."""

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
        """The task lets go of whoever asked: they may hold it for longer, and a circle would keep both in memory."""
        self.is_over, self.then = True, _tell_nobody
        if self.timer is not None:
            self.timer.cancel()


class Helper(asyncio.Protocol):
    """One process. `asked` is the task that it works on. It gets none before it has told its process id: so whatever
    it works on can be stopped."""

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
        """What a helper says wrongly ends the helper, and not the node."""
        try:
            told = [replies.decode(body) for body in self._splitter.feed(data)]
        except FrameError as error:
            log.error("a helper process is stopped, for its answer cannot be read: %s", error)
            self.stop()
            return
        for reply in told:
            if isinstance(reply, Ready):
                self._pid = reply.pid
                self._pool.on_ready(self)
            elif not self._is_stopped:
                self._pool.on_answer(self, reply)

    def connection_lost(self, error: Exception | None) -> None:
        self._pool.on_lost(self)

    def work(self, asked: Asked) -> None:
        self.asked, asked.helper = asked, self
        assert self._transport is not None, "a helper that works was connected"
        self._transport.write(task_frame(asked.task))

    def stop(self) -> None:
        """The process ends at once, whatever it does; one that is not ready yet, when it finds its socket closed."""
        self._is_stopped = True
        if self._pid:
            with suppress(ProcessLookupError):
                os.kill(self._pid, signal.SIGKILL)
        assert self._transport is not None, "a helper that is stopped was connected"
        self._transport.abort()


class Helpers:
    """All of a node. `nursery` makes them when they are needed."""

    def __init__(self, nursery: Nursery, loop: asyncio.AbstractEventLoop) -> None:
        self._nursery = nursery
        self._loop = loop
        self._helpers: set[Helper] = set()
        self._idle: list[Helper] = []
        self._waiting: OrderedDict[int, deque[Asked]] = OrderedDict()  # by user, who waits longest first
        self._working: dict[int, int] = {}  # user -> helpers at work
        self._beginning = 0  # processes that were asked for and are not ready

    def ask(
        self, task: Task, answer: Any, user: int, seconds: float, then: Callable[[Any, StoreError | None], None]
    ) -> Callable[[], None]:
        """`then(answer, None)` or `then(None, error)`. What is returned gives the task up."""
        asked = Asked(task, answer, user, then)
        waiting = self._waiting.setdefault(user, deque())
        if user and len(waiting) >= MOST_WAITING:
            words = f"{MOST_WAITING} long statements of this user wait already, as many as may; nothing happened"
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
        """The nursery ends then, and all helpers with it."""
        self._nursery.close()

    # -- who is next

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
        """The oldest task of the user whose turn it is."""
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
        """So many tasks could begin now."""
        free = [min(len(queue), OF_ONE_USER - self._working.get(user, 0)) for user, queue in self._waiting.items()]
        return sum(free)

    async def _connect(self) -> None:
        try:
            channel = self._nursery.bear()
            channel.setblocking(False)
            await self._loop.create_connection(lambda: Helper(self), sock=channel)
        except OSError as error:
            self._on_failed_start(error)

    def _on_failed_start(self, why: Exception | str) -> None:
        """Whoever waits for a helper waits on, and gets the next one that begins."""
        self._beginning -= 1
        log.error("no helper process could be started: %s", why)
        self._loop.call_later(AGAIN_S, self._hand_out)

    # -- what helpers say

    def on_ready(self, helper: Helper) -> None:
        self._beginning -= 1
        self._helpers.add(helper)
        self._rest(helper)

    def on_answer(self, helper: Helper, answer: Answer) -> None:
        asked = helper.asked
        assert asked is not None, "who answers was asked"
        self._leave(helper)
        self._rest(helper)
        if answer.error is not None:
            asked.end(None, StoreError.of(answer.error))
        elif answer.damage:
            asked.end(None, DamageMet(answer.damage))
        elif asked.answer is msgspec.Raw:
            asked.end(answer.found, None)
        elif not asked.is_over:
            asked.end(msgspec.msgpack.decode(answer.found, type=asked.answer), None)

    def on_lost(self, helper: Helper) -> None:
        """It ended: it was stopped, or the machine had no memory for it."""
        if helper not in self._helpers:
            self._on_failed_start("it ended before it was ready")
            return
        self._helpers.remove(helper)
        if helper in self._idle:
            self._idle.remove(helper)
        if (asked := helper.asked) is not None:
            self._leave(helper)
            words = "the process that ran this statement has ended, perhaps for lack of memory; nothing happened"
            asked.end(None, Unavailable(words))
        self._hand_out()

    def _leave(self, helper: Helper) -> None:
        asked, helper.asked = helper.asked, None
        assert asked is not None, "it had a task"
        self._working[asked.user] -= 1
        if not self._working[asked.user]:
            del self._working[asked.user]

    def _rest(self, helper: Helper) -> None:
        helper.idle_since = self._loop.time()
        self._idle.append(helper)
        self._hand_out()
        self._loop.call_later(IDLE_S, self._dismiss, helper)

    def _dismiss(self, helper: Helper) -> None:
        """One that nobody needed for a while; the last one stays."""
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
        """One that waits is passed over when its turn comes."""
        if (helper := asked.helper) is not None and helper.asked is asked:
            self._leave(helper)
            helper.stop()


TIME_IS_UP = TooLarge("canceling statement due to statement timeout: it took too long", sqlstate="57014").info


def _tell_nobody(found: Any, error: StoreError | None) -> None:
    """The one who asked has given the task up, or knows the answer."""
