"""`run` calls a function in an interactive transaction, and retries it as long as that can help."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from typing import Any

import pytest

from tests.client.blocks import GONE, asked, lost
from tests.client.fake_node import FakeNode, aborted_fate, closes, opened, ran, refused
from txstore.client.submission import LEAST_ATTEMPT_S
from txstore.errors import (
    BadRequest,
    Conflict,
    ConflictInfo,
    ConstraintViolation,
    OutcomeUnknown,
    StoreError,
    Unavailable,
)
from txstore.protocol.messages import Begin

MakeNode = Callable[..., FakeNode]
Play = Callable[..., Any]


def test_run_commits_and_returns_the_result_of_the_function(node: MakeNode, play: Play) -> None:
    n1 = node(1)

    async def transfer(txn: Any, source: int, amount: int = 0) -> int:
        found: int = (await txn.execute("UPDATE", [source + amount])).rows[0][1]
        return found

    async def scene(cluster: Any) -> None:
        assert await cluster.run(transfer, 1, amount=10, timeout=3.0) == 11

    play([n1], scene)
    assert asked(n1) == [("run", 1), ("commit", 2)]


@pytest.mark.parametrize("error", [Conflict("wounded"), GONE])
@pytest.mark.parametrize("at", ["statement", "commit"])
def test_a_retry_keeps_the_age_of_the_first_attempt(node: MakeNode, play: Play, error: StoreError, at: str) -> None:
    n1 = node(1, fate=aborted_fate)
    n1.within = [refused(error)] * 2 + [ran] if at == "statement" else [ran, refused(error), ran, refused(error), ran]

    async def work(txn: Any) -> None:
        await txn.execute("UPDATE")

    async def scene(cluster: Any) -> None:
        await cluster.run(work)

    play([n1], scene)
    ages = [each.age for each in n1.received if isinstance(each, Begin)]
    assert (ages[0], len(ages), ages[1] == ages[2] != "") == ("", 3, True)
    assert asked(n1)[-2:] == [("run", 1), ("commit", 2)]


def test_a_retry_uses_the_age_from_the_error(node: MakeNode, play: Play) -> None:
    n1 = node(1)
    n1.within = [refused(Conflict("wounded", detail={"age": "cd" * 20})), ran]

    async def work(txn: Any) -> None:
        await txn.execute("UPDATE")

    async def scene(cluster: Any) -> None:
        await cluster.run(work)

    play([n1], scene)
    assert [each.age for each in n1.received if isinstance(each, Begin)] == ["", "cd" * 20]


WAITED = Conflict("its time was up", conflict=ConflictInfo(cause="timed_out", waited_ms=5_000))


@pytest.mark.usefixtures("no_latency")
@pytest.mark.parametrize("error", [ConstraintViolation("there is one"), WAITED, ValueError("a fault of the function")])
def test_an_error_that_a_retry_cannot_fix_rolls_back_and_is_raised(
    node: MakeNode, play: Play, error: Exception
) -> None:
    n1 = node(1)

    async def work(txn: Any) -> None:
        await txn.execute("UPDATE")
        raise error

    async def scene(cluster: Any) -> None:
        with pytest.raises(type(error)):
            await cluster.run(work)

    play([n1], scene)
    assert asked(n1) == [("run", 1), ("rollback", 0)]


@pytest.mark.usefixtures("no_latency")
@pytest.mark.parametrize("before", [[], [lost]], ids=["", "after a resent request"])
def test_a_function_that_exceeds_its_timeout_leaves_no_locks(
    node: MakeNode, play: Play, surroundings: Any, before: list[Any]
) -> None:
    n1 = node(1)
    n1.within = [*before, ran]

    async def work(txn: Any) -> None:
        await txn.execute("UPDATE")
        surroundings.sleeps.append(9.0)

    async def scene(cluster: Any) -> None:
        with pytest.raises(Unavailable, match="takes longer than its timeout"):
            await cluster.run(work, timeout=2.0)

    play([n1], scene)
    assert asked(n1) == [("run", 1)] * (len(before) + 1) + [("rollback", 0)]


def test_a_lock_timeout_is_retried_if_the_caller_has_time_left(node: MakeNode, play: Play) -> None:
    n1 = node(1)
    n1.within = [refused(WAITED), ran]

    async def work(txn: Any) -> None:
        await txn.execute("UPDATE")

    async def scene(cluster: Any) -> None:
        await cluster.run(work, timeout=30.0)

    play([n1], scene)
    assert asked(n1) == [("run", 1), ("run", 1), ("commit", 2)]


def test_a_function_is_retried_if_its_commit_was_fenced(node: MakeNode, play: Play) -> None:
    n1 = node(1, fate=aborted_fate)
    n1.within = [lost, refused(GONE), ran]

    async def work(txn: Any) -> str:
        return "done"

    async def scene(cluster: Any) -> None:
        assert await cluster.run(work) == "done"

    play([n1], scene)
    assert len({each.id for each in n1.asked}) == 2


def lose_for_ever(node: MakeNode, play: Play) -> FakeNode:
    """Runs a function for two seconds against a node that wounds every attempt."""
    n1 = node(1)
    n1.within = [refused(Conflict("wounded"))]

    async def work(txn: Any) -> None:
        await txn.execute("UPDATE")

    async def scene(cluster: Any) -> None:
        with pytest.raises(Conflict):
            await cluster.run(work, timeout=2.0)

    play([n1], scene)
    return n1


@pytest.mark.usefixtures("no_latency")
def test_retries_end_at_the_timeout(node: MakeNode, play: Play) -> None:
    assert len(lose_for_ever(node, play).asked) > 5


def test_a_node_that_closes_at_once_costs_only_one_try(node: MakeNode, play: Play) -> None:
    n1, n2 = node(1, greet=closes), node(2)

    async def scene(cluster: Any) -> None:
        async with cluster.transaction() as txn:
            await txn.execute("UPDATE")

    play([n1, n2], scene)
    assert asked(n2) == [("run", 1), ("commit", 2)]


@pytest.mark.usefixtures("no_latency")
def test_retries_back_off_exponentially_with_jitter_within_the_timeout(
    node: MakeNode, play: Play, surroundings: Any
) -> None:
    chances = itertools.cycle([0.0, 0.999, 0.5])
    surroundings.chance = lambda: next(chances)
    lose_for_ever(node, play)
    sleeps = surroundings.sleeps
    most = [min(0.005 * 2**tries, 0.25) for tries in range(len(sleeps))]
    shares = [slept / longest for slept, longest in zip(sleeps, most, strict=True)]
    assert len(sleeps) > 8
    assert {round(share, 4) for share in shares} == {0.5, 0.75, 0.9995}
    assert sum(sleeps) <= 2.0 - LEAST_ATTEMPT_S


@pytest.mark.parametrize("is_told", [True, False])
def test_a_lost_commit_is_resolved_without_running_the_function_again(
    node: MakeNode, play: Play, is_told: bool
) -> None:
    n1 = node(1) if is_told else node(1, fate=lambda question: Unavailable("no leader"))
    n1.within = [ran, lost, refused(GONE)]
    calls: list[str] = []

    async def work(txn: Any) -> str:
        calls.append(txn.id)
        await txn.execute("UPDATE")
        return "done"

    async def scene(cluster: Any) -> None:
        if is_told:
            assert await cluster.run(work) == "done"
        else:
            with pytest.raises(OutcomeUnknown) as caught:
                await cluster.run(work)
            assert caught.value.info.transaction == calls[0]

    play([n1], scene)
    assert len(calls) == 1
    assert {(question.id, question.fence) for question in n1.questions} == {(calls[0], True)}


def test_a_retry_drops_an_age_that_has_become_too_old(node: MakeNode, play: Play) -> None:
    n1 = node(1)
    n1.begin = [opened, refused(BadRequest("the age is older than a transaction may become")), opened]
    n1.within = [refused(Conflict("wounded", detail={"age": "cd" * 32})), ran]

    async def work(txn: Any) -> None:
        await txn.execute("UPDATE")

    async def scene(cluster: Any) -> None:
        await cluster.run(work)

    play([n1], scene)
    assert [each.age for each in n1.received if isinstance(each, Begin)] == ["", "cd" * 32, ""]
