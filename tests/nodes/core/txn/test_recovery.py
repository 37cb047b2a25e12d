"""Tests where and when a prepared participant asks for a missing outcome."""

from __future__ import annotations

from nodes.core.host import GATEWAY
from nodes.core.txn.messages import InDoubt, InDoubtResponse, Outcome
from nodes.core.txn.participant.recovery import FIRST_REQUEST_TICKS, NEXT_REQUEST_TICKS, UNANSWERED_TICKS
from tests.nodes.core.txn.fakes import GATEWAY_NODE, ShardReplica, execute, new_id, update

TXN = new_id(2)
ABORTED = Outcome(TXN, False, 0, "c2")


def prepared() -> ShardReplica:
    """Returns a leader on which TXN is prepared."""
    shard = ShardReplica()
    shard.receive(execute(TXN, update(1, -10)))
    shard.apply()
    shard.host.sent.clear()
    return shard


def test_a_participant_in_doubt_asks_its_gateway_and_then_the_commit_group() -> None:
    shard = prepared()
    shard.advance(FIRST_REQUEST_TICKS - 1)
    assert shard.host.is_silent
    shard.advance(1)
    assert shard.host.sent == [(GATEWAY_NODE, GATEWAY, InDoubt(TXN, "s1", 1))]
    shard.advance(UNANSWERED_TICKS - 1)
    assert shard.host.to_leaders == []
    shard.advance(1)
    assert shard.host.to_leaders == [("c2", InDoubt(TXN, "s1", 1))]


def test_a_silent_commit_group_is_asked_again_soon() -> None:
    shard = prepared()
    shard.advance(FIRST_REQUEST_TICKS + 4 * UNANSWERED_TICKS)
    assert shard.host.to_leaders == [("c2", InDoubt(TXN, "s1", 1))] * 4
    assert len(shard.host.sent) == 1


def test_a_new_leader_asks_about_prepared_transactions_at_once() -> None:
    """The outcome may have gone to the previous leader, or the gateway may have crashed together with it."""
    shard = prepared().restarted()
    shard.advance(1)
    assert shard.host.sent == [(GATEWAY_NODE, GATEWAY, InDoubt(TXN, "s1", 1))]
    shard.advance(UNANSWERED_TICKS)
    assert shard.host.to_leaders == [("c2", InDoubt(TXN, "s1", 1))]


def test_a_new_leader_leaves_the_decision_to_a_gateway_that_is_deciding() -> None:
    shard = prepared().restarted()
    shard.advance(1)
    shard.receive(InDoubtResponse(TXN, "s1", True))
    shard.advance(NEXT_REQUEST_TICKS - 1)
    assert (len(shard.host.sent), shard.host.to_leaders) == (1, [])
    shard.advance(1)
    assert (len(shard.host.sent), shard.host.to_leaders) == (2, [])


def test_while_its_gateway_decides_the_gateway_is_asked_again() -> None:
    shard = prepared()
    shard.advance(FIRST_REQUEST_TICKS)
    for _ in range(3):
        shard.receive(InDoubtResponse(TXN, "s1", True))
        shard.advance(NEXT_REQUEST_TICKS)
    assert (len(shard.host.sent), shard.host.to_leaders) == (4, [])


def test_the_commit_group_is_asked_at_once_if_the_gateway_does_not_know_the_transaction() -> None:
    shard = prepared()
    shard.advance(FIRST_REQUEST_TICKS)
    shard.receive(InDoubtResponse(TXN, "s1", False))
    assert shard.host.to_leaders == [("c2", InDoubt(TXN, "s1", 1))]


def test_a_participant_that_has_the_outcome_stops_asking() -> None:
    shard = prepared()
    shard.receive(ABORTED)
    shard.apply()
    shard.receive(InDoubtResponse(TXN, "s1", False))
    shard.advance(3 * NEXT_REQUEST_TICKS)
    assert shard.host.is_silent
