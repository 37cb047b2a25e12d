"""Tests a shard's votes, outcomes and locks in two-phase commit (cases C01, C07-C11, C14, C15, C17)."""

from __future__ import annotations

import pytest

from nodes.core import limits
from nodes.core.host import GATEWAY
from nodes.core.locks import Mode
from nodes.core.txn.entries import EndTxn, PrepareTxn, encode
from nodes.core.txn.messages import Acknowledge, Finish, InDoubt, Outcome, RefusalCause, Refused, Voted, Wound
from nodes.core.txn.participant.recovery import FIRST_REQUEST_TICKS
from tests.nodes.core.txn.fakes import GATEWAY_NODE, ShardReplica, execute, new_id, row, select, update
from tests.nodes.core.txn.shard_cases import ABORTED, COMMITTED, OLD, TXN, YOUNG, prepared
from txstore.errors import ReplicaStopped
from txstore.protocol.ids import priority_of

WOUND = Wound(TXN, "s1", OLD, 2, row(1), priority_of(OLD) + OLD)


# -- the vote


def test_a_participant_whose_entry_would_be_too_long_votes_no(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "MAX_BYTES", 50)
    shard = ShardReplica()
    shard.receive(execute(TXN, update(1, -10)))
    assert shard.proposals == []
    shard.host.answer_confirm()
    (refusal,) = shard.host.take_sent(Refused)
    assert refusal.error is not None
    assert (refusal.cause, refusal.error.code, len(shard.locks)) == (RefusalCause.FAILED, "too_large", 0)


def test_c01_the_vote_is_sent_only_when_the_prepare_is_applied() -> None:
    """C01: the vote promises what the log holds."""
    shard = ShardReplica()
    shard.receive(execute(TXN, update(1, -10)))
    assert [type(entry) for entry in shard.proposals] == [PrepareTxn]
    assert shard.host.is_silent
    shard.apply()
    assert shard.host.sent == [(GATEWAY_NODE, GATEWAY, Voted(TXN, "s1", shard.machine.state.prepared[TXN].rows, True))]
    assert shard.balance(1) == 100


def test_c01_a_restarted_participant_is_in_doubt_holds_its_locks_and_asks() -> None:
    """C01: a conflicting transaction waits, and can wound it only through its gateway."""
    shard = prepared().restarted()
    assert shard.locks.held_by(TXN) == {(2, b""): Mode.IX, (2, row(1)): Mode.X}
    shard.receive(execute(OLD, update(1, 1)))
    assert shard.host.take_sent(Wound) == [WOUND]
    shard.advance(FIRST_REQUEST_TICKS)
    assert (GATEWAY_NODE, GATEWAY, InDoubt(TXN, "s1", 1)) in shard.host.sent


def test_c14_a_new_leader_knows_what_was_prepared_under_the_old_one() -> None:
    """C14: the decision arrives at a replica that applied the same log."""
    x = prepared()
    y = ShardReplica(node=2, become_leader=False)
    y.append(*(entry.data for entry in x.log))
    y.become_leader()
    assert y.locks.held_by(TXN) == x.locks.held_by(TXN)
    y.receive(COMMITTED)
    y.apply()
    assert (y.balance(1), len(y.locks)) == (90, 0)
    y.advance(1)
    assert y.host.to_leaders == [("c2", Acknowledge([TXN], "s1"))]


def test_c11_a_reading_participant_logs_its_prepare_and_keeps_its_locks_until_the_outcome() -> None:
    """C11: if the vote released the locks, the rows could be overwritten below the commit timestamp."""
    shard = ShardReplica()
    shard.receive(execute(TXN, select(1)))
    (entry,) = shard.apply()
    assert (entry.images, sorted(entry.locks)) == ([], [(2, b"", Mode.IS), (2, row(1), Mode.S)])
    assert [vote.wrote for vote in shard.host.take_sent(Voted)] == [False]
    shard.receive(execute(YOUNG, update(1, 5)))
    assert shard.locks.is_waiting(YOUNG)
    shard.receive(COMMITTED)
    shard.apply()
    assert [vote.txn for vote in shard.host.take_sent(Voted)] == [YOUNG]


def test_a_leader_serves_only_after_applying_an_entry_of_its_own() -> None:
    shard = ShardReplica(become_leader=False)
    shard.host.leader = 3
    shard.receive(execute(TXN, update(1, -10)))
    assert shard.host.take_sent(Refused) == [Refused(TXN, "s1", RefusalCause.NOT_LEADER, leader=3)]
    assert shard.proposals == []
    shard.become_leader()
    shard.receive(execute(TXN, update(1, -10)))
    assert len(shard.proposals) == 1


def test_a_transaction_lost_with_the_leadership_can_be_resent() -> None:
    shard = ShardReplica()
    shard.receive(execute(TXN, update(1, -10)))
    shard.machine.step_down()
    assert [refused.cause for refused in shard.host.take_sent(Refused)] == [RefusalCause.NOT_LEADER]
    shard.host.proposed.clear()
    shard.become_leader()
    shard.receive(execute(TXN, update(1, -10)))
    shard.apply()
    assert len(shard.host.take_sent(Voted)) == 1


# -- duplicates and reordering


def test_c09_a_repeated_prepare_is_answered_from_the_record_with_the_same_vote() -> None:
    """C09 and C17: duplicates also arrive while the entry is only proposed, and at a new leader."""
    shard = ShardReplica()
    shard.receive(execute(TXN, update(1, -10)), execute(TXN, update(1, -10)))
    assert len(shard.proposals) == 1
    shard.apply()
    first = shard.host.take_sent(Voted)
    shard.receive(execute(TXN, update(1, -10)))
    restarted = shard.restarted()
    restarted.receive(execute(TXN, update(1, -10)))
    assert first == shard.host.take_sent(Voted) == restarted.host.take_sent(Voted)
    assert restarted.proposals == []


@pytest.mark.parametrize(("outcome", "balance"), [(COMMITTED, 90), (ABORTED, 100)])
def test_c09_a_repeated_outcome_takes_effect_once(outcome: Outcome, balance: int) -> None:
    """C09: the outcome arrives twice at once, again later, and again after a restart."""
    shard = prepared()
    shard.receive(outcome, outcome)
    assert len(shard.apply()) == 1
    shard.advance(1)
    shard.receive(outcome)
    shard.advance(1)
    restarted = shard.restarted()
    restarted.receive(outcome)
    restarted.advance(1)
    assert (shard.proposals, restarted.proposals, restarted.balance(1)) == ([], [], balance)
    sent_messages = [Acknowledge([TXN], "s1")] if outcome.commit else []
    assert restarted.host.take_sent(Acknowledge) == sent_messages
    assert shard.host.take_sent(Acknowledge) == 2 * sent_messages


def test_commits_are_acknowledged_together_once_a_tick() -> None:
    shard = prepared()
    shard.receive(execute(YOUNG, update(2, 5)))
    shard.apply()
    shard.receive(COMMITTED, Outcome(YOUNG, True, 51, "c2"))
    shard.apply()
    assert shard.host.take_sent(Acknowledge) == []
    shard.advance(2)
    assert shard.host.take_sent(Acknowledge) == [Acknowledge([TXN, YOUNG], "s1")]


def test_c09_a_repeated_entry_takes_effect_once() -> None:
    """C09: a new leader appended the outcome too."""
    shard = prepared()
    end = encode(EndTxn(TXN, True, 50))
    shard.append(end, end)
    assert (shard.balance(1), len(shard.locks)) == (90, 0)


def test_c09_a_prepare_that_comes_after_the_commit_is_not_executed() -> None:
    """C09: its gateway has the outcome, or asks the commit group."""
    shard = prepared()
    shard.receive(COMMITTED)
    shard.apply()
    shard.receive(execute(TXN, update(1, -10)))
    assert (shard.proposals, len(shard.locks), shard.balance(1)) == ([], 0, 90)


def test_c08_an_abort_before_its_prepare_leaves_a_tombstone() -> None:
    """C08: the late prepare must not take locks that nothing would release."""
    shard = ShardReplica()
    shard.receive(ABORTED, execute(TXN, update(1, -10)))
    assert [refused.cause for refused in shard.host.take_sent(Refused)] == [RefusalCause.ENDED]
    assert (shard.proposals, len(shard.locks)) == ([], 0)


def test_c08_a_late_execute_after_a_logged_abort_is_refused() -> None:
    """C08: a new leader that has only the log refuses it too."""
    shard = prepared()
    shard.receive(ABORTED)
    shard.apply()
    for replica in (shard, shard.restarted()):
        replica.receive(execute(TXN, update(1, -10)))
        assert [refused.cause for refused in replica.host.take_sent(Refused)] == [RefusalCause.ENDED]
        assert (replica.proposals, len(replica.locks)) == ([], 0)


def test_c07_an_abort_during_the_prepare_takes_effect_once_that_is_applied() -> None:
    """C07: the abort is decided before the vote is sent."""
    shard = ShardReplica()
    shard.receive(execute(TXN, update(1, -10)), ABORTED)
    assert [type(entry) for entry in shard.apply()] == [PrepareTxn, EndTxn]
    assert (shard.machine.state.prepared, len(shard.locks), shard.balance(1)) == ({}, 0, 100)


def test_the_first_outcome_counts_and_a_different_one_stops_the_replica() -> None:
    shard = prepared()
    shard.append(encode(EndTxn(TXN, False, 0)))
    with pytest.raises(ReplicaStopped, match="ended twice"):
        shard.append(encode(EndTxn(TXN, True, 50)))


def test_c10_a_commit_of_an_unknown_transaction_stops_the_replica_loudly() -> None:
    """C10: the prepare was lost. The store keeps nothing of this batch."""
    shard = ShardReplica()
    applied = shard.engine.applied
    with pytest.raises(ReplicaStopped, match="never prepared here"):
        shard.append(b"", encode(EndTxn(TXN, True, 50)))
    assert shard.engine.applied == applied


def test_c10_a_commit_message_for_an_unknown_transaction_is_never_acknowledged() -> None:
    """C10: the shard stays silent, so the commit group keeps resending and never considers the commit done."""
    shard = ShardReplica()
    shard.receive(COMMITTED)
    assert (shard.proposals, shard.host.is_silent) == ([], True)


# -- the outcome


def test_locks_are_held_until_the_outcome_is_applied() -> None:
    shard = prepared()
    shard.receive(execute(YOUNG, update(1, 5)), COMMITTED)
    assert shard.locks.is_waiting(YOUNG)
    shard.apply()
    assert shard.machine.state.prepared[YOUNG].images[0].old_ts == 50
    assert shard.balance(1) == 90


def test_an_abort_leaves_the_rows_and_frees_the_locks() -> None:
    shard = prepared()
    shard.receive(ABORTED)
    shard.apply()
    shard.advance(1)
    assert (shard.balance(1), len(shard.locks), shard.host.take_sent(Acknowledge)) == (100, 0, [])


# -- wounds and time


def test_c15_a_waiter_holds_none_of_its_requested_locks_and_is_not_wounded() -> None:
    """C15: a request gets all its locks or none."""
    shard = ShardReplica()
    shard.receive(execute(new_id(0), update(2, 1)))
    shard.receive(execute(YOUNG, update(1, 1), update(2, 1)))
    shard.receive(execute(TXN, update(1, 1)))
    assert shard.locks.is_waiting(YOUNG)
    assert [entry.txn for entry in shard.proposals] == [new_id(0), TXN]
    assert shard.host.is_silent


def test_c15_a_prepared_transaction_is_not_aborted_by_its_shard_alone() -> None:
    """C15: the shard keeps asking the gateway while the older transaction waits."""
    shard = prepared()
    shard.receive(execute(OLD, update(1, 1)))
    assert shard.host.sent == [(GATEWAY_NODE, GATEWAY, WOUND)]
    shard.advance(8)
    assert shard.host.take_sent(Wound) == 3 * [WOUND]
    assert TXN in shard.machine.state.prepared
    shard.receive(ABORTED)
    shard.apply()
    assert [vote.txn for vote in shard.host.take_sent(Voted)] == [OLD]


def test_c15_a_long_queue_delays_no_wound() -> None:
    shard = prepared()
    shard.receive(*[execute(new_id(100 + number), update(1, 1)) for number in range(40)])
    shard.receive(execute(OLD, update(1, 1)))
    shard.advance(8)
    assert shard.locks.waiter_count == 41
    assert shard.host.take_sent(Wound) == 3 * [WOUND]


def test_c15_an_appended_prepare_is_not_wounded() -> None:
    """C15: the older transaction waits until the prepare is applied, and then wounds through the gateway."""
    shard = ShardReplica()
    shard.receive(execute(TXN, update(1, 1)), execute(OLD, update(1, 1)))
    assert (shard.host.take_sent(Refused), shard.host.take_sent(Wound)) == ([], [])
    shard.apply()
    shard.advance(4)
    assert shard.host.take_sent(Wound) == [WOUND]


def test_c15_a_younger_one_that_holds_locks_and_waits_for_more_is_wounded_at_once() -> None:
    """C15: YOUNG waits for a row that it found. It is not in flight, so the shard aborts it on its own."""
    shard = ShardReplica()
    shard.receive(execute(OLD, select(2)))
    moved = update(1, 1)
    moved.sql = "UPDATE t2_1 SET balance = balance + ?2 WHERE id IN (?1, 2)"
    moved.params = [1, 1]
    shard.receive(execute(YOUNG, moved))
    assert shard.locks.is_waiting(YOUNG)
    shard.receive(execute(TXN, update(1, 1)))
    (refused,) = shard.host.take_sent(Refused)
    assert (refused.txn, refused.cause, refused.winner) == (YOUNG, RefusalCause.WOUNDED, TXN)
    assert (refused.table, refused.key) == (2, row(1)), "the refusal names the lock that the winner needs"
    assert [entry.txn for entry in shard.proposals] == [OLD, TXN]


def test_a_waiter_past_its_deadline_is_refused_and_stays_refused() -> None:
    shard = prepared()
    shard.receive(execute(YOUNG, update(1, 1), timeout_ms=200))
    shard.advance(4)
    (refused,) = shard.host.take_sent(Refused)
    assert (refused.cause, refused.winner, refused.table, refused.waited_ms) == (RefusalCause.TIMED_OUT, TXN, 2, 200)
    shard.receive(execute(YOUNG, update(1, 1)))
    assert shard.host.take_sent(Refused) == [refused]


def test_an_appended_transaction_does_not_time_out() -> None:
    shard = ShardReplica()
    shard.receive(execute(TXN, update(1, 1), timeout_ms=50))
    shard.advance(5)
    assert shard.host.take_sent(Refused) == []
    shard.apply()
    assert len(shard.host.take_sent(Voted)) == 1


# -- failures


def test_a_failed_statement_is_refused_after_a_read_index_with_its_locks_held() -> None:
    shard = ShardReplica()
    shard.receive(execute(TXN, update(1, -1000)))
    assert shard.host.is_silent
    assert shard.locks.held_by(TXN)
    shard.host.answer_confirm()
    (refused,) = shard.host.take_sent(Refused)
    assert (refused.cause, refused.error and refused.error.sqlstate, len(shard.locks)) == (
        RefusalCause.FAILED,
        "23514",
        0,
    )


def test_a_deposed_leader_does_not_say_that_a_statement_failed() -> None:
    shard = ShardReplica()
    shard.receive(execute(TXN, update(1, -1000)))
    shard.host.answer_confirm(False)
    shard.machine.step_down()
    assert [refused.cause for refused in shard.host.take_sent(Refused)] == [RefusalCause.NOT_LEADER]


def test_a_plan_for_another_version_of_a_table_is_stale() -> None:
    shard = ShardReplica()
    shard.receive(execute(TXN, update(1, 1, version=9), finish=Finish.PREPARE))
    shard.host.answer_confirm()
    assert shard.host.take_sent(Refused) == [Refused(TXN, "s1", RefusalCause.STALE, table=2, version=1)]
    assert (shard.proposals, len(shard.locks)) == ([], 0)
