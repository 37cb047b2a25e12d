"""Tests how a single shard commits with one entry, and answers fences and status requests (cases C12, C17)."""

from __future__ import annotations

import pytest

from nodes.core import limits
from nodes.core.txn.entries import AbortTxn, CommitTxn, PrepareTxn, encode
from nodes.core.txn.messages import Finished, RefusalCause, Refused, TxnStatusRequest, TxnStatusResponse
from tests.nodes.core.txn.fakes import GATEWAY_NODE, ShardReplica, execute, new_id, one_shard, select, update
from txstore.errors import ReplicaStopped, Unavailable
from txstore.protocol.requests import TxnState

OLD, TXN, YOUNG = (new_id(counter, "s1") for counter in (1, 2, 3))


def awaiting_timestamp(*more: bytes) -> ShardReplica:
    """Returns a leader on which TXN holds its locks and waits for the oracle."""
    shard = ShardReplica()
    shard.receive(one_shard(TXN, update(1, -10)))
    assert len(shard.host.timestamp_waiters) == 1
    shard.receive(*(one_shard(txn, update(1, -1)) for txn in more))
    return shard


def committed() -> ShardReplica:
    shard = awaiting_timestamp()
    shard.host.answer_timestamp(50)
    shard.apply()
    return shard


def txn_status(shard: ShardReplica, fence: bool = False, txn: bytes = TXN) -> list[TxnStatusResponse]:
    shard.receive(TxnStatusRequest(1, txn, GATEWAY_NODE, fence))
    shard.host.answer_confirm()
    return shard.host.take_sent(TxnStatusResponse)


# -- the commit


def test_c12_one_entry_commits_and_the_answer_is_sent_when_it_is_applied() -> None:
    """C12: without a prepare, the shard is never in doubt."""
    shard = awaiting_timestamp()
    assert (shard.proposals, shard.host.is_silent) == ([], True)
    shard.host.answer_timestamp(50)
    (entry,) = shard.proposals
    assert (type(entry), entry.commit_ts, shard.host.is_silent) == (CommitTxn, 50, True)
    shard.apply()
    (finished,) = shard.host.take_sent(Finished)
    assert (finished.txn, finished.commit_ts, finished.seen_ts) == (TXN, 50, 50)
    assert (shard.balance(1), len(shard.locks), shard.machine.state.prepared) == (90, 0, {})


def test_an_entry_that_would_be_too_long_is_never_proposed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "MAX_BYTES", 50)
    shard = awaiting_timestamp()
    shard.host.answer_timestamp(50)
    assert [type(entry) for entry in shard.proposals] == [AbortTxn]
    shard.apply()
    (refusal,) = shard.host.take_sent(Refused)
    assert refusal.error is not None
    assert (refusal.cause, refusal.error.code) == (RefusalCause.FAILED, "too_large")
    assert (shard.balance(1), len(shard.locks)) == (100, 0)


def test_the_oracle_is_asked_only_with_all_locks_held() -> None:
    shard = awaiting_timestamp(YOUNG)
    assert shard.locks.is_waiting(YOUNG)
    shard.host.answer_timestamp(50)
    assert shard.host.timestamp_waiters == []
    shard.apply()
    assert len(shard.host.timestamp_waiters) == 1
    assert shard.locks.held_by(YOUNG)


def test_a_waiting_transaction_sees_the_previous_commit() -> None:
    shard = awaiting_timestamp(YOUNG)
    shard.host.answer_timestamp(50)
    shard.apply()
    shard.host.answer_timestamp(60)
    shard.apply()
    assert [finished.commit_ts for finished in shard.host.take_sent(Finished)] == [50, 60]
    assert shard.balance(1) == 89


@pytest.mark.parametrize("applied", [False, True])
def test_c12_a_commit_is_atomic_across_a_crash(applied: bool) -> None:
    """C12: the leader crashes before or after the entry is chosen. The new leader answers a duplicate either way."""
    shard = awaiting_timestamp()
    shard.host.answer_timestamp(50)
    if applied:
        shard.apply()
    shard = shard.restarted()
    assert (len(shard.locks), shard.machine.state.prepared) == (0, {})
    shard.receive(one_shard(TXN, update(1, -10)))
    if not applied:
        shard.host.answer_timestamp(70)
        shard.apply()
    assert [finished.commit_ts for finished in shard.host.take_sent(Finished)] == [50 if applied else 70]
    assert shard.balance(1) == 90


@pytest.mark.parametrize("restarted", [False, True])
def test_a_duplicate_of_a_write_that_changed_nothing_gets_the_original_token(restarted: bool) -> None:
    """The result dates from the original execution, not from the duplicate."""
    shard = committed()
    missing = update(99, -10)
    shard.receive(one_shard(YOUNG, missing))
    shard.apply()
    shard.receive(one_shard(OLD, update(1, -1)))
    shard.host.answer_timestamp(60)
    shard.apply()
    reported = [(finished.commit_ts, finished.seen_ts) for finished in shard.host.take_sent(Finished)]
    assert reported == [(50, 50), (0, 50), (60, 60)]
    shard = shard.restarted() if restarted else shard
    shard.receive(one_shard(YOUNG, missing))
    assert [(finished.commit_ts, finished.seen_ts) for finished in shard.host.take_sent(Finished)][-1] == (0, 50)


def test_c17_a_repeat_after_the_commit_gets_the_same_answer_and_no_second_execution() -> None:
    """C17: the reply was lost."""
    shard = committed()
    first = shard.host.take_sent(Finished)
    shard.receive(one_shard(TXN, update(1, -10)))
    assert shard.host.take_sent(Finished) == first
    assert (shard.proposals, shard.host.timestamp_waiters, shard.balance(1)) == ([], [], 90)


@pytest.mark.parametrize("restarted", [False, True])
def test_a_duplicate_of_a_failed_request_gets_the_same_error(restarted: bool) -> None:
    """The first answer was lost, and a plain "aborted" would hide the cause."""
    shard = ShardReplica()
    for number in range(2):
        shard.receive(one_shard(TXN, update(1, -1_000)))
        shard.apply()
        (refusal,) = shard.host.take_sent(Refused)
        assert refusal.error is not None
        assert (refusal.cause, refusal.error.sqlstate) == (RefusalCause.FAILED, "23514")
        shard = shard.restarted() if restarted and not number else shard


def test_a_repeated_commit_entry_takes_effect_once() -> None:
    shard = awaiting_timestamp()
    shard.host.answer_timestamp(50)
    (entry,) = shard.host.proposed
    shard.append(entry, entry)
    assert shard.balance(1) == 90


def test_a_one_shard_commit_of_a_prepared_id_stops_the_replica() -> None:
    shard = ShardReplica()
    shard.receive(execute(TXN, update(1, -10)))
    shard.apply()
    with pytest.raises(ReplicaStopped, match="which is prepared"):
        shard.append(encode(CommitTxn(TXN, [], [], [], 50)))


def test_a_read_draws_no_timestamp_and_waits_for_a_read_index() -> None:
    shard = committed()
    shard.host.take_sent(Finished)
    shard.receive(one_shard(YOUNG, select(1)))
    assert (shard.host.timestamp_waiters, shard.proposals, shard.host.is_silent) == ([], [], True)
    assert shard.locks.held_by(YOUNG)
    shard.host.answer_confirm()
    (finished,) = shard.host.take_sent(Finished)
    assert (finished.commit_ts, finished.seen_ts, finished.rows[0].rows) == (0, 50, [[1, 90]])
    assert len(shard.locks) == 0


def test_a_write_that_changed_nothing_is_recorded_so_that_a_late_copy_changes_nothing_either() -> None:
    """C17: the duplicate would now find a row, but gets the original answer."""
    shard = ShardReplica()
    nothing = update(9, -10)
    shard.receive(one_shard(TXN, nothing))
    assert (shard.host.timestamp_waiters, [type(entry) for entry in shard.proposals]) == ([], [CommitTxn])
    shard.apply()
    (first,) = shard.host.take_sent(Finished)
    assert (first.commit_ts, first.rows[0].row_count) == (0, 0)
    shard.receive(one_shard(TXN, update(1, -10)))
    (second,) = shard.host.take_sent(Finished)
    assert (second.commit_ts, second.rows[0].row_count, shard.proposals) == (0, 0, [])


def test_a_read_without_a_confirmed_round_is_not_answered() -> None:
    shard = ShardReplica()
    shard.receive(one_shard(TXN, select(1)))
    shard.host.answer_confirm(False)
    shard.machine.step_down()
    assert (shard.host.take_sent(Finished), [r.cause for r in shard.host.take_sent(Refused)]) == (
        [],
        [RefusalCause.NOT_LEADER],
    )


# -- aborts before the entry is appended


def test_a_wound_while_waiting_for_the_oracle_is_logged_before_it_is_reported() -> None:
    shard = awaiting_timestamp(OLD)
    assert [type(entry) for entry in shard.proposals] == [AbortTxn]
    assert shard.host.take_sent(Refused) == []
    assert len(shard.host.timestamp_waiters) == 2, "the older transaction now has the locks and asks the oracle"
    shard.apply()
    assert [(r.txn, r.cause, r.winner) for r in shard.host.take_sent(Refused)] == [(TXN, RefusalCause.WOUNDED, OLD)]


def test_a_timestamp_that_comes_after_the_wound_is_thrown_away() -> None:
    shard = awaiting_timestamp(OLD)
    late, after = shard.host.timestamp_waiters
    late(50)
    assert [entry.txn for entry in shard.proposals] == [TXN]
    shard.apply()
    after(60)
    shard.apply()
    late(70)
    assert (shard.proposals, shard.balance(1)) == ([], 99)


def test_a_wounded_transaction_stays_aborted_under_later_leaders() -> None:
    shard = awaiting_timestamp(OLD)
    shard.apply()
    shard = shard.restarted()
    shard.receive(one_shard(TXN, update(1, -10)))
    assert [refused.cause for refused in shard.host.take_sent(Refused)] == [RefusalCause.ENDED]
    assert (shard.host.timestamp_waiters, shard.balance(1)) == ([], 100)


def test_an_appended_commit_is_not_wounded() -> None:
    shard = awaiting_timestamp()
    shard.host.answer_timestamp(50)
    shard.receive(one_shard(OLD, update(1, -1)))
    assert [type(entry) for entry in shard.proposals] == [CommitTxn]
    shard.apply()
    assert shard.host.take_sent(Finished)[0].txn == TXN


def test_a_timeout_while_waiting_for_the_oracle_is_logged_before_it_is_reported() -> None:
    """Covers case O14."""
    shard = ShardReplica()
    shard.receive(one_shard(TXN, update(1, -10), timeout_ms=200))
    shard.advance(4)
    assert (shard.host.take_sent(Refused), len(shard.locks)) == ([], 0)
    shard.apply()
    assert [refused.cause for refused in shard.host.take_sent(Refused)] == [RefusalCause.TIMED_OUT]
    shard.host.answer_timestamp(50)
    assert shard.proposals == []


@pytest.mark.parametrize(
    ("fragment", "cause"), [(update(1, -1000), RefusalCause.FAILED), (update(1, 1, version=9), RefusalCause.STALE)]
)
def test_a_failure_is_logged_before_it_is_reported(fragment: object, cause: int) -> None:
    shard = ShardReplica()
    shard.receive(one_shard(TXN, fragment))  # type: ignore[arg-type]
    assert shard.host.is_silent
    assert [type(entry) for entry in shard.apply()] == [AbortTxn]
    assert [refused.cause for refused in shard.host.take_sent(Refused)] == [cause]
    assert len(shard.locks) == 0


def test_a_full_shard_logs_the_abort_so_that_a_later_copy_cannot_commit() -> None:
    """The gateway says that it did not happen, and may try again under a new id."""
    shard = ShardReplica()
    shard.host.refusal = Unavailable("no room").info
    shard.receive(one_shard(TXN, update(1, -10)))
    assert shard.host.is_silent
    shard.apply()
    assert [refused.cause for refused in shard.host.take_sent(Refused)] == [RefusalCause.BUSY]
    shard.host.refusal = None
    shard.receive(one_shard(TXN, update(1, -10)))
    assert [refused.cause for refused in shard.host.take_sent(Refused)] == [RefusalCause.ENDED]
    assert (shard.host.timestamp_waiters, shard.proposals, shard.balance(1)) == ([], [], 100)


def test_a_full_shard_refuses_a_prepare_without_an_entry() -> None:
    """Its gateway never proposes commit, so nothing needs to be remembered."""
    shard = ShardReplica()
    shard.host.refusal = Unavailable("no room").info
    shard.receive(execute(TXN, update(1, -10)))
    assert [refused.cause for refused in shard.host.take_sent(Refused)] == [RefusalCause.BUSY]
    assert (shard.proposals, len(shard.locks)) == ([], 0)


# -- status and fence


def test_c17_the_status_of_a_committed_id_is_known_at_its_commit_group() -> None:
    """C17: a later leader knows it too."""
    shard = committed()
    status = [TxnStatusResponse(1, TXN, TxnState.COMMITTED, 50, "")]
    assert txn_status(shard) == txn_status(shard, fence=True) == txn_status(shard.restarted()) == status


def test_a_status_is_reported_only_after_a_quorum_round() -> None:
    shard = committed()
    shard.receive(TxnStatusRequest(1, TXN, GATEWAY_NODE, False))
    assert shard.host.take_sent(TxnStatusResponse) == []
    shard.host.leader = 2
    shard.host.answer_confirm(False)
    assert shard.host.take_sent(TxnStatusResponse) == [TxnStatusResponse(1, TXN, "", 0, "", 2)]


def test_a_request_without_fence_decides_nothing() -> None:
    shard = awaiting_timestamp()
    assert [status.state for status in txn_status(shard)] == [TxnState.ACTIVE]
    assert [status.state for status in txn_status(shard, txn=YOUNG)] == [TxnState.UNDECIDED]
    assert shard.proposals == []


def test_a_fence_goes_through_the_log_before_it_is_answered() -> None:
    shard = ShardReplica()
    assert txn_status(shard, fence=True) == []
    assert [type(entry) for entry in shard.apply()] == [AbortTxn]
    assert shard.host.take_sent(TxnStatusResponse) == [TxnStatusResponse(1, TXN, TxnState.ABORTED, 0, "fenced")]
    shard.receive(one_shard(TXN, update(1, -10)))
    assert [refused.cause for refused in shard.host.take_sent(Refused)] == [RefusalCause.ENDED]
    assert len(shard.locks) == 0


def test_a_fence_aborts_a_transaction_that_waits_for_the_oracle() -> None:
    shard = awaiting_timestamp()
    txn_status(shard, fence=True)
    shard.apply()
    assert [refused.cause for refused in shard.host.take_sent(Refused)] == [RefusalCause.ENDED]
    shard.host.answer_timestamp(50)
    assert (shard.proposals, len(shard.locks), shard.balance(1)) == ([], 0, 100)


@pytest.mark.parametrize("fence_first", [True, False])
def test_the_log_order_decides_between_a_fence_and_a_commit(fence_first: bool) -> None:
    shard = awaiting_timestamp()
    shard.host.answer_timestamp(50)
    txn_status(shard, fence=True)
    if fence_first:
        shard.host.proposed.reverse()
    shard.apply()
    (status,) = shard.host.take_sent(TxnStatusResponse)
    assert status.state == (TxnState.ABORTED if fence_first else TxnState.COMMITTED)
    assert len(shard.host.take_sent(Refused)) == fence_first
    assert len(shard.host.take_sent(Finished)) == (not fence_first)
    assert (shard.balance(1), len(shard.locks)) == (100 if fence_first else 90, 0)


def test_a_fence_after_a_prepare_changes_nothing() -> None:
    shard = ShardReplica()
    shard.receive(execute(TXN, update(1, -10)))
    assert [type(entry) for entry in shard.apply()] == [PrepareTxn]
    shard.append(encode(AbortTxn(TXN, "fenced")))
    assert TXN in shard.machine.state.prepared
    assert shard.locks.held_by(TXN)
