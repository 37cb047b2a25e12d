"""`run` calls a function in an interactive transaction, and retries it as long as that can help."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from typing import Any

import pytest

from tests.txstore.client.adapters import NOT_OPEN, lost, sent_ops
from tests.txstore.client.fake_node import FakeNode, aborted_status, accepts_begin, closes, refused, runs_statements
from txstore.client.submission import MIN_ATTEMPT_S
from txstore.errors import (
    BadRequest,
    Conflict,
    ConflictInfo,
    ConstraintViolation,
    OutcomeUnknown,
    StoreError,
    Unavailable,
)
from txstore.protocol.messages import BeginRequest

MakeNode = Callable[..., FakeNode]
RunScenario = Callable[..., Any]


@pytest.mark.usefixtures("no_latency")
def test_run_commits_and_returns_the_result_of_the_function(node: MakeNode, run_scenario: RunScenario) -> None:
    n1 = node(1)

    async def transfer(txn: Any, source: int, amount: int = 0) -> int:
        found: int = (await txn.execute("UPDATE", [source + amount])).rows[0][1]
        return found

    async def scenario(cluster: Any) -> None:
        assert await cluster.run(transfer, 1, amount=10, timeout=3.0) == 11

    run_scenario([n1], scenario)
    assert sent_ops(n1) == [("run", 1), ("commit", 2)]


@pytest.mark.parametrize("error", [Conflict("wounded"), NOT_OPEN])
@pytest.mark.parametrize("at", ["statement", "commit"])
def test_a_retry_keeps_the_priority_of_the_first_attempt(
    node: MakeNode, run_scenario: RunScenario, error: StoreError, at: str
) -> None:
    n1 = node(1, txn_status=aborted_status)
    n1.txn_script = (
        [refused(error)] * 2 + [runs_statements]
        if at == "statement"
        else [runs_statements, refused(error), runs_statements, refused(error), runs_statements]
    )

    async def work(txn: Any) -> None:
        await txn.execute("UPDATE")

    async def scenario(cluster: Any) -> None:
        await cluster.run(work)

    run_scenario([n1], scenario)
    priorities = [each.priority for each in n1.received if isinstance(each, BeginRequest)]
    assert (priorities[0], len(priorities), priorities[1] == priorities[2] != "") == ("", 3, True)
    assert sent_ops(n1)[-2:] == [("run", 1), ("commit", 2)]


def test_a_retry_uses_the_priority_from_the_error(node: MakeNode, run_scenario: RunScenario) -> None:
    n1 = node(1)
    n1.txn_script = [refused(Conflict("wounded", detail={"age": "cd" * 20})), runs_statements]

    async def work(txn: Any) -> None:
        await txn.execute("UPDATE")

    async def scenario(cluster: Any) -> None:
        await cluster.run(work)

    run_scenario([n1], scenario)
    assert [each.priority for each in n1.received if isinstance(each, BeginRequest)] == ["", "cd" * 20]


LOCK_TIMEOUT = Conflict("its time was up", conflict=ConflictInfo(cause="timed_out", waited_ms=5_000))


@pytest.mark.usefixtures("no_latency")
@pytest.mark.parametrize(
    "error", [ConstraintViolation("there is one"), LOCK_TIMEOUT, ValueError("a fault of the function")]
)
def test_an_error_that_a_retry_cannot_fix_rolls_back_and_is_raised(
    node: MakeNode, run_scenario: RunScenario, error: Exception
) -> None:
    n1 = node(1)

    async def work(txn: Any) -> None:
        await txn.execute("UPDATE")
        raise error

    async def scenario(cluster: Any) -> None:
        with pytest.raises(type(error)):
            await cluster.run(work)

    run_scenario([n1], scenario)
    assert sent_ops(n1) == [("run", 1), ("rollback", 0)]


@pytest.mark.usefixtures("no_latency")
@pytest.mark.parametrize("before", [[], [lost]], ids=["", "after a resent request"])
def test_a_function_that_exceeds_its_timeout_leaves_no_locks(
    node: MakeNode, run_scenario: RunScenario, env: Any, before: list[Any]
) -> None:
    n1 = node(1)
    n1.txn_script = [*before, runs_statements]

    async def work(txn: Any) -> None:
        await txn.execute("UPDATE")
        env.sleeps.append(9.0)

    async def scenario(cluster: Any) -> None:
        with pytest.raises(Unavailable, match="takes longer than its timeout"):
            await cluster.run(work, timeout=2.0)

    run_scenario([n1], scenario)
    assert sent_ops(n1) == [("run", 1)] * (len(before) + 1) + [("rollback", 0)]


def test_a_lock_timeout_is_retried_if_the_caller_has_time_left(node: MakeNode, run_scenario: RunScenario) -> None:
    n1 = node(1)
    n1.txn_script = [refused(LOCK_TIMEOUT), runs_statements]

    async def work(txn: Any) -> None:
        await txn.execute("UPDATE")

    async def scenario(cluster: Any) -> None:
        await cluster.run(work, timeout=30.0)

    run_scenario([n1], scenario)
    assert sent_ops(n1) == [("run", 1), ("run", 1), ("commit", 2)]


def test_a_function_is_retried_if_its_commit_was_fenced(node: MakeNode, run_scenario: RunScenario) -> None:
    n1 = node(1, txn_status=aborted_status)
    n1.txn_script = [lost, refused(NOT_OPEN), runs_statements]

    async def work(txn: Any) -> str:
        return "done"

    async def scenario(cluster: Any) -> None:
        assert await cluster.run(work) == "done"

    run_scenario([n1], scenario)
    assert len({each.id for each in n1.txn_requests}) == 2


def run_always_wounded(node: MakeNode, run_scenario: RunScenario) -> FakeNode:
    """Runs a function for two seconds against a node that wounds every attempt."""
    n1 = node(1)
    n1.txn_script = [refused(Conflict("wounded"))]

    async def work(txn: Any) -> None:
        await txn.execute("UPDATE")

    async def scenario(cluster: Any) -> None:
        with pytest.raises(Conflict):
            await cluster.run(work, timeout=2.0)

    run_scenario([n1], scenario)
    return n1


@pytest.mark.usefixtures("no_latency")
def test_retries_end_at_the_timeout(node: MakeNode, run_scenario: RunScenario) -> None:
    assert len(run_always_wounded(node, run_scenario).txn_requests) > 5


def test_a_node_that_closes_at_once_costs_only_one_try(node: MakeNode, run_scenario: RunScenario) -> None:
    n1 = node(1, greet=closes)
    n2 = node(2)

    async def scenario(cluster: Any) -> None:
        async with cluster.transaction() as txn:
            await txn.execute("UPDATE")

    run_scenario([n1, n2], scenario)
    assert sent_ops(n2) == [("run", 1), ("commit", 2)]


@pytest.mark.usefixtures("no_latency")
def test_retries_back_off_exponentially_with_jitter_within_the_timeout(
    node: MakeNode, run_scenario: RunScenario, env: Any
) -> None:
    chances = itertools.cycle([0.0, 0.999, 0.5])
    env.random = lambda: next(chances)
    run_always_wounded(node, run_scenario)
    sleeps = env.sleeps
    limit = [min(0.005 * 2**tries, 0.25) for tries in range(len(sleeps))]
    shares = [slept / longest for slept, longest in zip(sleeps, limit, strict=True)]
    assert len(sleeps) > 8
    assert {round(share, 4) for share in shares} == {0.5, 0.75, 0.9995}
    assert sum(sleeps) <= 2.0 - MIN_ATTEMPT_S


@pytest.mark.parametrize("is_known", [True, False])
def test_a_lost_commit_is_resolved_without_running_the_function_again(
    node: MakeNode, run_scenario: RunScenario, is_known: bool
) -> None:
    n1 = node(1) if is_known else node(1, txn_status=lambda lookup: Unavailable("no leader"))
    n1.txn_script = [runs_statements, lost, refused(NOT_OPEN)]
    calls: list[str] = []

    async def work(txn: Any) -> str:
        calls.append(txn.id)
        await txn.execute("UPDATE")
        return "done"

    async def scenario(cluster: Any) -> None:
        if is_known:
            assert await cluster.run(work) == "done"
        else:
            with pytest.raises(OutcomeUnknown) as caught:
                await cluster.run(work)
            assert caught.value.info.transaction == calls[0]

    run_scenario([n1], scenario)
    assert len(calls) == 1
    assert {(lookup.id, lookup.fence) for lookup in n1.lookups} == {(calls[0], True)}


def test_a_retry_drops_a_priority_that_has_become_too_old(node: MakeNode, run_scenario: RunScenario) -> None:
    n1 = node(1)
    n1.begin = [accepts_begin, refused(BadRequest("the age is older than a transaction may become")), accepts_begin]
    n1.txn_script = [refused(Conflict("wounded", detail={"age": "cd" * 32})), runs_statements]

    async def work(txn: Any) -> None:
        await txn.execute("UPDATE")

    async def scenario(cluster: Any) -> None:
        await cluster.run(work)

    run_scenario([n1], scenario)
    assert [each.priority for each in n1.received if isinstance(each, BeginRequest)] == ["", "cd" * 32, ""]
