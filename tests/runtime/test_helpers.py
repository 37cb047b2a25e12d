"""Tests how a node manages its helper processes."""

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

from nodes.core.work import ReadRows
from nodes.workers import backend, debts, pool
from nodes.workers import helper as helper_module
from nodes.workers.pool import Helpers
from nodes.workers.priority import KEEP_PRIORITY, LOWEST, SESSION_NICENESS, Watched
from nodes.workers.tasks import Answer, Connected, MergeRows, Ready, Task, Upkeep, replies
from tests.support.waiting import TIMEOUT_S, eventually_async
from txstore.errors import StoreError
from txstore.protocol.frames import encode_frame

TASK = Task("", MergeRows([], {}))
SCAN = Task("", ReadRows([], 0))


@pytest.fixture(autouse=True)
def usual_priorities(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv(KEEP_PRIORITY)


class SlowNursery:
    """A nursery whose helpers the test plays, so that it decides when they are ready."""

    def __init__(self) -> None:
        self.born: list[socket.socket] = []

    def fork_helper(self) -> socket.socket:
        ours, theirs = socket.socketpair()
        theirs.settimeout(TIMEOUT_S)
        self.born.append(theirs)
        return ours


def say(helper: socket.socket, words: Any) -> None:
    helper.sendall(encode_frame(replies.encode(words)))


def test_a_task_that_times_out_before_a_helper_is_ready_never_starts() -> None:
    """A helper cannot be stopped before it has reported its process id, so it would keep working in vain."""

    async def scene() -> None:
        nursery = SlowNursery()
        helpers = Helpers(nursery, asyncio.get_running_loop())  # type: ignore[arg-type]
        ended: list[StoreError | None] = []
        helpers.ask(TASK, msgspec.Raw, 1, 0.05, lambda found, error: ended.append(error))
        await eventually_async(lambda: ended)
        assert ended[0] is not None
        assert ended[0].info.outcome == "did_not_happen"
        (helper,) = nursery.born
        helper.setblocking(False)
        with pytest.raises(BlockingIOError):
            helper.recv(1)  # the helper got no task, and its socket is still open

        found: list[Any] = []
        helpers.ask(TASK, msgspec.Raw, 1, TIMEOUT_S, lambda answer, error: found.append(answer))
        say(helper, Ready(os.getpid()))
        say(helper, Answer())
        await eventually_async(lambda: found)
        assert len(nursery.born) == 1, "the slow helper should serve the next task"

    asyncio.run(scene())


def test_a_helper_that_ends_before_it_is_ready_is_replaced() -> None:
    async def scene() -> None:
        nursery = SlowNursery()
        helpers = Helpers(nursery, asyncio.get_running_loop())  # type: ignore[arg-type]
        found: list[Any] = []
        helpers.ask(TASK, msgspec.Raw, 1, TIMEOUT_S, lambda answer, error: found.append(answer))
        await eventually_async(lambda: nursery.born)
        nursery.born[0].close()
        await eventually_async(lambda: len(nursery.born) == 2)
        say(nursery.born[1], Ready(os.getpid()))
        say(nursery.born[1], Answer())
        await eventually_async(lambda: found)

    asyncio.run(scene())


class Scene:
    """Runs a pool whose helpers are real processes that sleep or compute, while the test speaks for them."""

    def __init__(self) -> None:
        self.nursery = SlowNursery()
        self.helpers = Helpers(self.nursery, asyncio.get_running_loop())  # type: ignore[arg-type]
        self.processes: list[subprocess.Popen[bytes]] = []
        self.answered: list[int] = []

    def ask(self, user: int) -> Callable[[], None]:
        return self.helpers.ask(TASK, msgspec.Raw, user, TIMEOUT_S, lambda found, error: self.answered.append(user))

    async def new_helper(self, *command: str) -> socket.socket:
        await eventually_async(lambda: len(self.nursery.born) > len(self.processes))
        helper = self.nursery.born[len(self.processes)]
        self.processes.append(subprocess.Popen(command or ["sleep", "600"]))
        say(helper, Ready(self.processes[-1].pid))
        return helper

    def is_lowered(self, number: int) -> bool:
        return os.getpriority(os.PRIO_PROCESS, self.processes[number].pid) == LOWEST

    def close(self) -> None:
        for process in self.processes:
            process.kill()
            process.wait()


async def gets_task(helper: socket.socket) -> None:
    await eventually_async(lambda: select.select([helper], [], [], 0)[0])
    assert helper.recv(1 << 16)


def test_a_long_task_lowers_its_helper_which_then_serves_only_heavy_users(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(debts, "SHARE", 0.001)  # the user stays heavy for the rest of the test

    async def play() -> None:
        with closing(Scene()) as scene:
            scene.ask(user=1)
            await gets_task(low := await scene.new_helper("sha256sum", "/dev/zero"))
            await eventually_async(lambda: scene.is_lowered(0))
            await asyncio.sleep(pool.LONG_S)
            say(low, Answer())
            await eventually_async(lambda: scene.answered == [1])

            scene.ask(user=2)
            await gets_task(await scene.new_helper())
            scene.ask(user=1)
            await gets_task(low)
            await asyncio.sleep(2 * pool.LONG_S)
            assert not scene.is_lowered(1), "a task that only waits keeps its priority"

    asyncio.run(play())


@pytest.mark.parametrize("share", [0.001, 1_000.0], ids=["users stay heavy", "users are light again at once"])
def test_long_tasks_wait_for_each_other_and_short_ones_pass_them(monkeypatch: pytest.MonkeyPatch, share: float) -> None:
    monkeypatch.setattr(debts, "SHARE", share)
    for name, value in {"MOST": 3, "MAX_LOW": 2, "MAX_LONG": 1, "MANY_LOW": 1}.items():
        monkeypatch.setattr(pool, name, value)

    async def play() -> None:
        with closing(Scene()) as scene:
            scene.ask(user=1)
            await gets_task(low := await scene.new_helper("sha256sum", "/dev/zero"))
            await eventually_async(lambda: os.sched_getscheduler(scene.processes[0].pid) == os.SCHED_IDLE)
            scene.ask(user=2)
            await gets_task(await scene.new_helper("sha256sum", "/dev/zero"))
            await eventually_async(lambda: scene.processes[1].poll() == -signal.SIGKILL)
            await asyncio.sleep(2 * debts.EVERY_S)

            scene.ask(user=2)
            await gets_task(short := await scene.new_helper())
            say(short, Answer())
            await eventually_async(lambda: scene.answered == [2])
            assert scene.helpers.count_waiting() == 1
            say(low, Answer())
            await gets_task(low)
            say(low, Answer())
            await eventually_async(lambda: scene.answered == [2, 1, 2])

    asyncio.run(play())


@pytest.mark.parametrize(("debtors", "light_after_s"), [(1, 1.5), (10, 15.0)])
def test_debtors_share_the_time_that_pays_their_debts(debtors: int, light_after_s: float) -> None:
    owed = debts.Debts(0.0)
    for lane in range(debtors):
        owed.charge(lane, 1.0, 0.0)
    owed.pay(light_after_s - 0.1)
    assert all(map(owed.is_heavy, range(debtors)))
    owed.pay(light_after_s + 0.1)
    assert not any(map(owed.is_heavy, range(debtors)))


def test_a_modest_lane_stays_light_among_thirty_heavy_ones() -> None:
    owed = debts.Debts(0.0)
    for second in range(100):
        for lane in range(30):
            owed.charge(lane, 1.0, second)
        owed.charge("modest", 0.015, second)
        assert owed.is_heavy(0)
        assert not owed.is_heavy("modest")


@pytest.mark.parametrize("ends_in_time", [True, False])
def test_an_abandoned_task_costs_its_helper_only_if_it_runs_on(ends_in_time: bool) -> None:
    async def play() -> None:
        with closing(Scene()) as scene:
            cancel = scene.ask(user=1)
            await gets_task(helper := await scene.new_helper())
            cancel()
            if ends_in_time:
                say(helper, Answer())
            await eventually_async(lambda: not scene.helpers.count_busy())
            await asyncio.sleep(2 * pool.GRACE_S)
            if ends_in_time:
                assert scene.processes[0].poll() is None
            else:
                assert scene.processes[0].wait(30) == -signal.SIGKILL
            assert scene.answered == []

    asyncio.run(play())


def test_a_users_scans_do_not_hold_up_that_users_other_tasks() -> None:
    async def play() -> None:
        with closing(Scene()) as scene:
            for _ in range(5):
                scene.helpers.ask(SCAN, msgspec.Raw, 1, TIMEOUT_S, lambda found, error: None)
            for _ in range(pool.OF_ONE_LANE):
                await gets_task(await scene.new_helper())
            scene.ask(user=1)
            await gets_task(helper := await scene.new_helper())
            say(helper, Answer())
            await eventually_async(lambda: scene.answered == [1])
            assert scene.helpers.count_waiting() == 5 - pool.OF_ONE_LANE

    asyncio.run(play())


def test_the_upkeep_of_the_mirror_does_not_make_a_task_long(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(helper_module, "UPKEEP_S", TIMEOUT_S)

    async def play() -> None:
        with closing(Scene()) as scene:
            scene.ask(user=1)
            await gets_task(helper := await scene.new_helper("sh", "-c", "kill -STOP $$; exec sha256sum /dev/zero"))
            say(helper, Upkeep(begins=True))
            os.waitpid(scene.processes[0].pid, os.WUNTRACED)
            await asyncio.sleep(pool.WATCH_S)
            scene.processes[0].send_signal(signal.SIGCONT)
            await eventually_async(lambda: Watched(scene.processes[0].pid).count_cpu_s() > 2 * pool.LONG_S)
            assert not scene.is_lowered(0)
            say(helper, Upkeep(begins=False))
            await eventually_async(lambda: scene.is_lowered(0))

    asyncio.run(play())


def test_a_statement_that_sleeps_is_long_and_one_that_cannot_run_is_not(monkeypatch: pytest.MonkeyPatch) -> None:
    """A stopped process stands for one that waits for the CPU: it uses none, but it does not sleep."""
    monkeypatch.setattr(pool, "ASLEEP_S", 0.2)

    async def play() -> None:
        with closing(Scene()) as scene:
            scene.ask(user=1)
            await gets_task(helper := await scene.new_helper())
            scene.processes.append(session := subprocess.Popen(["sleep", "600"]))
            session.send_signal(signal.SIGSTOP)
            os.waitpid(session.pid, os.WUNTRACED)
            say(helper, Connected(session.pid))
            await asyncio.sleep(3 * pool.ASLEEP_S)
            assert not scene.is_lowered(0)
            session.send_signal(signal.SIGCONT)
            await eventually_async(lambda: scene.is_lowered(0))

    asyncio.run(play())


def test_a_helper_that_waits_after_its_session_has_ended_is_long(monkeypatch: pytest.MonkeyPatch) -> None:
    """A helper closes its session before it waits for the mirror of its user's catalog queries."""
    monkeypatch.setattr(pool, "ASLEEP_S", 0.2)

    async def play() -> None:
        with closing(Scene()) as scene:
            scene.ask(user=1)
            await gets_task(helper := await scene.new_helper())
            with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as session:
                say(helper, Connected(session.pid))
                say(helper, Answer())
                await eventually_async(lambda: len(scene.answered) == 1)
            scene.ask(user=1)
            await gets_task(helper)
            await eventually_async(lambda: scene.is_lowered(0))

    asyncio.run(play())


def test_in_a_crowd_a_warm_helper_is_kept_for_modest_users(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pool, "CROWD", 1)

    async def play() -> None:
        with closing(Scene()) as scene, subprocess.Popen(["cat"], stdin=subprocess.PIPE) as session:
            scene.ask(user=1)
            await gets_task(warm := await scene.new_helper())
            say(warm, Connected(session.pid))
            for count in range(1, debts.MODEST_TASKS + 1):
                say(warm, Answer())
                await eventually_async(lambda count=count: len(scene.answered) == count)
                scene.ask(user=1)
                await gets_task(warm)
            say(warm, Answer())
            await eventually_async(lambda: not scene.helpers.count_busy())

            scene.ask(user=2)
            await gets_task(await scene.new_helper())
            scene.ask(user=1)
            await gets_task(warm)

    asyncio.run(play())


def test_the_new_tasks_of_a_crowd_take_turns_at_the_normal_priority(monkeypatch: pytest.MonkeyPatch) -> None:
    """A stopped process stands for a task that waits for the CPU. A task that sleeps leaves its turn to the next."""
    monkeypatch.setattr(pool, "MAX_PRESSING", 1)

    async def play() -> None:
        with closing(Scene()) as scene:
            for user in range(1, pool.CROWD + 2):
                scene.ask(user)
            await gets_task(first := await scene.new_helper("sh", "-c", "kill -STOP $$; exec sleep 600"))
            await asyncio.sleep(4 * pool.WATCH_S)
            assert (scene.helpers.count_busy(), len(scene.nursery.born)) == (1, 1)
            say(first, Answer())
            await gets_task(first)
            assert scene.helpers.count_busy() == 1
            scene.processes[0].send_signal(signal.SIGCONT)
            await gets_task(await scene.new_helper())

    asyncio.run(play())


def test_lowering_a_process_leaves_the_session_of_others_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    written: list[str] = []
    monkeypatch.setattr(Path, "write_text", lambda file, text: written.append(f"{file} {text}"))
    for has_own_session in (False, True):
        with subprocess.Popen(["cat"], stdin=subprocess.PIPE, start_new_session=has_own_session) as process:
            Watched(process.pid).lower()
    assert written == [f"/proc/{process.pid}/autogroup {niceness}" for niceness in (SESSION_NICENESS, LOWEST)]


def test_an_operator_can_let_long_tasks_keep_their_priority(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(KEEP_PRIORITY, "1")
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        watched = Watched(process.pid)
        watched.lower()
        watched.starve()
        assert os.getpriority(os.PRIO_PROCESS, process.pid) == os.getpriority(os.PRIO_PROCESS, 0)
        assert os.sched_getscheduler(process.pid) != os.SCHED_IDLE


def test_an_abandoned_session_is_not_killed_for_wanting_the_cpu(monkeypatch: pytest.MonkeyPatch) -> None:
    """Killing it makes PostgreSQL start again, which delays every user. A starved session would end by itself."""
    monkeypatch.setattr(backend, "MAX_S", backend.LOOK_S)
    monkeypatch.setattr(backend, "MAX_CPU_S", 60.0)

    async def play() -> None:
        with closing(Scene()) as scene:
            session = subprocess.Popen(["sh", "-c", "echo; while :; do :; done"], stdout=subprocess.PIPE)
            scene.processes.append(session)
            assert session.stdout.readline()
            backend.Backend(session.pid).abandon(asyncio.get_running_loop())
            await asyncio.sleep(4 * backend.LOOK_S)
            assert session.poll() is None
            session.send_signal(signal.SIGSTOP)
            await eventually_async(lambda: session.poll() == -signal.SIGKILL)

    asyncio.run(play())
