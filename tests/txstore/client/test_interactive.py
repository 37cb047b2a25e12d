"""Tests which requests an interactive transaction sends, in which order and to which node."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from tests.txstore.client.adapters import lost, run_with_client, sent_ops
from tests.txstore.client.environments import NoSleepAsyncio
from tests.txstore.client.fake_node import FakeNode, refused, runs_statements, silent, txn_id
from txstore.errors import BadRequest, ConstraintViolation, NotFound, Unavailable
from txstore.protocol.messages import BeginRequest

MakeNode = Callable[..., FakeNode]
RunScenario = Callable[..., Any]


@pytest.mark.usefixtures("no_latency")
def test_a_block_begins_sends_its_requests_in_order_and_commits(node: MakeNode, run_scenario: RunScenario) -> None:
    n1 = node(1)

    async def scenario(cluster: Any) -> None:
        async with cluster.transaction() as txn:
            assert txn.id == txn_id(1)
            assert (txn.info.idle_ms, txn.reply) == (30_000, None)
            assert (await txn.execute("UPDATE", [5])).rows == [[1, 5]]
            assert [row[1] for row in await txn.query("SELECT", [6])] == [6]
            assert len(await txn.execute_many([("A", []), ("B", {"x": 1}, 7)], expect_rows=1)) == 2
            await txn.savepoint("here")
            await txn.rollback_to("here")
        assert (txn.reply.state, txn.reply.commit_ts, txn.reply.id) == ("committed", 77, txn.id)

    run_scenario([n1], scenario)
    expected = [("run", 1), ("run", 2), ("run", 3), ("save", 4), ("back to", 5), ("commit", 6)]
    assert sent_ops(n1) == expected
    assert [each.expect_rows for each in n1.txn_requests[2].statements] == [1, 7]
    assert [each.name for each in n1.txn_requests] == ["", "", "", "here", "here", ""]
    assert all(3_000 < each.timeout_ms < 5_000 for each in n1.txn_requests)


async def fail_in_txn(cluster: Any) -> None:
    async with cluster.transaction() as txn:
        await txn.execute("UPDATE")
        raise ZeroDivisionError


@pytest.mark.usefixtures("no_latency")
def test_an_exception_rolls_back_and_propagates(node: MakeNode, run_scenario: RunScenario) -> None:
    n1 = node(1)

    async def scenario(cluster: Any) -> None:
        with pytest.raises(ZeroDivisionError):
            await fail_in_txn(cluster)

    run_scenario([n1], scenario)
    assert sent_ops(n1) == [("run", 1), ("rollback", 0)]


@pytest.mark.usefixtures("no_latency")
def test_a_failed_rollback_does_not_mask_the_exception(node: MakeNode, run_scenario: RunScenario) -> None:
    n1 = node(1)
    n1.txn_script = [runs_statements, refused(Unavailable("not now"))]

    async def scenario(cluster: Any) -> None:
        with pytest.raises(ZeroDivisionError):
            await fail_in_txn(cluster)

    run_scenario([n1], scenario)
    assert sent_ops(n1)[-1] == ("rollback", 0)


@pytest.mark.parametrize("end", ["commit", "rollback"])
def test_an_ended_transaction_refuses_further_calls(node: MakeNode, run_scenario: RunScenario, end: str) -> None:
    n1 = node(1)

    async def scenario(cluster: Any) -> None:
        async with cluster.transaction() as txn:
            await getattr(txn, end)()
            for call in (txn.execute("SELECT 1"), txn.savepoint("s"), txn.commit(), txn.rollback()):
                with pytest.raises(BadRequest, match=r"is committed|is rolled back"):
                    await call

    run_scenario([n1], scenario)
    assert [what for what, _ in sent_ops(n1)] == [end]


def test_use_before_begin_and_a_second_begin_are_refused(node: MakeNode, run_scenario: RunScenario) -> None:
    async def scenario(cluster: Any) -> None:
        txn = cluster.transaction()
        with pytest.raises(BadRequest, match="not begun"):
            await txn.execute("SELECT 1")
        await txn.begin()
        with pytest.raises(BadRequest, match="already begun"):
            await txn.begin()

    run_scenario([node(1)], scenario)


def test_the_caller_can_recover_from_a_failed_statement(node: MakeNode, run_scenario: RunScenario) -> None:
    n1 = node(1)
    n1.txn_script = [runs_statements, refused(ConstraintViolation("there is one")), runs_statements]

    async def scenario(cluster: Any) -> None:
        async with cluster.transaction() as txn:
            await txn.savepoint("s")
            with pytest.raises(ConstraintViolation):
                await txn.execute("INSERT")
            await txn.rollback_to("s")

    run_scenario([n1], scenario)
    assert sent_ops(n1) == [("save", 1), ("run", 2), ("back to", 3), ("commit", 4)]


def test_an_unsendable_statement_uses_no_sequence_number(node: MakeNode, run_scenario: RunScenario) -> None:
    n1 = node(1)

    async def scenario(cluster: Any) -> None:
        async with cluster.transaction() as txn:
            with pytest.raises(BadRequest):
                await txn.execute("SELECT $1", [object()])
            await txn.execute("SELECT 1")

    run_scenario([n1], scenario)
    assert sent_ops(n1) == [("run", 1), ("commit", 2)]


def test_requests_go_first_to_the_node_that_holds_the_transaction(node: MakeNode, run_scenario: RunScenario) -> None:
    n1 = node(1)
    n2 = node(2)
    n3 = node(3)

    async def scenario(cluster: Any) -> None:
        for _ in range(4):
            async with cluster.transaction() as txn:
                for _ in range(5):
                    await txn.execute("SELECT 1")

    run_scenario([n1, n2, n3], scenario)
    for each in (n1, n2, n3):
        assert {request.id for request in each.txn_requests} == {
            txn_id(message.request_id, each.number) for message in each.received if isinstance(message, BeginRequest)
        }


def test_begin_sends_the_given_priority(node: MakeNode, run_scenario: RunScenario) -> None:
    n1 = node(1)

    async def scenario(cluster: Any) -> None:
        async with cluster.transaction(priority="ab" * 20):
            pass

    run_scenario([n1], scenario)
    assert [each.priority for each in n1.received if isinstance(each, BeginRequest)] == ["ab" * 20]


def test_concurrent_calls_are_refused(node: MakeNode) -> None:
    n1 = node(1)
    n1.txn_script = [silent, runs_statements]

    async def scenario(cluster: Any) -> None:
        async with cluster.transaction() as txn:
            first = asyncio.create_task(txn.execute("SELECT 1"))
            await asyncio.to_thread(n1.until, lambda _: len(n1.txn_requests) == 1)
            with pytest.raises(BadRequest, match="under way"):
                await txn.execute("SELECT 2")
            first.cancel()
            await asyncio.wait([first])
            with pytest.raises(BadRequest, match="roll it back"):
                await txn.execute("SELECT 2")
            await txn.rollback()

    run_with_client("awaited", NoSleepAsyncio([]), [n1], scenario)
    assert sent_ops(n1) == [("run", 1), ("rollback", 0)]


# -- adopted transactions, which another program began


def test_requests_in_an_attached_transaction_have_no_sequence_number(node: MakeNode, run_scenario: RunScenario) -> None:
    n1 = node(1)
    n2 = node(2)

    async def scenario(cluster: Any) -> None:
        await cluster.transaction().begin()
        await cluster.transaction().begin()
        txn = cluster.attach(txn_id(5, 2))
        assert (await txn.execute("UPDATE", [1])).rows == [[2, 1]]
        await cluster.attach(txn.id).commit()

    run_scenario([n1, n2], scenario)
    assert (sent_ops(n1), sent_ops(n2)) == ([], [("run", 0), ("commit", 0)])


def test_a_lost_statement_in_an_attached_transaction_is_not_repeated(node: MakeNode, run_scenario: RunScenario) -> None:
    n1 = node(1)
    n2 = node(2)
    n1.txn_script = n2.txn_script = [lost]

    async def scenario(cluster: Any) -> None:
        with pytest.raises(Unavailable, match="roll it back") as caught:
            await cluster.attach(txn_id(5)).execute("UPDATE")
        assert not caught.value.info.retryable

    run_scenario([n1, n2], scenario)
    assert sent_ops(n1, n2) == [("run", 0)]


def test_a_lost_commit_of_an_attached_transaction_is_resolved(node: MakeNode, run_scenario: RunScenario) -> None:
    n1 = node(1)
    n1.txn_script = [lost]

    async def scenario(cluster: Any) -> None:
        assert (await cluster.attach(txn_id(5)).commit()).commit_ts == 99

    run_scenario([n1], scenario)
    assert sent_ops(n1) == [("commit", 0)]


@pytest.mark.parametrize("id", ["t1", "", "0f1e2d3c-4b5a-4978-8697-a6b5c4d3e2f1"])
def test_a_malformed_id_is_not_found(node: MakeNode, run_scenario: RunScenario, id: str) -> None:
    async def scenario(cluster: Any) -> None:
        with pytest.raises(NotFound):
            cluster.attach(id)

    run_scenario([node(1)], scenario)
