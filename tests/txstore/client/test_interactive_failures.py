"""Tests what an interactive transaction reports when an answer or the transaction itself is lost."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from tests.txstore.client.adapters import NOT_OPEN, lost, sent_ops
from tests.txstore.client.fake_node import FakeNode, aborted_status, refused, runs_statements, txn_id
from txstore.errors import BadRequest, Conflict, OutcomeUnknown, StoreError, TransactionAborted, TxnOutcome, Unavailable

MakeNode = Callable[..., FakeNode]
RunScenario = Callable[..., Any]


@pytest.mark.parametrize("loss", [lost, refused(Unavailable("its node is not reached"))])
def test_a_lost_request_is_resent_to_another_node_with_the_same_number(
    node: MakeNode, run_scenario: RunScenario, loss: Any
) -> None:
    n1 = node(1)
    n2 = node(2)
    n1.txn_script = [loss]

    async def scenario(cluster: Any) -> None:
        txn = cluster.transaction()
        await txn.begin()
        assert (await txn.execute("UPDATE", [1])).rows == [[2, 1]]
        assert (await txn.commit()).commit_ts == 77

    n2.begin = [refused(Unavailable("later"))]
    run_scenario([n1, n2], scenario)
    assert sent_ops(n1)[0] == ("run", 1)
    assert sent_ops(n2) == [("run", 1), ("commit", 2)]


@pytest.mark.usefixtures("no_latency")
def test_the_client_eventually_gives_up_on_an_unreachable_gateway(node: MakeNode, run_scenario: RunScenario) -> None:
    n1 = node(1)
    n1.txn_script = [refused(Unavailable("its node is not reached"))]

    async def scenario(cluster: Any) -> None:
        async with cluster.transaction(timeout=60.0) as txn:
            with pytest.raises(Unavailable, match="cannot be reached"):
                await txn.execute("UPDATE")
            with pytest.raises(BadRequest, match="roll it back"):
                await txn.execute("UPDATE")
            n1.txn_script = [runs_statements]
            await txn.rollback()

    run_scenario([n1], scenario)
    assert set(sent_ops(n1)[:-1]) == {("run", 1)}
    assert 5 < len(sent_ops(n1)) < 30


@pytest.mark.parametrize("error", [Conflict("wounded", detail={"age": "ab" * 20}), NOT_OPEN])
def test_a_lost_transaction_raises_the_same_error_on_every_later_call(
    node: MakeNode, run_scenario: RunScenario, error: StoreError
) -> None:
    n1 = node(1)
    n1.txn_script = [runs_statements, refused(error)]

    async def scenario(cluster: Any) -> None:
        txn = cluster.transaction()
        await txn.begin()
        await txn.execute("UPDATE")
        for call in (txn.execute("UPDATE"), txn.execute("UPDATE"), txn.savepoint("s"), txn.commit()):
            with pytest.raises(type(error)) as caught:
                await call
            assert caught.value.info == error.info
        await txn.rollback()
        with pytest.raises(BadRequest):
            await txn.commit()

    run_scenario([n1], scenario)
    assert sent_ops(n1) == [("run", 1), ("run", 2)]


def test_any_error_with_a_priority_ends_the_transaction(node: MakeNode, run_scenario: RunScenario) -> None:
    n1 = node(1)
    n1.txn_script = [refused(Unavailable("no leader", detail={"age": "ab" * 20}))]

    async def scenario(cluster: Any) -> None:
        with pytest.raises(Unavailable, match="no leader"):
            async with cluster.transaction() as txn:
                await txn.execute("UPDATE")

    run_scenario([n1], scenario)
    assert sent_ops(n1) == [("run", 1)]


@pytest.mark.usefixtures("no_latency")
def test_only_rollback_is_allowed_after_a_statement_timed_out(node: MakeNode, run_scenario: RunScenario) -> None:
    n1 = node(1)
    n1.txn_script = [refused(Unavailable("its node did not answer by the deadline", retryable=False))]

    async def scenario(cluster: Any) -> None:
        async with cluster.transaction() as txn:
            with pytest.raises(Unavailable, match="did not answer"):
                await txn.execute("UPDATE")
            with pytest.raises(BadRequest, match="roll it back"):
                await txn.commit()
            n1.txn_script = [runs_statements]
            await txn.rollback()

    run_scenario([n1], scenario)
    assert set(sent_ops(n1)) == {("run", 1), ("rollback", 0)}


@pytest.mark.parametrize("error", [NOT_OPEN, Conflict("wounded"), TransactionAborted("it was idle", sqlstate="25P03")])
def test_rolling_back_a_lost_transaction_succeeds(node: MakeNode, run_scenario: RunScenario, error: StoreError) -> None:
    n1 = node(1)
    n1.txn_script = [runs_statements, refused(error)]

    async def scenario(cluster: Any) -> None:
        async with cluster.transaction() as txn:
            await txn.execute("UPDATE")
            await txn.rollback()

    run_scenario([n1], scenario)
    assert sent_ops(n1) == [("run", 1), ("rollback", 0)]


def test_a_lost_commit_is_resent(node: MakeNode, run_scenario: RunScenario) -> None:
    n1 = node(1)
    n1.txn_script = [runs_statements, lost, runs_statements]

    async def scenario(cluster: Any) -> None:
        async with cluster.transaction() as txn:
            await txn.execute("UPDATE")
        assert (txn.reply.commit_ts, txn.reply.shards) == (77, ["s1"])

    run_scenario([n1], scenario)
    assert sent_ops(n1) == [("run", 1), ("commit", 2), ("commit", 2)]
    assert n1.lookups == []


def test_a_commit_whose_node_forgot_it_is_settled_by_its_status(node: MakeNode, run_scenario: RunScenario) -> None:
    n1 = node(1)
    n1.txn_script = [lost, refused(NOT_OPEN)]

    async def scenario(cluster: Any) -> None:
        async with cluster.transaction() as txn:
            reply = await txn.commit()
        assert (reply.state, reply.commit_ts, reply.id, reply.results_lost) == ("committed", 99, txn.id, False)
        return txn.id

    id = run_scenario([n1], scenario)
    assert [(lookup.id, lookup.fence) for lookup in n1.lookups] == [(id, True)]


def test_a_commit_that_is_fenced_did_not_happen(node: MakeNode, run_scenario: RunScenario) -> None:
    n1 = node(1, txn_status=aborted_status)
    n1.txn_script = [refused(OutcomeUnknown("too late", transaction="x"))]

    async def scenario(cluster: Any) -> None:
        with pytest.raises(Unavailable) as caught:
            async with cluster.transaction() as txn:
                pass
        assert (caught.value.info.transaction, caught.value.info.outcome) == (txn.id, "did_not_happen")

    run_scenario([n1], scenario)
    assert sent_ops(n1) == [("commit", 1)]


def test_an_unresolvable_commit_raises_outcome_unknown(node: MakeNode, run_scenario: RunScenario) -> None:
    n1 = node(1, txn_status=lambda lookup: Unavailable("no leader"))
    n1.txn_script = [lost]

    async def scenario(cluster: Any) -> None:
        with pytest.raises(OutcomeUnknown) as caught:
            async with cluster.transaction() as txn:
                pass
        assert caught.value.info.transaction == txn.id

    run_scenario([n1], scenario)


@pytest.mark.parametrize("loss", [lost, refused(NOT_OPEN)])
def test_committing_a_forgotten_and_aborted_transaction_raises_aborted(
    node: MakeNode, run_scenario: RunScenario, loss: Any
) -> None:
    n1 = node(1, txn_status=aborted_status)
    n1.txn_script = [loss, refused(NOT_OPEN)]

    async def scenario(cluster: Any) -> None:
        with pytest.raises(TransactionAborted, match="no such transaction is open"):
            async with cluster.transaction():
                pass

    run_scenario([n1], scenario)
    assert len(n1.lookups) == 1


@pytest.mark.parametrize(
    ("status", "outcome"), [(aborted_status, "did_not_happen"), (lambda lookup: Unavailable("no leader"), "unknown")]
)
def test_a_statement_in_a_forgotten_transaction_of_another_client_gets_its_outcome_from_a_fence(
    node: MakeNode, run_scenario: RunScenario, status: Any, outcome: str
) -> None:
    n1 = node(1, txn_status=status)
    n1.txn_script = [refused(TransactionAborted("it is not open", sqlstate="25P01", outcome=TxnOutcome.UNKNOWN))]

    async def scenario(cluster: Any) -> None:
        with pytest.raises(TransactionAborted) as caught:
            await cluster.attach(txn_id(1)).execute("UPDATE")
        assert caught.value.info.outcome == outcome

    run_scenario([n1], scenario)
    assert {lookup.fence for lookup in n1.lookups} == {True}


def test_a_failed_transaction_may_go_back_to_a_savepoint(node: MakeNode, run_scenario: RunScenario) -> None:
    n1 = node(1)
    n1.txn_script = [refused(TransactionAborted("a statement failed", sqlstate="25P02")), runs_statements]

    async def scenario(cluster: Any) -> None:
        async with cluster.transaction() as txn:
            with pytest.raises(TransactionAborted):
                await txn.execute("UPDATE")
            await txn.rollback_to("s")

    run_scenario([n1], scenario)
    assert sent_ops(n1) == [("run", 1), ("back to", 2), ("commit", 3)]


@pytest.mark.parametrize("error", [TransactionAborted("a statement had failed"), Conflict("wounded")])
def test_a_refused_commit_ends_the_transaction(node: MakeNode, run_scenario: RunScenario, error: StoreError) -> None:
    n1 = node(1)
    n1.txn_script = [refused(error)]

    async def scenario(cluster: Any) -> None:
        with pytest.raises(type(error)):
            async with cluster.transaction():
                pass

    run_scenario([n1], scenario)
    assert sent_ops(n1) == [("commit", 1)]
    assert n1.lookups == []
