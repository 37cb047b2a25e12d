"""Tests the order of ages, and how a one-shot request is dated (nodes/core/txn/ages.py)."""

from __future__ import annotations

import msgspec

from nodes.core.txn import ages
from nodes.core.txn.messages import WOUNDED, Dated, Execute, Refused, Voted, Wound
from tests.core.txn.fake_gateway import Gateway
from tests.core.txn.scene import ShardReplica, execute, new_id, row, update
from txstore.protocol import ids

FIRST, SECOND, THIRD = new_id(1), new_id(2), new_id(3)
LATER = 1 << 40


def one_shot(txn: bytes) -> Execute:
    """Returns an undated request that writes row 1."""
    return msgspec.structs.replace(execute(txn, update(1, 1)), age=ages.undated(txn))


def test_an_undated_transaction_is_younger_than_all_dated_ones() -> None:
    interactive = ages.dated((1 << 63) - 1, THIRD)
    assert ages.is_dated(interactive)
    assert not ages.is_dated(ages.undated(FIRST))
    assert ages.undated(FIRST) > interactive
    assert ages.undated(FIRST) < ages.undated(SECOND)


def test_two_transactions_with_the_same_date_have_different_ages() -> None:
    assert ages.dated(7, FIRST) != ages.dated(7, SECOND)
    assert len(ages.dated(7, FIRST)) == ids.AGE_BYTES


def test_a_one_shot_request_with_an_older_id_waits_for_a_dated_transaction() -> None:
    shard = ShardReplica()
    shard.receive(msgspec.structs.replace(execute(SECOND, update(1, 1)), age=ages.dated(LATER, SECOND)))
    shard.apply()
    shard.receive(one_shot(FIRST))
    assert shard.locks.is_waiting(FIRST)
    assert shard.host.said(Wound) == []


def test_a_request_that_is_dated_while_it_waits_wounds_younger_holders() -> None:
    shard = ShardReplica()
    shard.receive(one_shot(FIRST))
    shard.apply()
    shard.receive(one_shot(SECOND))
    assert shard.host.said(Wound) == []
    shard.receive(Dated(SECOND, ages.dated(LATER, SECOND)))
    age = ages.dated(LATER, SECOND) + SECOND
    assert shard.host.said(Wound) == [Wound(FIRST, "s1", SECOND, 2, row(1), age)]


def test_a_resent_execute_carries_the_date() -> None:
    shard = ShardReplica()
    shard.receive(one_shot(FIRST))
    shard.apply()
    shard.receive(one_shot(SECOND), msgspec.structs.replace(one_shot(SECOND), age=ages.dated(LATER, SECOND)))
    assert shard.locks.waiting() == [SECOND]
    assert shard.machine.leading.participant.active[SECOND].age == ages.dated(LATER, SECOND) + SECOND


def test_a_dated_waiter_passes_undated_ones() -> None:
    shard = ShardReplica()
    shard.receive(one_shot(FIRST))
    shard.apply()
    shard.receive(one_shot(SECOND), one_shot(THIRD))
    shard.receive(Dated(THIRD, ages.dated(LATER, THIRD)))
    shard.host.said(Voted)
    assert shard.locks.waiting() == [THIRD, SECOND]


def test_a_gateway_sends_the_date_to_the_shards_that_have_not_answered() -> None:
    gateway = Gateway()
    gateway.vote("s1")
    gateway.attempt.date(ages.dated(LATER, SECOND))
    assert gateway.said(Dated) == [("s2", 2, Dated(SECOND, ages.dated(LATER, SECOND)))]


def test_the_gateway_ignores_a_wound_from_a_younger_transaction() -> None:
    """The shard did not know the date when it compared the ages."""
    gateway = Gateway()
    gateway.vote("s1")
    gateway.attempt.date(ages.dated(LATER, SECOND))
    gateway.attempt.on_wound(Wound(SECOND, "s1", THIRD, age=ages.dated(LATER + 1, THIRD) + THIRD))
    assert gateway.ends == []
    gateway.attempt.on_wound(Wound(SECOND, "s1", FIRST, age=ages.dated(LATER - 1, FIRST) + FIRST))
    refusal = gateway.end.refusal
    assert isinstance(refusal, Refused)
    assert (refusal.cause, refusal.winner) == (WOUNDED, FIRST)
