"""Tests how a node manages its worker processes."""

from __future__ import annotations

import asyncio
import os
import select
import signal
import socket
import subprocess
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import msgspec
import pytest

from nodes import fairness
from nodes.core.work import ReadRows
from nodes.sql.fragments import Fragment
from nodes.workers import pool, priority
from nodes.workers.pool import WorkerPool
from nodes.workers.priority import KEEP_PRIORITY, MAX_NICENESS, SESSION_NICENESS, ProcessHandle
from nodes.workers.tasks import BackendConnected, Maintenance, MergeRows, TaskResult, WorkerReady, WorkerTask, replies
from tests.support.waiting import TIMEOUT_S, eventually_async
from txstore.errors import StoreError
from txstore.protocol.frames import encode_frame
from txstore.protocol.versions import VersionScan

TASK = WorkerTask("", MergeRows([], {}))
SCAN = WorkerTask("", ReadRows([], 0))


@pytest.fixture(autouse=True)
def usual_priorities(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv(KEEP_PRIORITY)


class FakeForkServer:
    """A fork server whose workers the test plays, so that it decides when they are ready."""

    def __init__(self) -> None:
        self.forked: list[socket.socket] = []

    def fork_worker(self) -> socket.socket:
        ours, theirs = socket.socketpair()
        theirs.settimeout(TIMEOUT_S)
        self.forked.append(theirs)
        return ours


def send(worker: socket.socket, message: Any) -> None:
    worker.sendall(encode_frame(replies.encode(message)))


def test_a_task_that_times_out_before_a_worker_is_ready_never_starts() -> None:
    """A worker cannot be stopped before it has reported its process id, so it would keep working in vain."""

    async def scenario() -> None:
        fork_server = FakeForkServer()
        workers = WorkerPool(fork_server, asyncio.get_running_loop())  # type: ignore[arg-type]
        ended: list[StoreError | None] = []
        workers.submit(TASK, msgspec.Raw, 1, 0.05, lambda value, error: ended.append(error))
        await eventually_async(lambda: ended)
        assert ended[0] is not None
        assert ended[0].info.outcome == "did_not_happen"
        (worker,) = fork_server.forked
        worker.setblocking(False)
        with pytest.raises(BlockingIOError):
            worker.recv(1)  # the worker got no task, and its socket is still open

        value: list[Any] = []
        workers.submit(TASK, msgspec.Raw, 1, TIMEOUT_S, lambda answer, error: value.append(answer))
        send(worker, WorkerReady(os.getpid()))
        send(worker, TaskResult())
        await eventually_async(lambda: value)
        assert len(fork_server.forked) == 1, "the slow worker should serve the next task"

    asyncio.run(scenario())


def test_a_worker_that_ends_before_it_is_ready_is_replaced() -> None:
    async def scenario() -> None:
        fork_server = FakeForkServer()
        workers = WorkerPool(fork_server, asyncio.get_running_loop())  # type: ignore[arg-type]
        value: list[Any] = []
        workers.submit(TASK, msgspec.Raw, 1, TIMEOUT_S, lambda answer, error: value.append(answer))
        await eventually_async(lambda: fork_server.forked)
        fork_server.forked[0].close()
        await eventually_async(lambda: len(fork_server.forked) == 2)
        send(fork_server.forked[1], WorkerReady(os.getpid()))
        send(fork_server.forked[1], TaskResult())
        await eventually_async(lambda: value)

    asyncio.run(scenario())


def test_cancelled_tasks_leave_their_places_in_the_queue() -> None:
    async def scenario() -> None:
        workers = WorkerPool(FakeForkServer(), asyncio.get_running_loop())  # type: ignore[arg-type]

        def submit() -> Callable[[], None]:
            return workers.submit(TASK, msgspec.Raw, 1, TIMEOUT_S, lambda value, error: None)

        submit()  # no worker gets ready, so this task stays at the head of the queue
        for _ in range(10):
            cancel = submit()
            cancel()
        submit()
        assert workers.count_waiting() == 2

    asyncio.run(scenario())


def test_a_users_tasks_wait_however_many_there_are() -> None:
    async def scenario() -> None:
        workers = WorkerPool(FakeForkServer(), asyncio.get_running_loop())  # type: ignore[arg-type]
        ended: list[StoreError | None] = []
        for _ in range(1_000):
            workers.submit(TASK, msgspec.Raw, 1, TIMEOUT_S, lambda value, error: ended.append(error))
        await asyncio.sleep(0)
        assert (workers.count_waiting(), ended) == (1_000, [])

    asyncio.run(scenario())


class PoolHarness:
    """Runs a pool whose workers are real processes that sleep or compute, while the test speaks for them."""

    def __init__(self) -> None:
        self.fork_server = FakeForkServer()
        self.workers = WorkerPool(self.fork_server, asyncio.get_running_loop())  # type: ignore[arg-type]
        self.processes: list[subprocess.Popen[bytes]] = []
        self.answered: list[int] = []

    def submit(self, user: int) -> Callable[[], None]:
        return self.workers.submit(TASK, msgspec.Raw, user, TIMEOUT_S, lambda value, error: self.answered.append(user))

    async def new_worker(self, *command: str) -> socket.socket:
        await eventually_async(lambda: len(self.fork_server.forked) > len(self.processes))
        worker = self.fork_server.forked[len(self.processes)]
        self.processes.append(subprocess.Popen(command or ["sleep", "600"]))
        send(worker, WorkerReady(self.processes[-1].pid))
        return worker

    def is_lowered(self, number: int) -> bool:
        return os.getpriority(os.PRIO_PROCESS, self.processes[number].pid) == MAX_NICENESS

    def close(self) -> None:
        for process in self.processes:
            process.kill()
            process.wait()


async def gets_task(worker: socket.socket) -> None:
    await eventually_async(lambda: select.select([worker], [], [], 0)[0])
    assert worker.recv(1 << 16)


def test_a_long_task_lowers_its_worker_which_then_serves_only_heavy_users(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fairness, "WORKER_SHARE", 0.001)  # the user stays heavy for the rest of the test

    async def scenario() -> None:
        with closing(PoolHarness()) as harness:
            harness.submit(user=1)
            await gets_task(background := await harness.new_worker("sha256sum", "/dev/zero"))
            await eventually_async(lambda: harness.is_lowered(0))
            await asyncio.sleep(pool.LONG_CPU_S)
            send(background, TaskResult())
            await eventually_async(lambda: harness.answered == [1])

            harness.submit(user=2)
            await gets_task(await harness.new_worker())
            harness.submit(user=1)
            await gets_task(background)
            await asyncio.sleep(2 * pool.LONG_CPU_S)
            assert not harness.is_lowered(1), "a task that only waits keeps its priority"

    asyncio.run(scenario())


@pytest.mark.parametrize("share", [0.001, 1_000.0], ids=["users stay heavy", "users are light again at once"])
def test_long_tasks_wait_for_each_other_and_short_ones_pass_them(monkeypatch: pytest.MonkeyPatch, share: float) -> None:
    monkeypatch.setattr(fairness, "WORKER_SHARE", share)
    for name, value in {"MAX_WORKERS": 3, "MAX_BACKGROUND": 2, "MAX_LONG": 1, "SCHED_IDLE_THRESHOLD": 1}.items():
        monkeypatch.setattr(pool, name, value)

    async def scenario() -> None:
        with closing(PoolHarness()) as harness:
            harness.submit(user=1)
            await gets_task(background := await harness.new_worker("sha256sum", "/dev/zero"))
            await eventually_async(lambda: os.sched_getscheduler(harness.processes[0].pid) == os.SCHED_IDLE)
            harness.submit(user=2)
            await gets_task(await harness.new_worker("sha256sum", "/dev/zero"))
            await eventually_async(lambda: harness.processes[1].poll() == -signal.SIGKILL)
            await asyncio.sleep(2 * fairness.REPAY_INTERVAL_S)

            harness.submit(user=2)
            await gets_task(short := await harness.new_worker())
            send(short, TaskResult())
            await eventually_async(lambda: harness.answered == [2])
            assert harness.workers.count_waiting() == 1
            send(background, TaskResult())
            await gets_task(background)
            send(background, TaskResult())
            await eventually_async(lambda: harness.answered == [2, 1, 2])

    asyncio.run(scenario())


@pytest.mark.parametrize(("flows", "light_after_s"), [(1, 1.5), (10, 15.0)])
def test_usage_decays_more_slowly_with_more_flows(flows: int, light_after_s: float) -> None:
    usage = fairness.WorkerUsage(0.0)
    for flow in range(flows):
        usage.charge(flow, 1.0, 0.0)
    usage.pay(light_after_s - 0.1)
    assert all(map(usage.is_heavy, range(flows)))
    usage.pay(light_after_s + 0.1)
    assert not any(map(usage.is_heavy, range(flows)))


def test_an_interactive_flow_stays_light_among_thirty_heavy_ones() -> None:
    usage = fairness.WorkerUsage(0.0)
    for second in range(100):
        for flow in range(30):
            usage.charge(flow, 1.0, second)
        usage.charge("interactive", 0.015, second)
        assert usage.is_heavy(0)
        assert not usage.is_heavy("interactive")


@pytest.mark.parametrize("ends_in_time", [True, False])
def test_an_abandoned_task_costs_its_worker_only_if_it_runs_on(ends_in_time: bool) -> None:
    async def scenario() -> None:
        with closing(PoolHarness()) as harness:
            cancel = harness.submit(user=1)
            await gets_task(worker := await harness.new_worker())
            cancel()
            if ends_in_time:
                send(worker, TaskResult())
            await eventually_async(lambda: not harness.workers.count_busy())
            await asyncio.sleep(2 * pool.GRACE_S)
            if ends_in_time:
                assert harness.processes[0].poll() is None
            else:
                assert harness.processes[0].wait(30) == -signal.SIGKILL
            assert harness.answered == []

    asyncio.run(scenario())


def test_a_users_scans_do_not_hold_up_that_users_other_tasks() -> None:
    async def scenario() -> None:
        with closing(PoolHarness()) as harness:
            for _ in range(5):
                harness.workers.submit(SCAN, msgspec.Raw, 1, TIMEOUT_S, lambda value, error: None)
            for _ in range(pool.MAX_PER_FLOW):
                await gets_task(await harness.new_worker())
            harness.submit(user=1)
            await gets_task(worker := await harness.new_worker())
            send(worker, TaskResult())
            await eventually_async(lambda: harness.answered == [1])
            assert harness.workers.count_waiting() == 5 - pool.MAX_PER_FLOW

    asyncio.run(scenario())


def test_the_schema_maintenance_does_not_make_a_task_long(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pool, "MAINTENANCE_ALLOWANCE_S", TIMEOUT_S)

    async def scenario() -> None:
        with closing(PoolHarness()) as harness:
            harness.submit(user=1)
            await gets_task(worker := await harness.new_worker("sh", "-c", "kill -STOP $$; exec sha256sum /dev/zero"))
            send(worker, Maintenance(begins=True))
            os.waitpid(harness.processes[0].pid, os.WUNTRACED)
            await asyncio.sleep(pool.POLL_INTERVAL_S)
            harness.processes[0].send_signal(signal.SIGCONT)
            await eventually_async(lambda: ProcessHandle(harness.processes[0].pid).cpu_delta_s() > 2 * pool.LONG_CPU_S)
            assert not harness.is_lowered(0)
            send(worker, Maintenance(begins=False))
            await eventually_async(lambda: harness.is_lowered(0))

    asyncio.run(scenario())


def test_a_statement_that_sleeps_is_long_and_one_that_cannot_run_is_not(monkeypatch: pytest.MonkeyPatch) -> None:
    """A stopped process stands for one that waits for the CPU: it uses none, but it does not sleep."""
    monkeypatch.setattr(pool, "LONG_SLEEP_S", 0.2)

    async def scenario() -> None:
        with closing(PoolHarness()) as harness:
            harness.submit(user=1)
            await gets_task(worker := await harness.new_worker())
            harness.processes.append(session := subprocess.Popen(["sleep", "600"]))
            session.send_signal(signal.SIGSTOP)
            os.waitpid(session.pid, os.WUNTRACED)
            send(worker, BackendConnected(session.pid))
            await asyncio.sleep(3 * pool.LONG_SLEEP_S)
            assert not harness.is_lowered(0)
            session.send_signal(signal.SIGCONT)
            await eventually_async(lambda: harness.is_lowered(0))

    asyncio.run(scenario())


def test_a_worker_that_waits_after_its_session_has_ended_is_long(monkeypatch: pytest.MonkeyPatch) -> None:
    """A worker closes its session before it waits for the database of its user's catalog queries."""
    monkeypatch.setattr(pool, "LONG_SLEEP_S", 0.2)

    async def scenario() -> None:
        with closing(PoolHarness()) as harness:
            harness.submit(user=1)
            await gets_task(worker := await harness.new_worker())
            with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as session:
                send(worker, BackendConnected(session.pid))
                send(worker, TaskResult())
                await eventually_async(lambda: len(harness.answered) == 1)
            harness.submit(user=1)
            await gets_task(worker)
            await eventually_async(lambda: harness.is_lowered(0))

    asyncio.run(scenario())


def test_under_contention_a_warm_worker_is_kept_for_interactive_users(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pool, "CONTENTION_USERS", 1)

    async def scenario() -> None:
        with closing(PoolHarness()) as harness, subprocess.Popen(["cat"], stdin=subprocess.PIPE) as session:
            harness.submit(user=1)
            await gets_task(warm := await harness.new_worker())
            send(warm, BackendConnected(session.pid))
            for count in range(1, fairness.INTERACTIVE_TASKS + 1):
                send(warm, TaskResult())
                await eventually_async(lambda count=count: len(harness.answered) == count)
                harness.submit(user=1)
                await gets_task(warm)
            send(warm, TaskResult())
            await eventually_async(lambda: not harness.workers.count_busy())

            harness.submit(user=2)
            await gets_task(await harness.new_worker())
            harness.submit(user=1)
            await gets_task(warm)

    asyncio.run(scenario())


def test_the_new_tasks_of_many_users_take_turns_at_the_normal_priority(monkeypatch: pytest.MonkeyPatch) -> None:
    """A stopped process stands for a task that waits for the CPU. A task that sleeps leaves its turn to the next."""
    monkeypatch.setattr(pool, "MAX_FOREGROUND", 1)

    async def scenario() -> None:
        with closing(PoolHarness()) as harness:
            for user in range(1, pool.CONTENTION_USERS + 2):
                harness.submit(user)
            await gets_task(first := await harness.new_worker("sh", "-c", "kill -STOP $$; exec sleep 600"))
            os.waitpid(harness.processes[0].pid, os.WUNTRACED)
            await asyncio.sleep(4 * pool.POLL_INTERVAL_S)
            assert (harness.workers.count_busy(), len(harness.fork_server.forked)) == (1, 1)
            send(first, TaskResult())
            await gets_task(first)
            assert harness.workers.count_busy() == 1
            harness.processes[0].send_signal(signal.SIGCONT)
            await gets_task(await harness.new_worker())

    asyncio.run(scenario())


def test_a_worker_is_demoted_under_contention_and_replaced_afterwards(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pool, "CONTENTION_USERS", 2)
    monkeypatch.setattr(pool, "LONG_SLEEP_S", TIMEOUT_S)

    async def scenario() -> None:
        with closing(PoolHarness()) as harness:
            harness.submit(user=1)
            await gets_task(background := await harness.new_worker("sha256sum", "/dev/zero"))
            await eventually_async(lambda: harness.is_lowered(0))
            harness.submit(user=2)
            await gets_task(demoted := await harness.new_worker())
            assert os.getpriority(os.PRIO_PROCESS, harness.processes[1].pid) == priority.CONTENDED_NICENESS
            assert harness.workers.has_heavy_load()

            background.close()
            await eventually_async(lambda: harness.answered)
            assert not harness.workers.has_heavy_load()
            send(demoted, TaskResult())
            await eventually_async(harness.processes[1].poll)
            assert harness.answered == [1, 2]

    asyncio.run(scenario())


def test_an_exempt_flow_gets_no_demoted_worker(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pool, "CONTENTION_USERS", 2)
    monkeypatch.setattr(pool, "LONG_SLEEP_S", TIMEOUT_S)
    monkeypatch.setattr(WorkerPool, "_is_exempt", lambda _, flow: flow.user == 3)

    async def scenario() -> None:
        with closing(PoolHarness()) as harness:
            harness.submit(user=1)
            await gets_task(await harness.new_worker("sha256sum", "/dev/zero"))
            await eventually_async(lambda: harness.is_lowered(0))
            harness.submit(user=2)
            await gets_task(demoted := await harness.new_worker())
            send(demoted, TaskResult())
            await eventually_async(lambda: harness.answered)
            harness.submit(user=3)
            await gets_task(await harness.new_worker())
            assert os.getpriority(os.PRIO_PROCESS, harness.processes[2].pid) == os.getpriority(os.PRIO_PROCESS, 0)

    asyncio.run(scenario())


def test_only_a_task_that_is_not_short_yields_to_the_node(monkeypatch: pytest.MonkeyPatch) -> None:
    written: list[int] = []
    monkeypatch.setattr(ProcessHandle, "_set_session_priority", lambda _, niceness: written.append(niceness))
    monkeypatch.setattr(pool, "LONG_CPU_S", TIMEOUT_S)
    monkeypatch.setattr(fairness.WorkerUsage, "is_interactive", lambda _, flow: flow.user == 2)

    async def scenario() -> None:
        with closing(PoolHarness()) as harness:
            harness.submit(user=1)
            await gets_task(worker := await harness.new_worker("sha256sum", "/dev/zero"))
            await eventually_async(lambda: written == [SESSION_NICENESS])
            harness.processes[0].send_signal(signal.SIGSTOP)
            send(worker, TaskResult())
            await eventually_async(lambda: harness.answered)
            harness.submit(user=2)
            await gets_task(worker)
            assert written == [SESSION_NICENESS, 0]

    asyncio.run(scenario())


def test_lowering_a_process_leaves_the_session_of_others_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    written: list[str] = []
    monkeypatch.setattr(Path, "write_text", lambda file, text: written.append(f"{file} {text}"))
    for has_own_session in (False, True):
        with subprocess.Popen(["cat"], stdin=subprocess.PIPE, start_new_session=has_own_session) as process:
            handle = ProcessHandle(process.pid)
            handle.set_yielding(True)
            handle.lower_priority()
            handle.set_yielding(False)
    assert written == [f"/proc/{process.pid}/autogroup {niceness}" for niceness in (SESSION_NICENESS, MAX_NICENESS)]


def test_an_operator_can_let_long_tasks_keep_their_priority(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(KEEP_PRIORITY, "1")
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        handle = ProcessHandle(process.pid)
        handle.lower_priority()
        handle.set_sched_idle()
        assert os.getpriority(os.PRIO_PROCESS, process.pid) == os.getpriority(os.PRIO_PROCESS, 0)
        assert os.sched_getscheduler(process.pid) != os.SCHED_IDLE


def test_an_abandoned_session_is_not_killed_for_wanting_the_cpu(monkeypatch: pytest.MonkeyPatch) -> None:
    """Killing it makes PostgreSQL start again, which delays every user. A starved session would end by itself."""
    monkeypatch.setattr(priority, "KILL_AFTER_S", priority.POLL_INTERVAL_S)
    monkeypatch.setattr(priority, "KILL_AFTER_CPU_S", 60.0)

    async def scenario() -> None:
        with closing(PoolHarness()) as harness:
            session = subprocess.Popen(["sh", "-c", "echo; while :; do :; done"], stdout=subprocess.PIPE)
            harness.processes.append(session)
            assert session.stdout.readline()
            priority.PostgresBackend(session.pid).abandon(asyncio.get_running_loop())
            await asyncio.sleep(4 * priority.POLL_INTERVAL_S)
            assert session.poll() is None
            session.send_signal(signal.SIGSTOP)
            await eventually_async(lambda: session.poll() == -signal.SIGKILL)

    asyncio.run(scenario())


def test_the_log_of_backups_neither_waits_for_a_full_backup_nor_loses_its_priority(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(fairness, "HEAVY_S", -1.0)  # every flow is heavy

    async def scenario() -> None:
        with closing(PoolHarness()) as harness:
            for after in (0, 0, 1):
                fragment = Fragment(0, "", [], [], [], False, versions=VersionScan("s1", after, 2))
                harness.workers.submit(
                    WorkerTask("", ReadRows([fragment], 2)), msgspec.Raw, 0, TIMEOUT_S, lambda *_: None
                )
                await gets_task(await harness.new_worker())
            await eventually_async(lambda: harness.is_lowered(0) and harness.is_lowered(1))
            assert not harness.is_lowered(2)

    asyncio.run(scenario())
