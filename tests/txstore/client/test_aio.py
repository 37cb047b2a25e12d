"""Tests cancellation and changing event loops, which only concern the async client."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import Callable, Coroutine
from typing import Any

import pytest
import uvloop

from tests.support.certificates import SECRET
from tests.support.waiting import TIMEOUT_S
from tests.txstore.client.fake_node import (
    FakeNode,
    closes_after_id,
    failed,
    hangs,
    responds,
    silent,
    silent_after_id,
)
from txstore.client import aio
from txstore.client.pool import MAX_DIALS
from txstore.errors import Unavailable

MakeNode = Callable[..., FakeNode]
RunScenario = Callable[[Callable[[], Coroutine[Any, Any, None]]], None]


@pytest.fixture(params=[asyncio.new_event_loop, uvloop.new_event_loop], ids=["asyncio", "uvloop"])
def run_scenario(request: pytest.FixtureRequest) -> RunScenario:
    """Runs a scenario on each kind of loop. An error that reaches the loop's exception handler also fails the test."""

    def run(scenario: Callable[[], Coroutine[Any, Any, None]]) -> None:
        unhandled: list[dict[str, Any]] = []
        with asyncio.Runner(loop_factory=request.param) as runner:
            runner.get_loop().set_exception_handler(lambda _, context: unhandled.append(context))
            runner.run(asyncio.wait_for(scenario(), 60))
        assert unhandled == []

    return run


def connect(*nodes: FakeNode, **options: Any) -> aio.AsyncCluster:
    addresses = ",".join("{}:{}".format(*each.address) for each in nodes)
    return aio.AsyncCluster.connect(
        addresses, **{"secret": SECRET, "timeout": TIMEOUT_S, "connect_timeout": TIMEOUT_S, **options}
    )


async def until(node: FakeNode, condition: Callable[[FakeNode], bool]) -> None:
    await asyncio.to_thread(node.until, condition)


def no_answer(lookup: object) -> None:
    """Leaves the request about the status unanswered."""


def has_calls(node: FakeNode) -> bool:
    return len(node.calls) > 0


# The points at which a call is cancelled: (node options, script, condition that the call has got there).
STEPS: dict[str, tuple[dict[str, Any], list[Any], Callable[[FakeNode], bool]]] = {
    "greeting": ({"greet": hangs}, [], lambda node: node.connections > 0),
    "before the name": ({}, [silent], has_calls),
    "after the name": ({}, [silent_after_id], has_calls),
    "at the fence": ({"txn_status": no_answer}, [closes_after_id], lambda node: len(node.lookups) > 0),
    "between attempts": ({}, [failed(Unavailable("later"))], lambda node: len(node.calls) > 3),
}


@pytest.mark.parametrize("step", STEPS)
def test_a_call_that_is_cancelled_ends_at_once_and_leaves_nothing_behind(
    node: MakeNode, run_scenario: RunScenario, step: str
) -> None:
    options, script, is_reached = STEPS[step]
    n1 = node(1, *script, **options)

    async def scenario() -> None:
        async with connect(n1, max_connections=1, connect_timeout=30.0) as cluster:
            task = asyncio.create_task(cluster.execute("UPDATE"))
            await until(n1, is_reached)
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task
            await until(n1, lambda _: n1.open_connections <= (step == "between attempts"))
            n1.script = [responds]
            n1.greet = None
            assert (await cluster.execute("SELECT 1")).row_count == 1

    run_scenario(scenario)


def test_a_cancelled_call_does_not_mark_the_node_as_failed(node: MakeNode, run_scenario: RunScenario) -> None:
    n1 = node(1, silent, responds)
    n2 = node(2)

    async def scenario() -> None:
        async with connect(n1, n2) as cluster:
            for n1.script in ([silent], [responds]):
                tasks = [asyncio.create_task(cluster.execute("SELECT 1")) for _ in range(2)]
                await until(n1, has_calls)
                await asyncio.wait(tasks, timeout=0.1)
                for task in tasks:
                    task.cancel()
            first = [(await cluster.execute("SELECT 1")).rows[0][0] for _ in range(6)]
            assert first.count(1) == 3

    run_scenario(scenario)


def test_a_call_that_is_cancelled_in_the_queue_is_not_served(node: MakeNode, run_scenario: RunScenario) -> None:
    n1 = node(1, silent_after_id, responds)

    async def scenario() -> None:
        async with connect(n1, max_connections=1) as cluster:
            first, second, third = (asyncio.create_task(cluster.execute("UPDATE")) for _ in range(3))
            await until(n1, has_calls)
            second.cancel()
            first.cancel()
            assert (await third).row_count == 1
            assert len(n1.calls) == 2
            with pytest.raises(asyncio.CancelledError):
                await second

    run_scenario(scenario)


def test_a_call_that_is_cancelled_just_as_its_turn_comes_passes_it_on(
    node: MakeNode, run_scenario: RunScenario
) -> None:
    n1 = node(1, silent_after_id, responds)

    async def scenario() -> None:
        async with connect(n1, max_connections=1) as cluster:
            first, second, third = (asyncio.create_task(cluster.execute("UPDATE")) for _ in range(3))
            await until(n1, has_calls)
            first.cancel()
            await asyncio.sleep(0)  # the first call leaves and wakes the second
            second.cancel()
            assert (await third).row_count == 1

    run_scenario(scenario)


def test_a_time_limit_around_a_call_cancels_it(node: MakeNode, run_scenario: RunScenario) -> None:
    n1 = node(1, silent, responds)

    async def scenario() -> None:
        async with connect(n1) as cluster:
            call = asyncio.create_task(cluster.execute("UPDATE"))
            await until(n1, has_calls)
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0.1):
                    await call
            assert (await cluster.execute("UPDATE")).row_count == 1

    run_scenario(scenario)


def test_a_connection_that_ended_while_the_loop_was_busy_is_not_used(node: MakeNode, run_scenario: RunScenario) -> None:
    n1 = node(1)

    async def scenario() -> None:
        async with connect(n1) as cluster:
            await cluster.execute("UPDATE")
            n1.drop_connections()  # the loop does not run before the next call
            assert (await cluster.execute("UPDATE")).row_count == 1

    run_scenario(scenario)
    assert n1.lookups == []


def test_many_tasks_share_few_connections(node: MakeNode, run_scenario: RunScenario) -> None:
    n1 = node(1)
    n2 = node(2)

    async def scenario() -> None:
        async with connect(n1, n2, max_connections=2) as cluster:
            results = await asyncio.gather(*(cluster.execute("SELECT $1", [number]) for number in range(200)))
            assert [result.rows[0][1] for result in results] == list(range(200))

    run_scenario(scenario)
    assert (n1.connections, n2.connections) == (2, 2)


def test_large_requests_and_answers_are_transferred_in_pieces(node: MakeNode, run_scenario: RunScenario) -> None:
    n1 = node(1)

    async def scenario() -> None:
        async with connect(n1) as cluster:
            text = "x" * (4 << 20)
            assert (await cluster.execute("SELECT $1", [text])).rows[0][1] == text

    run_scenario(scenario)


def test_a_client_works_in_a_new_loop_after_its_loop_has_closed(node: MakeNode, run_scenario: RunScenario) -> None:
    n1 = node(1)
    cluster = connect(n1)

    async def scenario() -> None:
        assert (await cluster.execute("SELECT 1")).row_count == 1

    run_scenario(scenario)
    run_scenario(scenario)
    asyncio.run(cluster.close())
    gc.collect()  # a loop that is closed leaves its transports to the collector
    n1.until(lambda _: n1.open_connections == 0)
    assert n1.connections == 2


def test_a_client_refuses_another_loop_while_its_loop_is_open(node: MakeNode, run_scenario: RunScenario) -> None:
    cluster = connect(node(1))

    async def scenario() -> None:
        await cluster.execute("SELECT 1")

        def elsewhere() -> None:
            with pytest.raises(RuntimeError, match="another event loop"):
                asyncio.run(cluster.execute("SELECT 1"))

        await asyncio.to_thread(elsewhere)

    run_scenario(scenario)


def test_a_burst_of_calls_dials_only_a_few_times_at_once_and_shares_the_failure() -> None:
    class Counting(aio.AsyncioEnvironment):
        running = peak = refused = 0

        async def dial(self, address: tuple[str, int], seconds: float) -> aio.AsyncSocket:
            if address[1] == 1:
                self.refused += 1
                await asyncio.sleep(0)
                raise ConnectionRefusedError
            self.running += 1
            self.peak = max(self.peak, self.running)
            try:
                return await super().dial(address, seconds)
            finally:
                self.running -= 1

    async def burst() -> None:
        options = {"secret": SECRET, "timeout": TIMEOUT_S, "connect_timeout": TIMEOUT_S, "env": env}
        async with aio.AsyncCluster.connect("127.0.0.1:1,{}:{}".format(*node.address), **options) as cluster:
            await asyncio.gather(*(cluster.execute("SELECT 1") for _ in range(40)))

    node = FakeNode(1)
    env = Counting()
    try:
        asyncio.run(burst())
    finally:
        node.kill()
    assert (env.peak, env.refused) == (MAX_DIALS, MAX_DIALS)
