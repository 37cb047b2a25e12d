"""A leader proposes an EndTxn together with the next entry, or as soon as something waits for it."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from nodes.core.txn.messages import Acknowledge, CatalogVersionRequest, ClosedTimestampRequest, Outcome, SnapshotRead
from nodes.sql.locks import WaitPolicy
from tests.nodes.core.txn.fakes import GATEWAY_NODE, ShardReplica, execute, new_id, one_shard, select, step_of, update
from tests.nodes.core.txn.shard_cases import point
from txstore.errors import Unavailable

FIRST = new_id(1)
SECOND = new_id(2)
THIRD = new_id(3)
COMMITTED = {txn: Outcome(txn, True, 1_000 + at, "c2") for at, txn in enumerate((FIRST, SECOND, THIRD))}


@pytest.fixture
def shard() -> ShardReplica:
    """Returns a leader that has prepared FIRST, which writes account 1, and SECOND, which writes account 2."""
    shard = ShardReplica()
    shard.receive(execute(FIRST, update(1, -10)), execute(SECOND, update(2, 10)))
    shard.apply()
    shard.host.sent.clear()
    return shard


def proposed(shard: ShardReplica) -> list[tuple[str, bytes]]:
    return [(type(entry).__name__, getattr(entry, "txn", b"")) for entry in shard.proposals]


def test_an_end_txn_is_delayed_until_the_last_prepared_transaction_ends(shard: ShardReplica) -> None:
    shard.receive(COMMITTED[FIRST])
    assert proposed(shard) == []
    shard.receive(COMMITTED[SECOND])
    assert proposed(shard) == [("EndTxn", FIRST), ("EndTxn", SECOND)]
    shard.apply()
    assert (shard.balance(1), shard.balance(2), len(shard.locks)) == (90, 210, 0)


def test_delayed_entries_are_proposed_before_the_next_prepare(shard: ShardReplica) -> None:
    shard.receive(COMMITTED[FIRST])
    shard.receive(execute(THIRD, update(3, 1)))
    assert proposed(shard) == [("EndTxn", FIRST), ("PrepareTxn", THIRD)]


def test_delayed_entries_are_proposed_before_a_one_shard_commit(shard: ShardReplica) -> None:
    shard.receive(COMMITTED[FIRST])
    other = new_id(9, "s1")
    shard.receive(one_shard(other, update(3, 1)))
    assert proposed(shard) == [("EndTxn", FIRST), ("CommitTxn", other)]


def test_a_delayed_end_is_proposed_at_the_next_tick(shard: ShardReplica) -> None:
    shard.receive(COMMITTED[FIRST])
    shard.advance(1)
    assert proposed(shard) == [("EndTxn", FIRST)]
    shard.apply()
    shard.advance(1)
    assert shard.host.take_sent(Acknowledge) == [Acknowledge([FIRST], "s1")]


def test_a_duplicate_outcome_is_proposed_once(shard: ShardReplica) -> None:
    shard.receive(COMMITTED[FIRST], COMMITTED[FIRST])
    shard.advance(1)
    shard.receive(COMMITTED[FIRST])
    shard.advance(1)
    assert proposed(shard) == [("EndTxn", FIRST)]


WAITS: dict[str, Callable[[ShardReplica], None]] = {
    "for a lock": lambda shard: shard.receive(execute(THIRD, update(1, 1))),
    "for a lock that it will not wait for": lambda shard: shard.receive(execute(THIRD, point(1, WaitPolicy.NOWAIT))),
    "with a snapshot": lambda shard: shard.receive(SnapshotRead(1, GATEWAY_NODE, 9_000, [select(1)], 10_000)),
}


@pytest.mark.parametrize("wait", WAITS.values(), ids=WAITS.keys())
def test_a_new_waiter_triggers_the_delayed_entries(shard: ShardReplica, wait: Callable[[ShardReplica], None]) -> None:
    shard.receive(COMMITTED[FIRST])
    wait(shard)
    assert proposed(shard) == [("EndTxn", FIRST)]


@pytest.mark.parametrize("wait", WAITS.values(), ids=WAITS.keys())
def test_an_end_txn_is_proposed_at_once_if_something_already_waits(
    shard: ShardReplica, wait: Callable[[ShardReplica], None]
) -> None:
    wait(shard)
    shard.receive(COMMITTED[FIRST])
    assert proposed(shard) == [("EndTxn", FIRST)]


def test_closing_a_timestamp_triggers_the_delayed_entries(shard: ShardReplica) -> None:
    shard.receive(COMMITTED[FIRST])
    shard.receive(ClosedTimestampRequest(GATEWAY_NODE, 9_000))
    assert proposed(shard) == [("EndTxn", FIRST)]


def test_a_read_that_does_not_wait_leaves_the_ends_delayed(shard: ShardReplica) -> None:
    shard.receive(COMMITTED[FIRST])
    shard.receive(CatalogVersionRequest(1, GATEWAY_NODE), SnapshotRead(1, GATEWAY_NODE, 9_000, [select(3)], 10_000))
    assert proposed(shard) == []


def test_an_end_txn_does_not_wait_for_transactions_that_need_no_entry(shard: ShardReplica) -> None:
    """One transaction is idle between its steps, and the other is a read that is being confirmed."""
    shard.receive(COMMITTED[SECOND])
    shard.receive(step_of(THIRD, 1, select(3)))
    shard.receive(one_shard(new_id(9, "s1"), select(4)))
    shard.receive(COMMITTED[FIRST])
    assert proposed(shard) == [("EndTxn", SECOND), ("EndTxn", FIRST)]


def test_delayed_entries_are_proposed_when_the_last_running_transaction_ends(shard: ShardReplica) -> None:
    """That transaction's entry is already proposed, and no other follows."""
    shard.receive(COMMITTED[SECOND])
    last = new_id(9, "s1")
    shard.receive(one_shard(last, update(3, 1)))
    shard.receive(COMMITTED[FIRST])
    assert proposed(shard) == [("EndTxn", SECOND), ("CommitTxn", last)]
    assert [entry.txn for entry in shard.apply()] == [SECOND, last, FIRST]


def test_delayed_entries_are_proposed_before_a_logged_abort(shard: ShardReplica) -> None:
    shard.receive(COMMITTED[FIRST])
    shard.host.refusal = Unavailable("no room").info
    shard.receive(one_shard(new_id(9, "s1"), update(3, 1)))
    assert proposed(shard) == [("EndTxn", FIRST), ("AbortTxn", new_id(9, "s1"))]


def test_delayed_entries_are_proposed_before_a_handover(shard: ShardReplica) -> None:
    shard.receive(COMMITTED[FIRST])
    shard.machine.flush_proposals()
    assert proposed(shard) == [("EndTxn", FIRST)]


def test_the_next_leader_recovers_a_lost_delayed_end(shard: ShardReplica) -> None:
    shard.receive(COMMITTED[FIRST])
    successor = shard.restarted()
    assert set(successor.machine.state.prepared) == {FIRST, SECOND}
    successor.receive(COMMITTED[FIRST])
    successor.advance(1)
    assert ("EndTxn", FIRST) in proposed(successor)
