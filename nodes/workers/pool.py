"""Schedules a node's tasks on its worker processes by fair queueing (docs/architecture/sql.md#worker-processes).

The node calls `WorkerPool.submit`. Tasks wait in the queue of their *flow*. Each user has three flows: for scans of a
shard, for code that may sleep, and for all other tasks, so that the first two do not hold up planning and joins. The
flow with the fewest busy workers gets the next one. On a tie, the least usage wins. By its recent usage
(nodes/fairness.py), a flow is *heavy* or *light*, and a light one is *interactive* if all its latest tasks were short.

A short task is a client's request, so a worker starts with the node's priority. Once a task is not short, the worker's
backend *yields* to the node, until an interactive flow gets that worker. A heavy flow gets *background* workers, which
have the lowest priority. A task that turns out to be *long* moves its worker to the background, which cannot be undone.
If enough long tasks run already, it is stopped and waits for one of them to end. No task has side effects, so it can
start again. A cancelled or late task gets a moment to end, and then it is killed.

Many users could keep all workers busy with tasks that are not yet known to be long. So under *contention*, when several
users have tasks, only a few such *foreground* tasks run at once, and they count as long sooner. If background workers
exist as well, a worker that takes a foreground task is *demoted* to a priority in between. Interactive flows are not
demoted, and have their own quota. A new worker is slow until PostgreSQL has filled its caches, so one warm worker is
reserved for interactive flows.

An application is a single user, and its few slow statements must not stop its other ones. So a long task becomes *slow*
after SLOW_S, and then does not count against MAX_PER_FLOW. If its flow has enough slow tasks already, it is stopped and
waits.

Continuous backups and splits have flows that never go to the background, because they must keep up with the commits.

*Invariants*: `callback` is called exactly once, after `submit` has returned, unless the task is cancelled first. A flow
runs at most MAX_SLOW_PER_FLOW slow tasks and MAX_PER_FLOW others. At most MAX_LONG long tasks run, which is fewer than
MAX_WORKERS, so they cannot occupy all workers. A task is started at most twice, because one that was stopped comes back
as long and slow, and so is not stopped again.
"""

from __future__ import annotations

import asyncio
import logging
import os
import signal
from collections import Counter, OrderedDict, deque
from collections.abc import Callable
from contextlib import suppress
from enum import Enum, auto
from math import inf
from typing import Any, NamedTuple

import msgspec

from nodes.core.limits import STATEMENT_TIMEOUT
from nodes.core.work import CorruptionDetected, Evaluate, ReadRows, WorkCallback
from nodes.fairness import HEAVY_S, INTERACTIVE_S, WorkerUsage
from nodes.postgres.routines.code import EvaluateCode
from nodes.storage.sqlite.split import CopySlots
from nodes.workers.fork_server import ForkServer
from nodes.workers.kept_plans import SentPlans
from nodes.workers.priority import EXITED, SLEEPING, PostgresBackend, ProcessHandle
from nodes.workers.tasks import (
    BackendConnected,
    BrokenEntries,
    Maintenance,
    TaskResult,
    WorkerReady,
    WorkerTask,
    replies,
    task_frame,
)
from txstore.errors import StoreError, Unavailable
from txstore.protocol.frames import MAX_NODE_BYTES, FrameDecoder, FrameError

MAX_WORKERS = 16  # per node; they share the CPU time that the node itself leaves
MAX_BACKGROUND = 12  # no more background workers are started, so that light flows find a worker
MAX_LONG = 10  # long tasks that run at once
MAX_FOREGROUND = max(1, (os.cpu_count() or 1) // 2)  # under contention; interactive flows have as many again
SCHED_IDLE_THRESHOLD = 5  # this many busy background workers would delay the node even at the lowest priority
CONTENTION_USERS = 3  # the pool is contended if this many users have tasks
MAX_PER_FLOW = 2  # running tasks that are not slow
MAX_SLOW_PER_FLOW = 3
RETRY_DELAY_S = 0.1  # the pause after a worker failed to start
IDLE_TIMEOUT_S = 30.0  # workers that are idle for this long exit, except the last one outside the background
SCHED_IDLE_TIMEOUT_S = 0.5  # a SCHED_IDLE worker exits sooner, because it would be needlessly slow after the peak
LONG_CPU_S = 0.25  # after this much CPU time, a task loses its priority, and is charged all the time that it takes
CONTENDED_LONG_CPU_S = 0.04  # the same under contention, while a light flow has no worker
LONG_SLEEP_S = 2.0  # a task is long too if it sleeps for this long
SLOW_S = 2.0  # a long task is slow after this much time, or once it was stopped
POLL_INTERVAL_S = 0.05  # how often a busy worker's CPU time is read
LONG_POLL_INTERVAL_S = 0.2  # the same once its task is long
GRACE_S = 0.25  # the time that an abandoned task still gets, because a new worker costs more than most tasks
# This much CPU time of a task is not charged to its user:
WARMUP_ALLOWANCE_S = 0.03  # on a new connection, for PostgreSQL's empty caches
MAINTENANCE_ALLOWANCE_S = 0.25  # at most, for the maintenance of the embedded database

log = logging.getLogger("txstore.node")


class Priority(Enum):
    """The share of the CPU that a worker gets. It can only fall, because raising it needs root."""

    NORMAL = auto()
    DEMOTED = auto()
    BACKGROUND = auto()


class Flow(NamedTuple):
    """The unit of fair queueing: one user's tasks of one kind.

    It `is_for_scans` if its tasks run fragments on a shard's store. One that `must_keep_up` serves a continuous backup
    or a split. One that `may_sleep` runs code that names pg_sleep.
    """

    user: int
    is_for_scans: bool
    must_keep_up: bool = False
    may_sleep: bool = False


class QueueKey(NamedTuple):
    """Names one of a flow's two queues: that of new tasks, or that of tasks that were stopped for being long."""

    flow: Flow
    is_long: bool


class PendingTask:
    """Tracks a queued or running task. `result_type` is the type of its result, and `deadline` a time of the loop."""

    __slots__ = ("callback", "deadline", "flow", "is_done", "is_long", "is_slow", "result_type", "task", "worker")

    def __init__(self, task: WorkerTask, result_type: Any, user: int, deadline: float, callback: WorkCallback) -> None:
        self.task = task
        self.result_type = result_type
        may_sleep = isinstance(task.work, EvaluateCode) and task.work.task.work.gathered.plan.may_sleep
        self.flow = Flow(user, isinstance(task.work, (ReadRows, Evaluate)), _must_keep_up(task), may_sleep)
        self.callback = callback
        self.worker: Worker | None = None
        self.deadline = deadline
        self.is_long = False
        self.is_slow = False
        self.is_done = False

    @property
    def statement(self) -> bytes:
        """Returns the seed of its statement if the task is a run of code, or else no bytes."""
        work = self.task.work
        return work.task.work.seed if isinstance(work, EvaluateCode) else b""

    def end(self, value: Any, error: StoreError | None) -> None:
        """Calls the callback, unless the task has already ended or was cancelled."""
        if not self.is_done:
            callback = self.callback
            self.cancel()
            callback(value, error)

    def cancel(self) -> None:
        """Ends the task without calling its callback.

        It drops the callback, because the caller may keep the task, which would form a reference cycle.
        """
        self.is_done = True
        self.callback = _ignore_result


def _must_keep_up(task: WorkerTask) -> bool:
    """Returns whether the task copies rows for a split, or reads them for a continuous backup."""
    work = task.work
    if isinstance(work, CopySlots):
        return True
    return isinstance(work, ReadRows) and any(
        fragment.versions is not None and fragment.versions.is_urgent for fragment in work.fragments
    )


class Worker(asyncio.Protocol):
    """The node's end of the connection to one worker process. It also measures and sets the priority of that process.

    The worker's *backends* are its processes in the embedded PostgreSQL. It gets a task (`pending`) only after it has
    reported its pid, so that it can be killed.
    """

    def __init__(self, pool: WorkerPool, is_background: bool) -> None:
        self.pending: PendingTask | None = None
        self.priority = Priority.BACKGROUND if is_background else Priority.NORMAL
        self.is_yielding = False  # its backend has a lower priority than the node, which can rise again
        self.since = 0.0  # when it became idle or busy, on the loop's clock
        self.slept_s = 0.0  # during the current task
        self.due = inf  # the time at which it is polled if it is busy, and stopped if it is idle
        self.statement = b""  # the seed of the statement whose rows it may keep (postgres/catalog/kept_rows.py)
        self._pool = pool
        self._plans = SentPlans()
        self._processes: list[ProcessHandle] = []  # its own process, and then the backend that it uses, if any
        self._cpu_s = self._maintenance_s = 0.0  # CPU seconds of the current task, and of maintenance within it
        self._backends: dict[int, PostgresBackend] = {}  # by pid; one for each database that it has served lately
        self._is_in_maintenance = False
        self._is_stopped = False
        self._frame_decoder = FrameDecoder(MAX_NODE_BYTES)
        self._transport: asyncio.Transport | None = None

    def connection_made(self, transport: Any) -> None:
        self._transport = transport

    def data_received(self, data: bytes) -> None:
        """Handles the worker's replies. A malformed reply stops the worker, not the node."""
        try:
            received = [replies.decode(body) for body in self._frame_decoder.feed(data)]
        except FrameError as error:
            log.error("a worker process is stopped because its result cannot be read: %s", error)
            self.stop()
            return
        for reply in received:
            if isinstance(reply, WorkerReady):
                self._processes = [ProcessHandle(reply.pid)]
                self._pool.on_ready(self)
            elif isinstance(reply, BackendConnected):
                self._switch_backend(reply)
            elif isinstance(reply, Maintenance):
                if not reply.begins:
                    self.cpu_s()  # books the time so far as maintenance
                self._is_in_maintenance = reply.begins
            elif isinstance(reply, BrokenEntries):
                self._pool.broken_entries |= {(id, version): text for id, version, text in reply.entries}
            elif not self._is_stopped:
                if reply.has_failed:
                    self._plans.clear()
                self._pool.on_result(self, reply)

    def connection_lost(self, error: Exception | None) -> None:
        self._pool.on_lost(self)
        self._abandon_backends([])

    @property
    def is_background(self) -> bool:
        return self.priority is Priority.BACKGROUND

    @property
    def is_connected(self) -> bool:
        """Returns whether it has a process in the embedded PostgreSQL."""
        return len(self._processes) > 1

    @property
    def is_sched_idle(self) -> bool:
        """Returns whether it runs only when no other process wants the CPU."""
        return any(process.is_sched_idle for process in self._processes)

    @property
    def foreground_flow(self) -> Flow | None:
        """Returns the flow of its task if that competes with the node for the CPU, and None if the worker is idle, is
        in the background, or has been seen sleeping.
        """
        return None if self.pending is None or self.is_background or self.slept_s else self.pending.flow

    def is_sleeping(self) -> bool:
        """Returns whether its task waits without using the CPU, in PostgreSQL or for a lock.

        That is so if the worker and its backend both sleep. A backend that has exited counts as sleeping.
        """
        states = (process.state() for process in reversed(self._processes))
        return not self._is_in_maintenance and all(state in (SLEEPING, EXITED) for state in states)

    def _switch_backend(self, reply: BackendConnected) -> None:
        """Starts to measure the backend that the worker uses from now on, and gives up those that it has closed."""
        self.cpu_s()  # books the time of the previous backend
        self._abandon_backends([reply.pid, *reply.idle])
        with suppress(ProcessLookupError):
            if reply.pid not in self._backends:
                self._cpu_s -= WARMUP_ALLOWANCE_S
                self._backends[reply.pid] = PostgresBackend(reply.pid)
            self._processes.append(self._backends[reply.pid])
        self.apply_priority()

    def _abandon_backends(self, kept_pids: list[int]) -> None:
        """Stops measuring the current backend. All but those with the `kept_pids` are killed unless they end soon."""
        del self._processes[1:]
        for pid in [backend_pid for backend_pid in self._backends if backend_pid not in kept_pids]:
            self._backends.pop(pid).abandon(asyncio.get_running_loop())

    def work(self, pending: PendingTask) -> None:
        """Sends the worker a task, and starts to count its time."""
        self.cpu_s()  # skips the time in which PostgreSQL has cleaned up after the last task
        self.pending = pending
        self.statement = pending.statement
        pending.worker = self
        self.slept_s = self._cpu_s = self._maintenance_s = 0.0
        self.apply_priority()
        assert self._transport is not None, "a worker must be connected before it gets a task"
        self._transport.write(task_frame(self._plans.shortened(pending.task)))

    def cpu_s(self) -> float:
        """Books the CPU time since the last call, and returns the seconds that the current task is charged so far."""
        used_s = sum([process.cpu_delta_s() for process in self._processes])
        if self._is_in_maintenance:
            self._maintenance_s += used_s
        else:
            self._cpu_s += used_s
        return max(0.0, self._cpu_s + max(0.0, self._maintenance_s - MAINTENANCE_ALLOWANCE_S))

    def apply_priority(self) -> None:
        """Tells the operating system the `priority` of the worker and its backend."""
        for process in self._processes:
            if self.is_background:
                process.lower_priority()
            elif self.priority is Priority.DEMOTED:
                process.demote()
                process.set_yielding(True)
            else:
                process.set_yielding(self.is_yielding)

    def set_sched_idle(self) -> None:
        for process in self._processes:
            process.set_sched_idle()

    def stop(self) -> None:
        """Kills the process. A worker that is not ready yet exits when it finds its socket closed."""
        self._is_stopped = True
        if self._processes:
            with suppress(ProcessLookupError):
                os.kill(self._processes[0].pid, signal.SIGKILL)
        assert self._transport is not None, "a worker must be connected before it is stopped"
        self._transport.abort()


def _ignore_result(value: Any, error: StoreError | None) -> None:
    """Replaces the callback of a finished or cancelled task."""


class WorkerPool:
    """Manages all workers of a node, and has `fork_server` fork them on demand."""

    def __init__(self, fork_server: ForkServer, loop: asyncio.AbstractEventLoop) -> None:
        self.broken_entries: dict[tuple[int, int], str] = {}  # by id and version; see `BrokenEntries`
        self._fork_server = fork_server
        self._loop = loop
        self._workers: set[Worker] = set()
        self._idle: list[Worker] = []
        self._reserved: Worker | None = None  # under contention, only interactive flows get this warm worker
        self._waiting: OrderedDict[QueueKey, deque[PendingTask]] = OrderedDict()  # longest wait first
        self._busy: dict[Flow, int] = {}  # the number of busy workers of each flow that has any
        self._starting = Counter[bool]()  # processes that are starting, by `is_background`
        self._usage = WorkerUsage(loop.time())
        self._is_contended = False
        self._timer: asyncio.TimerHandle | None = None  # one serves all tasks and workers; see `_wake_by`
        self._timer_at = inf

    def submit(
        self, task: WorkerTask, result_type: Any, user: int, seconds: float, callback: WorkCallback
    ) -> Callable[[], None]:
        """Queues a user's task, and returns the function that cancels it.

        It ends with `callback(result, None)`, where the result has the `result_type`, or with `callback(None, error)`.
        It fails if it has not ended within `seconds`. The queue has no limit, because the gateways admit the work.
        """
        pending = PendingTask(task, result_type, user, self._loop.time() + seconds, callback)
        self._waiting.setdefault(QueueKey(pending.flow, False), deque()).append(pending)
        self._wake_by(pending.deadline)
        self._loop.call_soon(self._dispatch)  # by then it knows all tasks of this turn, and so sees a contention
        return lambda: self._cancel(pending)

    def count_busy(self) -> int:
        return sum(self._busy.values())

    def has_heavy_load(self) -> bool:
        """Returns whether a background worker is busy, or any worker under contention."""
        return any(
            worker.pending is not None and (worker.is_background or self._is_contended) for worker in self._workers
        )

    def count_waiting(self) -> int:
        return sum(len(tasks) for tasks in self._waiting.values())

    def close(self) -> None:
        """Ends the fork server, which kills all workers."""
        self._fork_server.close()

    # -- scheduling

    def _dispatch(self) -> None:
        """Gives waiting tasks to idle workers, and starts more workers if tasks are left that could run."""
        self._usage.pay(self._loop.time())  # the flows' debts shrink as time passes
        flows = [*self._busy, *(queue.flow for queue in self._waiting)]
        self._is_contended = len({flow.user for flow in flows}) >= CONTENTION_USERS
        while self._waiting and (assignment := self._next()) is not None:
            queue, worker = assignment
            pending = self._waiting[queue].popleft()
            self._waiting.move_to_end(queue)
            self._busy[queue.flow] = self._busy.get(queue.flow, 0) + 1
            self._idle.remove(worker)
            self._begin_phase(worker, POLL_INTERVAL_S)
            if worker.priority is Priority.NORMAL and self._demotes(queue.flow):
                worker.priority = Priority.DEMOTED
            if worker.is_yielding and self._usage.is_interactive(queue.flow):
                worker.is_yielding = False
            worker.work(pending)
        for is_background in (False, True) if self._waiting else ():
            wanted = sum(
                self._count_startable(queue)
                for queue in self._waiting
                if self._needs_background(queue) == is_background
            )
            if self._starting[is_background] < (min(wanted, MAX_FOREGROUND) if self._is_contended else wanted):
                self._start_worker(is_background)

    def _demotes(self, flow: Flow) -> bool:
        """Returns whether a worker gets a lower priority when it takes a task of this flow."""
        return self._is_contended and not self._is_exempt(flow) and self._count_background() > 0

    def _is_exempt(self, flow: Flow) -> bool:
        """Returns whether the flow never gets a demoted worker."""
        return flow.must_keep_up or self._usage.is_interactive(flow)

    def _next(self) -> tuple[QueueKey, Worker] | None:
        """Returns the queue whose turn it is, and an idle worker for it, or None.

        It also drops the queues that are empty.
        """
        best: tuple[QueueKey, Worker] | None = None
        best_rank = (MAX_WORKERS, 0.0)  # (busy workers, debt); the lowest wins
        for queue, tasks in list(self._waiting.items()):
            if not tasks:
                del self._waiting[queue]
            elif self._idle and self._count_startable(queue):
                rank = (self._busy.get(queue.flow, 0), self._usage.debt(queue.flow))
                if rank < best_rank and (worker := self._idle_for(queue)) is not None:
                    best = (queue, worker)
                    best_rank = rank
        return best

    def _count_startable(self, queue: QueueKey) -> int:
        """Returns how many of the queue's tasks may start now, if there are workers."""
        waiting = len(self._waiting[queue])
        busy = self._busy.get(queue.flow, 0)
        slow = self._count_slow(queue.flow) if busy else 0
        if queue.is_long:
            return min(waiting, MAX_SLOW_PER_FLOW - slow, MAX_LONG - self._count_long())
        count = min(waiting, MAX_PER_FLOW - (busy - slow))
        if not self._is_contended or self._needs_background(queue) or queue.flow.must_keep_up:
            return count
        # Under contention, the interactive flows and the others each have a quota of foreground tasks.
        foreground_flows = [worker.foreground_flow for worker in self._workers if worker.foreground_flow is not None]
        is_interactive = self._usage.is_interactive(queue.flow)
        running = sum(self._usage.is_interactive(flow) == is_interactive for flow in foreground_flows)
        return max(0, min(count, MAX_FOREGROUND - running))

    def _count_slow(self, flow: Flow) -> int:
        tasks = [worker.pending for worker in self._workers]
        return sum(task is not None and task.is_slow and task.flow == flow for task in tasks)

    def _count_long(self) -> int:
        return sum(worker.pending is not None and worker.pending.is_long for worker in self._workers)

    def _count_background(self) -> int:
        return sum(worker.is_background for worker in self._workers)

    def _needs_background(self, queue: QueueKey) -> bool:
        return queue.is_long or (self._usage.is_heavy(queue.flow) and not queue.flow.must_keep_up)

    def _idle_for(self, queue: QueueKey) -> Worker | None:
        """Returns an idle worker of the right priority, or None. It prefers the one that has made the last run of
        the task's statement, and then the one that has worked last.
        """
        is_background = self._needs_background(queue)
        if self._reserved in self._idle and self._may_use_reserved(queue.flow) and not is_background:
            return self._reserved
        candidates = [worker for worker in reversed(self._spare()) if worker.is_background == is_background]
        if self._is_exempt(queue.flow):
            candidates = [worker for worker in candidates if worker.priority is not Priority.DEMOTED]
        statement = self._waiting[queue][0].statement
        for worker in candidates:
            if statement and worker.statement == statement:
                return worker
        # Scans prefer a worker without a backend, and leave the connected ones to the other tasks, which prefer those.
        return min(candidates, key=lambda worker: worker.is_connected == queue.flow.is_for_scans, default=None)

    def _may_use_reserved(self, flow: Flow) -> bool:
        return not (flow.is_for_scans or flow.may_sleep) and self._usage.is_interactive(flow)

    def _spare(self) -> list[Worker]:
        """Returns the idle workers that any flow may use."""
        return [worker for worker in self._idle if worker is not self._reserved or not self._is_contended]

    def _start_worker(self, is_background: bool) -> None:
        """Starts a worker if there is room.

        Otherwise it stops an idle one of another priority, which makes room when it has exited.
        """
        if is_background and self._count_background() + self._starting[True] >= MAX_BACKGROUND:
            return
        if len(self._workers) + self._starting.total() < MAX_WORKERS:
            self._starting[is_background] += 1
            self._loop.create_task(self._connect(is_background))
        elif (spare := self._spare()) and (
            spare[0].is_background != is_background or spare[0].priority is Priority.DEMOTED
        ):
            self._idle.remove(spare[0])
            spare[0].stop()

    async def _connect(self, is_background: bool) -> None:
        """Has a worker forked, and connects to it. It then reports itself through `on_ready`."""
        try:
            channel = self._fork_server.fork_worker()
            channel.setblocking(False)
            await self._loop.create_connection(lambda: Worker(self, is_background), sock=channel)
        except OSError as error:
            self._on_failed_start(is_background, error)

    def _on_failed_start(self, is_background: bool, reason: Exception | str) -> None:
        """Schedules another try. The waiting tasks stay queued."""
        self._starting[is_background] -= 1
        log.error("no worker process could be started: %s", reason)
        self._loop.call_later(RETRY_DELAY_S, self._dispatch)

    def _begin_phase(self, worker: Worker, seconds: float) -> None:
        """Notes that the worker has become busy or idle. It is `due` if it still is after `seconds`."""
        worker.since = self._loop.time()
        worker.due = worker.since + seconds
        self._wake_by(worker.due)

    def _wake_by(self, time: float) -> None:
        """Has `_on_timer` called at this time or earlier. So a series of short tasks sets and cancels no timers."""
        if time < self._timer_at:
            if self._timer is not None:
                self._timer.cancel()
            self._timer_at = time
            self._timer = self._loop.call_at(time, self._on_timer)

    def _on_timer(self) -> None:
        """Ends the tasks that are late, and looks after the workers that are due."""
        now = max(self._loop.time(), self._timer_at)  # a timer may be early by the resolution of the loop's clock
        self._timer_at = inf
        running = [worker.pending for worker in self._workers if worker.pending is not None]
        for pending in [*running, *[task for tasks in self._waiting.values() for task in tasks]]:
            if pending.is_done:
                continue
            if pending.deadline > now:
                self._wake_by(pending.deadline)
            else:
                self._abandon(pending)
                self._loop.call_soon(pending.end, None, StoreError.of(STATEMENT_TIMEOUT))  # in case its callback fails
        for worker in list(self._workers):
            if worker.due > now:
                self._wake_by(worker.due)
            else:
                worker.due = inf
                self._poll_worker(worker)
                self._stop_if_idle(worker)

    def _poll_worker(self, worker: Worker) -> None:
        """Checks a busy worker, and schedules the next check.

        If its task has become long or slow, it lowers the worker's priority, or stops the task and has it wait.
        """
        if (pending := worker.pending) is None:
            return
        was_foreground = worker.foreground_flow is not None
        if not pending.is_long and worker.is_sleeping():
            worker.slept_s += POLL_INTERVAL_S
        if not pending.is_long and not pending.flow.must_keep_up and self._is_long(worker):
            self._usage.charge(pending.flow, 2 * HEAVY_S, self._loop.time())  # this makes the flow heavy at once
            pending.is_long = True
            self._unreserve(worker)
            if self._count_long() > MAX_LONG:
                self._postpone(worker, pending)
                return
            worker.priority = Priority.BACKGROUND
        becomes_slow = pending.is_long and not pending.is_slow and self._loop.time() - worker.since > SLOW_S
        if becomes_slow and self._count_slow(pending.flow) >= MAX_SLOW_PER_FLOW:
            self._postpone(worker, pending)
            return
        pending.is_slow |= becomes_slow
        worker.is_yielding |= worker.cpu_s() > INTERACTIVE_S
        worker.apply_priority()
        if worker.is_background:
            busy_in_background = sum(other.is_background and other.pending is not None for other in self._workers)
            if busy_in_background >= SCHED_IDLE_THRESHOLD:
                worker.set_sched_idle()
        worker.due = self._loop.time() + (LONG_POLL_INTERVAL_S if pending.is_long else POLL_INTERVAL_S)
        self._wake_by(worker.due)
        # In both cases the task has left its place to a waiting one.
        if becomes_slow or (was_foreground and worker.foreground_flow is None):
            self._dispatch()

    def _postpone(self, worker: Worker, pending: PendingTask) -> None:
        """Kills the worker, and puts its task into the flow's queue of long tasks, from which it starts again."""
        self._kill(worker, pending)
        pending.is_slow = True
        if not pending.is_done:  # an abandoned task still runs for GRACE_S
            self._waiting.setdefault(QueueKey(pending.flow, True), deque()).append(pending)

    def _is_long(self, worker: Worker) -> bool:
        """Returns whether the worker's task has run or slept long enough to count as long."""
        cpu_s = worker.cpu_s()
        if cpu_s > LONG_CPU_S or worker.slept_s > LONG_SLEEP_S:
            return True
        if not self._is_contended or worker.is_background:
            return False
        # The limit is lower while a flow that needs a foreground worker has none at all.
        starved = (queue for queue in self._waiting if queue.flow not in self._busy)
        return cpu_s > CONTENDED_LONG_CPU_S and not all(map(self._needs_background, starved))

    # -- events from workers

    def on_ready(self, worker: Worker) -> None:
        """Takes a new worker, which has reported its pid."""
        self._starting[worker.is_background] -= 1
        self._workers.add(worker)
        self._make_idle(worker)

    def on_result(self, worker: Worker, result: TaskResult) -> None:
        """Frees or stops the worker, and ends its task with the result."""
        pending = worker.pending
        assert pending is not None, "a worker answered without having a task"
        self._detach_task(worker)
        if (
            worker.is_connected
            and worker.priority is Priority.NORMAL
            and self._reserved is None
            and self._may_use_reserved(pending.flow)
        ):
            self._reserved = worker
        # A worker's priority cannot rise again, so one whose low priority is not needed any more is stopped.
        is_surplus = worker.is_background and self._count_background() > MAX_BACKGROUND
        is_needlessly_slow = worker.priority is Priority.DEMOTED and not self._count_background()
        if is_surplus or is_needlessly_slow:
            worker.stop()
        else:
            self._make_idle(worker)
        if result.error is not None:
            pending.end(None, StoreError.of(result.error))
        elif result.damage:
            pending.end(None, CorruptionDetected(result.damage))
        elif pending.result_type is msgspec.Raw:
            pending.end(result.value, None)
        elif not pending.is_done:
            pending.end(msgspec.msgpack.decode(result.value, type=pending.result_type), None)

    def on_lost(self, worker: Worker) -> None:
        """Handles the exit of a worker that was stopped or ran out of memory."""
        if worker not in self._workers:
            self._on_failed_start(worker.is_background, "it ended before it was ready")
            return
        self._workers.remove(worker)
        self._unreserve(worker)
        if worker in self._idle:
            self._idle.remove(worker)
        if (pending := worker.pending) is not None:
            self._detach_task(worker)
            message = "the process that ran this statement has ended, perhaps for lack of memory; nothing happened"
            pending.end(None, Unavailable(message))
        self._dispatch()

    def _unreserve(self, worker: Worker) -> None:
        """Stops keeping this worker for interactive flows."""
        if worker is self._reserved:
            self._reserved = None

    def _detach_task(self, worker: Worker, is_killed: bool = False) -> None:
        """Takes its task from the worker, and charges the task's flow."""
        pending = worker.pending
        worker.pending = None
        assert pending is not None, "the worker has no task"
        self._busy[pending.flow] -= 1
        if not self._busy[pending.flow]:
            del self._busy[pending.flow]
        now = self._loop.time()
        cpu_s = worker.cpu_s()
        # A task that was killed or has used much CPU time pays for all the time that it has occupied the worker.
        charged_s = now - worker.since if is_killed or cpu_s > LONG_CPU_S else cpu_s
        self._usage.charge(pending.flow, charged_s, now)

    def _make_idle(self, worker: Worker) -> None:
        self._idle.append(worker)
        self._begin_phase(worker, SCHED_IDLE_TIMEOUT_S if worker.is_sched_idle else IDLE_TIMEOUT_S)
        self._dispatch()

    def _stop_if_idle(self, worker: Worker) -> None:
        """Stops an idle worker, unless it is the last idle one outside the background."""
        if worker in self._idle and (worker.is_background or sum(not idle.is_background for idle in self._idle) > 1):
            self._idle.remove(worker)
            worker.stop()

    # -- the end of a task

    def _cancel(self, pending: PendingTask) -> None:
        if not pending.is_done:
            pending.cancel()
            self._abandon(pending)

    def _abandon(self, pending: PendingTask) -> None:
        """Takes the task out of its queue or, if it runs, has its worker killed unless it ends soon."""
        tasks = self._waiting.get(QueueKey(pending.flow, pending.is_long))
        if tasks is not None and pending in tasks:
            tasks.remove(pending)
        elif pending.worker is not None:
            self._loop.call_later(GRACE_S, self._kill, pending.worker, pending)

    def _kill(self, worker: Worker, pending: PendingTask) -> None:
        """Kills the worker, if it still runs this task."""
        if worker.pending is pending:
            self._detach_task(worker, is_killed=True)
            worker.stop()
