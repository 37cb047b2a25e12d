"""Schedules a node's tasks on its helper processes (decision 011).

Each user has two *lanes*: one for scans of a shard, and one for all other tasks, so that the user's own scans do not
hold up planning and joins. The lane with the fewest busy helpers gets the next one. On a tie, the least debt wins.

A helper starts with almost the node's priority, so that short statements stay fast on a busy machine. A *heavy* lane
(debts.py) gets *low* helpers instead, which have the lowest priority. A task that turns out to be *long* has its helper
lowered, which cannot be undone. If enough long tasks run already, it is stopped and waits for one of them to end. No
task has any effect, so it can start again. A cancelled or late task gets a moment to end, and then it is killed.

A *crowd* could keep all helpers busy with tasks that are not yet known to be long. So only a few such *pressing* tasks
run at once then, and they count as long sooner. Lanes that have been modest take their own turns. A new helper is slow
until PostgreSQL has filled its caches, and a crowd uses up warm ones all the time. So one is *kept* for modest lanes.

*Invariants*: `then` is called exactly once, after `ask` has returned, unless the task is cancelled first. A lane has at
most OF_ONE_LANE helpers. At most MAX_LONG long tasks run, so short ones never wait for their end. A task is started
at most twice.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections import Counter, OrderedDict, deque
from collections.abc import Callable
from typing import Any

import msgspec

from nodes.core.work import DamageMet
from nodes.workers.debts import HEAVY_S, Debts
from nodes.workers.helper import Asked, Helper, Lane, Queue
from nodes.workers.nursery import Nursery
from nodes.workers.tasks import Answer, Task
from txstore.errors import StoreError, TooLarge, TooManyRequests, Unavailable

MOST = 16  # helper processes per node; they share the CPU time that the node itself leaves
MAX_LOW = 12  # no more low ones are started, so that light lanes find one
MAX_LONG = 10
MAX_PRESSING = max(1, (os.cpu_count() or 1) // 2)  # in a crowd; modest lanes have as many again
MANY_LOW = 5  # this many busy ones would delay the node even at the lowest priority, so they are starved
CROWD = 3  # this many users with tasks are a crowd
OF_ONE_LANE = 2
MAX_WAITING = 64  # queued tasks per lane; user 0, a program with the cluster secret, has no limit
AGAIN_S = 0.1  # the pause after a helper failed to start
IDLE_S = 30.0  # helpers that are idle for this long exit, except the last one that is not low
STARVED_IDLE_S = 0.5  # a starved helper exits sooner, because it would be needlessly slow after the rush
LONG_S = 0.25  # after this much CPU time, a task loses its priority, and is charged all the time that it takes
CROWDED_LONG_S = 0.04  # the same in a crowd, while a light lane has no helper
ASLEEP_S = 2.0  # a task is long too if it sleeps for this long
WATCH_S = 0.05  # how often a busy helper's CPU time is read
GRACE_S = 0.25  # the time that an abandoned task still gets, because a new helper costs more than most tasks

log = logging.getLogger("txstore.node")


class Helpers:
    """Manages all helpers of a node, and has `nursery` fork them on demand."""

    def __init__(self, nursery: Nursery, loop: asyncio.AbstractEventLoop) -> None:
        self._nursery = nursery
        self._loop = loop
        self._helpers: set[Helper] = set()
        self._idle: list[Helper] = []
        self._kept: Helper | None = None
        self._waiting: OrderedDict[Queue, deque[Asked]] = OrderedDict()  # longest wait first
        self._working: dict[Lane, int] = {}  # the numbers of busy helpers
        self._beginning = Counter[bool]()  # processes that are starting, by `is_low`
        self._debts = Debts(loop.time())
        self._is_crowded = False

    def ask(
        self, task: Task, answer: Any, user: int, seconds: float, then: Callable[[Any, StoreError | None], None]
    ) -> Callable[[], None]:
        """Queues a task that ends with `then(answer, None)` or `then(None, error)`. Returns a cancel function."""
        asked = Asked(task, answer, user, then)
        waiting = self._waiting.setdefault(Queue(asked.lane, False), deque())
        if user and len(waiting) + len(self._waiting.get(Queue(asked.lane, True), ())) >= MAX_WAITING:
            words = f"this user already has the maximum of {MAX_WAITING} long statements waiting; nothing happened"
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
        self._debts.pay(self._loop.time())
        lanes = [*self._working, *(queue.lane for queue in self._waiting)]
        self._is_crowded = len({lane.user for lane in lanes}) >= CROWD
        while (turn := self._next()) is not None:
            queue, helper = turn
            asked = self._waiting[queue].popleft()
            self._waiting.move_to_end(queue)
            self._working[queue.lane] = self._working.get(queue.lane, 0) + 1
            self._idle.remove(helper)
            self._watch(helper, WATCH_S, self._look_at)
            helper.work(asked)
        for is_low in (False, True) if self._waiting else ():
            wanted = sum(self._count_startable(queue) for queue in self._waiting if self._needs_low(queue) == is_low)
            if self._beginning[is_low] < (min(wanted, MAX_PRESSING) if self._is_crowded else wanted):
                self._start_helper(is_low)

    def _next(self) -> tuple[Queue, Helper] | None:
        """Returns the queue whose turn it is, and an idle helper for it."""
        found: tuple[Queue, Helper] | None = None
        least = (OF_ONE_LANE, 0.0)
        for queue, tasks in list(self._waiting.items()):
            while tasks and tasks[0].is_over:
                tasks.popleft()
            if not tasks:
                del self._waiting[queue]
            elif self._idle and self._count_startable(queue):
                claim = (self._working.get(queue.lane, 0), self._debts.of(queue.lane))
                if claim < least and (helper := self._idle_for(queue)) is not None:
                    found, least = (queue, helper), claim
        return found

    def _count_startable(self, queue: Queue) -> int:
        """Returns how many of the queue's tasks may start now, if there are helpers."""
        count = min(len(self._waiting[queue]), OF_ONE_LANE - self._working.get(queue.lane, 0))
        if queue.is_long:
            return min(count, MAX_LONG - self._count_long())
        if not self._is_crowded or self._needs_low(queue):
            return count
        pressing = [each.pressing for each in self._helpers if each.pressing is not None]
        is_modest = self._debts.is_modest(queue.lane)
        return max(0, min(count, MAX_PRESSING - sum(self._debts.is_modest(it) == is_modest for it in pressing)))

    def _count_long(self) -> int:
        return sum(each.asked is not None and each.asked.is_long for each in self._helpers)

    def _count_low(self) -> int:
        return sum(each.is_low for each in self._helpers)

    def _needs_low(self, queue: Queue) -> bool:
        return queue.is_long or self._debts.is_heavy(queue.lane)

    def _idle_for(self, queue: Queue) -> Helper | None:
        """Returns an idle helper of the right priority. Scans leave the connected ones to other tasks."""
        is_low = self._needs_low(queue)
        if self._kept in self._idle and self._may_use_kept(queue.lane) and not is_low:
            return self._kept
        fitting = [each for each in reversed(self._spare()) if each.is_low == is_low]
        return min(fitting, key=lambda each: each.is_connected == queue.lane.is_for_scans, default=None)

    def _may_use_kept(self, lane: Lane) -> bool:
        return not lane.is_for_scans and self._debts.is_modest(lane)

    def _spare(self) -> list[Helper]:
        """Returns the idle helpers that any lane may use."""
        return [each for each in self._idle if each is not self._kept or not self._is_crowded]

    def _start_helper(self, is_low: bool) -> None:
        """Starts one if there is room. An idle helper of the other priority makes room when it has exited."""
        if is_low and self._count_low() + self._beginning[True] >= MAX_LOW:
            return
        if len(self._helpers) + self._beginning.total() < MOST:
            self._beginning[is_low] += 1
            self._loop.create_task(self._connect(is_low))
        elif (spare := self._spare()) and spare[0].is_low != is_low:
            self._idle.remove(spare[0])
            spare[0].stop()

    async def _connect(self, is_low: bool) -> None:
        try:
            channel = self._nursery.fork_helper()
            channel.setblocking(False)
            await self._loop.create_connection(lambda: Helper(self, is_low), sock=channel)
        except OSError as error:
            self._on_failed_start(is_low, error)

    def _on_failed_start(self, is_low: bool, why: Exception | str) -> None:
        """Schedules another try. The waiting tasks stay queued."""
        self._beginning[is_low] -= 1
        log.error("no helper process could be started: %s", why)
        self._loop.call_later(AGAIN_S, self._hand_out)

    def _watch(self, helper: Helper, seconds: float, then: Callable[[Helper], None]) -> None:
        """Notes that the helper has become busy or idle, and calls `then` if it still is after `seconds`."""
        if helper.timer is not None:
            helper.timer.cancel()
        helper.since, helper.timer = self._loop.time(), self._loop.call_later(seconds, then, helper)

    def _look_at(self, helper: Helper) -> None:
        """Lowers a busy helper whose task has become long, or has that task wait."""
        if (asked := helper.asked) is None:
            return
        was_pressing = helper.pressing is not None
        if helper.is_asleep():
            helper.slept_s += WATCH_S
        if not asked.is_long and self._is_long(helper):
            self._debts.charge(asked.lane, 2 * HEAVY_S, self._loop.time())
            asked.is_long = True
            self._release(helper)
            if self._count_long() > MAX_LONG:
                self._kill(helper, asked)
                self._waiting.setdefault(Queue(asked.lane, True), deque()).append(asked)
                return
            helper.is_low = True
        helper.keep_low()
        if helper.is_low and sum(each.is_low and each.asked is not None for each in self._helpers) >= MANY_LOW:
            helper.starve()
        helper.timer = self._loop.call_later(WATCH_S, self._look_at, helper)
        if was_pressing and helper.pressing is None:
            self._hand_out()

    def _is_long(self, helper: Helper) -> bool:
        cpu_s = helper.cpu_s()
        if cpu_s > LONG_S or helper.slept_s > ASLEEP_S:
            return True
        if not self._is_crowded or helper.is_low:
            return False
        left_out = (queue for queue in self._waiting if queue.lane not in self._working)
        return cpu_s > CROWDED_LONG_S and not all(map(self._needs_low, left_out))

    # -- events from helpers

    def on_ready(self, helper: Helper) -> None:
        self._beginning[helper.is_low] -= 1
        self._helpers.add(helper)
        self._make_idle(helper)

    def on_answer(self, helper: Helper, answer: Answer) -> None:
        asked = helper.asked
        assert asked is not None, "a helper answered without having a task"
        self._detach_task(helper)
        if helper.is_connected and not helper.is_low and self._kept is None and self._may_use_kept(asked.lane):
            self._kept = helper
        if helper.is_low and self._count_low() > MAX_LOW:
            helper.stop()
        else:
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
            self._on_failed_start(helper.is_low, "it ended before it was ready")
            return
        self._helpers.remove(helper)
        self._release(helper)
        if helper in self._idle:
            self._idle.remove(helper)
        if (asked := helper.asked) is not None:
            self._detach_task(helper)
            words = "the process that ran this statement has ended, perhaps for lack of memory; nothing happened"
            asked.end(None, Unavailable(words))
        self._hand_out()

    def _release(self, helper: Helper) -> None:
        """Stops keeping this helper for modest lanes."""
        if helper is self._kept:
            self._kept = None

    def _detach_task(self, helper: Helper, is_killed: bool = False) -> None:
        asked, helper.asked = helper.asked, None
        assert asked is not None, "the helper has no task"
        self._working[asked.lane] -= 1
        if not self._working[asked.lane]:
            del self._working[asked.lane]
        now, cpu_s = self._loop.time(), helper.cpu_s()
        self._debts.charge(asked.lane, now - helper.since if is_killed or cpu_s > LONG_S else cpu_s, now)

    def _make_idle(self, helper: Helper) -> None:
        self._idle.append(helper)
        self._watch(helper, STARVED_IDLE_S if helper.is_starved else IDLE_S, self._dismiss)
        self._hand_out()

    def _dismiss(self, helper: Helper) -> None:
        if helper in self._idle and (helper.is_low or sum(not each.is_low for each in self._idle) > 1):
            self._idle.remove(helper)
            helper.stop()

    # -- the end of a task

    def _on_time_up(self, asked: Asked) -> None:
        self._abandon(asked)
        asked.end(None, StoreError.of(TIME_IS_UP))

    def _give_up(self, asked: Asked) -> None:
        if not asked.is_over:
            asked.give_up()
            self._abandon(asked)

    def _abandon(self, asked: Asked) -> None:
        """Has the task's helper killed unless the task ends soon. A queued task is skipped when its turn comes."""
        if asked.helper is not None:
            self._loop.call_later(GRACE_S, self._kill, asked.helper, asked)

    def _kill(self, helper: Helper, asked: Asked) -> None:
        if helper.asked is asked:
            self._detach_task(helper, is_killed=True)
            helper.stop()


TIME_IS_UP = TooLarge("canceling statement due to statement timeout: it took too long", sqlstate="57014").info
