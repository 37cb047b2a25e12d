"""Tests the order of priorities, and how a one-shot request is timestamped (nodes/core/txn/priorities.py)."""

from __future__ import annotations

import msgspec

from nodes.core.txn import priorities
from nodes.core.txn.messages import Execute, RefusalCause, Refused, UpdatePriority, Voted, Wound
from tests.nodes.core.txn.fake_gateway import FakeGateway
from tests.nodes.core.txn.fakes import ShardReplica, execute, new_id, row, update
from txstore.protocol import ids

FIRST = new_id(1)
SECOND = new_id(2)
THIRD = new_id(3)
LATER = 1 << 40


def one_shot(txn: bytes) -> Execute:
    """Returns a provisional request that writes row 1."""
    return msgspec.structs.replace(execute(txn, update(1, 1)), priority=priorities.provisional_priority(txn))


def test_a_provisional_transaction_is_younger_than_all_timestamped_ones() -> None:
    interactive = priorities.timestamp_priority((1 << 63) - 1, THIRD)
    assert priorities.has_timestamp(interactive)
    assert not priorities.has_timestamp(priorities.provisional_priority(FIRST))
    assert priorities.provisional_priority(FIRST) > interactive
    assert priorities.provisional_priority(FIRST) < priorities.provisional_priority(SECOND)


def test_two_transactions_with_the_same_timestamp_have_different_priorities() -> None:
    assert priorities.timestamp_priority(7, FIRST) != priorities.timestamp_priority(7, SECOND)
    assert len(priorities.timestamp_priority(7, FIRST)) == ids.PRIORITY_BYTES


def test_a_one_shot_request_with_an_older_id_waits_for_a_timestamped_transaction() -> None:
    shard = ShardReplica()
    shard.receive(
        msgspec.structs.replace(execute(SECOND, update(1, 1)), priority=priorities.timestamp_priority(LATER, SECOND))
    )
    shard.apply()
    shard.receive(one_shot(FIRST))
    assert shard.locks.is_waiting(FIRST)
    assert shard.host.take_sent(Wound) == []


def test_a_request_that_is_timestamped_while_it_waits_wounds_younger_holders() -> None:
    shard = ShardReplica()
    shard.receive(one_shot(FIRST))
    shard.apply()
    shard.receive(one_shot(SECOND))
    assert shard.host.take_sent(Wound) == []
    shard.receive(UpdatePriority(SECOND, priorities.timestamp_priority(LATER, SECOND)))
    priority = priorities.timestamp_priority(LATER, SECOND) + SECOND
    assert shard.host.take_sent(Wound) == [Wound(FIRST, "s1", SECOND, 2, row(1), priority)]


def test_a_resent_execute_carries_the_timestamp() -> None:
    shard = ShardReplica()
    shard.receive(one_shot(FIRST))
    shard.apply()
    shard.receive(
        one_shot(SECOND),
        msgspec.structs.replace(one_shot(SECOND), priority=priorities.timestamp_priority(LATER, SECOND)),
    )
    assert shard.locks.waiting() == [SECOND]
    assert (
        shard.machine.leadership.participant.active[SECOND].priority
        == priorities.timestamp_priority(LATER, SECOND) + SECOND
    )


def test_a_timestamped_waiter_passes_provisional_ones() -> None:
    shard = ShardReplica()
    shard.receive(one_shot(FIRST))
    shard.apply()
    shard.receive(one_shot(SECOND), one_shot(THIRD))
    shard.receive(UpdatePriority(THIRD, priorities.timestamp_priority(LATER, THIRD)))
    shard.host.take_sent(Voted)
    assert shard.locks.waiting() == [THIRD, SECOND]


def test_a_gateway_sends_the_timestamp_to_the_shards_that_have_not_answered() -> None:
    gateway = FakeGateway()
    gateway.vote("s1")
    gateway.attempt.set_priority(priorities.timestamp_priority(LATER, SECOND))
    assert gateway.take_sent(UpdatePriority) == [
        ("s2", 2, UpdatePriority(SECOND, priorities.timestamp_priority(LATER, SECOND)))
    ]


def test_the_gateway_ignores_a_wound_from_a_younger_transaction() -> None:
    """The shard did not know the timestamp when it compared the priorities."""
    gateway = FakeGateway()
    gateway.vote("s1")
    gateway.attempt.set_priority(priorities.timestamp_priority(LATER, SECOND))
    gateway.attempt.on_wound(
        Wound(SECOND, "s1", THIRD, priority=priorities.timestamp_priority(LATER + 1, THIRD) + THIRD)
    )
    assert gateway.results == []
    gateway.attempt.on_wound(
        Wound(SECOND, "s1", FIRST, priority=priorities.timestamp_priority(LATER - 1, FIRST) + FIRST)
    )
    refusal = gateway.end.refusal
    assert isinstance(refusal, Refused)
    assert (refusal.cause, refusal.winner) == (RefusalCause.WOUNDED, FIRST)
