"""Tests how a commit group binds, fences and expires idempotency keys (docs/architecture/transactions.md#retries).

Each rule prevents a failing schedule that the model of keys has found.
"""

from __future__ import annotations

import pytest

from nodes.core.trace_events import TraceEvent
from nodes.core.txn.coordinator.state import FLUSH_TICKS
from nodes.core.txn.entries import DecideTxn, DoneTxns, ExpireDecisions, FenceKey, encode
from nodes.core.txn.messages import (
    Decide,
    Decided,
    InDoubt,
    KeyBinding,
    KeyRecord,
    KeyStatusRequest,
    KeyStatusResponse,
    Outcome,
    TxnStatusRequest,
    TxnStatusResponse,
)
from tests.nodes.core.txn.fakes import GATEWAY_NODE, CoordinatorReplica, new_id
from txstore.protocol import ids
from txstore.protocol.requests import TxnState

# all are timestamped 5
TXN = new_id(1)
OTHER = new_id(2)
THIRD = new_id(3)
KEY = b"k" * 16
DIGEST = b"d" * 16
RESULT = b"rows"
BINDING = KeyBinding(KEY, DIGEST, RESULT)
TAKEN = KeyRecord(TXN, 50, 50, DIGEST, RESULT)
FENCED = KeyRecord(b"", 0, 60)


def decide(coordinator: CoordinatorReplica, txn: bytes, ts: int, binding: KeyBinding = BINDING) -> list[Decided]:
    coordinator.receive(Decide(txn, GATEWAY_NODE, ["s1"], binding))
    coordinator.host.answer_timestamp(ts)
    coordinator.apply()
    return coordinator.host.take_sent(Decided)


def key_status(coordinator: CoordinatorReplica, fence: int = 0, since: int = 0) -> list[KeyStatusResponse]:
    """Asks for the key. A nonzero `fence` requests a fence with that timestamp."""
    coordinator.receive(KeyStatusRequest(1, KEY, GATEWAY_NODE, fence > 0, since))
    coordinator.host.answer_confirm()
    if coordinator.host.timestamp_waiters:
        coordinator.host.answer_timestamp(fence)
    coordinator.apply()
    return coordinator.host.take_sent(KeyStatusResponse)


def expire(coordinator: CoordinatorReplica, until: int) -> None:
    coordinator.append(encode(DoneTxns([TXN, OTHER, THIRD])), encode(ExpireDecisions(until)))


def with_taken_key() -> CoordinatorReplica:
    coordinator = CoordinatorReplica()
    assert decide(coordinator, TXN, 50) == [Decided(TXN, True, 50, "")]
    return coordinator


# -- commits


def test_a_commit_binds_its_key_and_result() -> None:
    coordinator = with_taken_key()
    assert key_status(coordinator) == [KeyStatusResponse(1, TAKEN, 0)]
    assert key_status(coordinator.successor()) == [KeyStatusResponse(1, TAKEN, 0)]


def test_a_second_commit_under_a_key_gets_the_first_record() -> None:
    coordinator = with_taken_key()
    assert [(d.commit, d.key_record) for d in decide(coordinator, OTHER, 60)] == [(False, TAKEN)]


def test_only_the_first_of_two_concurrent_commits_under_a_key_succeeds() -> None:
    coordinator = CoordinatorReplica()
    coordinator.receive(Decide(TXN, GATEWAY_NODE, ["s1"], BINDING), Decide(OTHER, 8, ["s1"], BINDING))
    coordinator.host.answer_timestamp(50)
    coordinator.host.answer_timestamp(60)
    coordinator.apply()
    assert [(d.txn, d.commit, d.key_record) for d in coordinator.host.take_sent(Decided)] == [
        (TXN, True, None),
        (OTHER, False, TAKEN),
    ]


def test_a_refused_commit_stays_refused_after_its_id_expires() -> None:
    coordinator = with_taken_key()
    decide(coordinator, OTHER, 60)
    expire(coordinator, 50)  # the key is free again: the refused commit must not come through now
    coordinator = coordinator.successor()
    coordinator.advance(2 * FLUSH_TICKS)
    coordinator.receive(TxnStatusRequest(2, OTHER, GATEWAY_NODE, False), InDoubt(OTHER, "s1", 4))
    coordinator.host.answer_confirm()
    assert [status.state for status in coordinator.host.take_sent(TxnStatusResponse)] == [TxnState.EXPIRED]
    assert coordinator.host.take_sent(Outcome) == [Outcome(OTHER, False, 0, "c2")]
    coordinator.receive(Decide(OTHER, GATEWAY_NODE, ["s1"], BINDING))
    assert [(d.commit, d.expired) for d in coordinator.host.take_sent(Decided)] == [(False, True)]


def test_a_refused_commit_stays_refused_when_its_key_becomes_free_before_its_id_is_forgotten() -> None:
    """The key has expired and the id has not, so only the recorded abort stops a late duplicate."""
    coordinator = with_taken_key()
    late = ids.new_txn_id(70, GATEWAY_NODE, 1, 4, "c2", b"cluster")
    assert [d.key_record for d in decide(coordinator, late, 80)] == [TAKEN]
    expire(coordinator, 60)
    assert key_status(coordinator) == [KeyStatusResponse(1, None, 60)]
    coordinator = coordinator.successor()
    coordinator.receive(Decide(late, GATEWAY_NODE, ["s1"], BINDING))
    assert [(d.commit, d.expired) for d in coordinator.host.take_sent(Decided)] == [(False, False)]
    assert (coordinator.host.timestamp_waiters, coordinator.proposals) == ([], [])


def test_a_repeated_decide_of_the_keys_owner_gets_its_own_commit() -> None:
    coordinator = with_taken_key().successor()
    coordinator.receive(Decide(TXN, GATEWAY_NODE, ["s1"], BINDING))
    assert coordinator.host.take_sent(Decided) == [Decided(TXN, True, 50, "")]


def test_the_next_leader_reports_the_keys_owner_to_a_refused_transaction() -> None:
    coordinator = with_taken_key()
    decide(coordinator, OTHER, 60)
    coordinator = coordinator.successor()
    coordinator.receive(Decide(OTHER, GATEWAY_NODE, ["s1"], BINDING))
    assert [d.key_record for d in coordinator.host.take_sent(Decided)] == [TAKEN]


def test_an_abort_binds_nothing() -> None:
    coordinator = CoordinatorReplica()
    coordinator.receive(InDoubt(TXN, "s1", 4))
    coordinator.apply()
    assert [(d.commit, d.key_record) for d in decide_again(coordinator)] == [(False, None)]
    assert key_status(coordinator) == [KeyStatusResponse(1, None, 0)]
    assert [d.commit for d in decide(coordinator, OTHER, 60)] == [True]


def decide_again(coordinator: CoordinatorReplica) -> list[Decided]:
    coordinator.receive(Decide(TXN, GATEWAY_NODE, ["s1"], BINDING))
    return coordinator.host.take_sent(Decided)


def test_a_refused_commit_needs_no_acknowledgements() -> None:
    coordinator = with_taken_key()
    decide(coordinator, OTHER, 60)
    assert list(coordinator.machine.state.unacknowledged) == [TXN]


def test_different_keys_do_not_conflict() -> None:
    coordinator = with_taken_key()
    other = KeyBinding(b"o" * 16, DIGEST, b"")
    assert [d.commit for d in decide(coordinator, OTHER, 60, other)] == [True]


# -- expiry


def test_a_key_is_timestamped_by_its_commit_and_not_by_its_id() -> None:
    """The id may be much older. With its timestamp, the record could expire while the client still retries."""
    coordinator = with_taken_key()
    expire(coordinator, 49)
    assert key_status(coordinator) == [KeyStatusResponse(1, TAKEN, 49)]
    expire(coordinator, 50)
    assert key_status(coordinator) == [KeyStatusResponse(1, None, 50)]


def test_an_expired_key_can_be_taken_again() -> None:
    coordinator = with_taken_key()
    expire(coordinator, 55)
    late = ids.new_txn_id(70, GATEWAY_NODE, 1, 4, "c2", b"cluster")
    assert [d.commit for d in decide(coordinator, late, 80)] == [True]
    assert key_status(coordinator.successor()) == [KeyStatusResponse(1, KeyRecord(late, 80, 80, DIGEST, RESULT), 55)]


def test_the_watermark_advances_even_if_the_only_record_is_a_fence() -> None:
    coordinator = CoordinatorReplica()
    key_status(coordinator, fence=60)
    coordinator.advance(1)
    assert len(coordinator.host.timestamp_waiters) == 1


# -- requests


def test_a_key_is_reported_only_after_a_quorum_round() -> None:
    coordinator = with_taken_key()
    coordinator.receive(KeyStatusRequest(1, KEY, GATEWAY_NODE, False))
    assert coordinator.host.is_silent
    coordinator.host.answer_confirm(False)
    assert [status.is_leader for status in coordinator.host.take_sent(KeyStatusResponse)] == [False]


def test_a_round_from_an_earlier_leadership_reports_no_key() -> None:
    coordinator = CoordinatorReplica()
    coordinator.receive(KeyStatusRequest(1, KEY, GATEWAY_NODE, True))
    coordinator.machine.step_down()
    coordinator.become_leader()
    coordinator.host.answer_confirm()
    assert [status.is_leader for status in coordinator.host.take_sent(KeyStatusResponse)] == [False]
    assert coordinator.host.timestamp_waiters == []


def test_a_follower_names_the_leader() -> None:
    coordinator = with_taken_key()
    coordinator.machine.step_down()
    coordinator.host.leader = 3
    coordinator.receive(KeyStatusRequest(1, KEY, GATEWAY_NODE, True))
    assert coordinator.host.take_sent(KeyStatusResponse) == [KeyStatusResponse(1, None, 0, is_leader=False, leader=3)]


# -- fences


def test_a_fence_is_timestamped_after_the_round_and_written_before_it_is_answered() -> None:
    coordinator = CoordinatorReplica()
    coordinator.receive(KeyStatusRequest(1, KEY, GATEWAY_NODE, True))
    assert coordinator.host.timestamp_waiters == []
    coordinator.host.answer_confirm()
    coordinator.host.answer_timestamp(60)
    assert (coordinator.proposals, coordinator.host.is_silent) == ([FenceKey(KEY, 60)], True)
    coordinator.apply()
    assert coordinator.host.take_sent(KeyStatusResponse) == [KeyStatusResponse(1, FENCED, 0)]


def test_nothing_is_committed_under_a_fenced_key() -> None:
    coordinator = CoordinatorReplica()
    key_status(coordinator, fence=60)
    assert [(d.commit, d.key_record) for d in decide(coordinator, TXN, 70)] == [(False, FENCED)]
    assert [(d.commit, d.key_record) for d in decide(coordinator.successor(), OTHER, 80)] == [(False, FENCED)]


def test_fencing_a_taken_key_returns_its_commit_and_writes_nothing() -> None:
    coordinator = with_taken_key()
    coordinator.receive(KeyStatusRequest(1, KEY, GATEWAY_NODE, True))
    coordinator.host.answer_confirm()
    assert (coordinator.host.take_sent(KeyStatusResponse), coordinator.proposals) == (
        [KeyStatusResponse(1, TAKEN, 0)],
        [],
    )


@pytest.mark.parametrize("fence_first", [True, False])
def test_a_concurrent_fence_and_commit_agree(fence_first: bool) -> None:
    coordinator = CoordinatorReplica()
    coordinator.receive(Decide(TXN, GATEWAY_NODE, ["s1"], BINDING), KeyStatusRequest(1, KEY, GATEWAY_NODE, True))
    coordinator.host.answer_confirm()
    commit = encode(DecideTxn(TXN, True, 50, ["s1"], "", BINDING))
    fence = encode(FenceKey(KEY, 60))
    coordinator.host.answer_timestamp(50)
    coordinator.host.answer_timestamp(60)
    coordinator.host.proposed = [fence, commit] if fence_first else [commit, fence]
    coordinator.apply()
    assert [d.commit for d in coordinator.host.take_sent(Decided)] == [not fence_first]
    assert coordinator.host.take_sent(KeyStatusResponse) == [KeyStatusResponse(1, FENCED if fence_first else TAKEN, 0)]


def test_fencing_a_key_again_renews_the_fence() -> None:
    coordinator = CoordinatorReplica()
    key_status(coordinator, fence=60)
    assert key_status(coordinator, fence=90) == [KeyStatusResponse(1, KeyRecord(b"", 0, 90), 0)]
    expire(coordinator, 80)
    assert [
        d.key_record for d in decide(coordinator.successor(), ids.new_txn_id(85, 7, 1, 4, "c2", b"cluster"), 100)
    ] == [KeyRecord(b"", 0, 90)]


def test_a_fence_is_not_moved_back() -> None:
    coordinator = CoordinatorReplica()
    key_status(coordinator, fence=90)
    assert key_status(coordinator, fence=60) == [KeyStatusResponse(1, KeyRecord(b"", 0, 90), 0)]


def test_a_fence_that_expires_before_it_is_applied_is_proposed_again() -> None:
    coordinator = CoordinatorReplica()
    coordinator.receive(KeyStatusRequest(1, KEY, GATEWAY_NODE, True))
    coordinator.host.answer_confirm()
    coordinator.host.answer_timestamp(60)
    coordinator.host.proposed.insert(0, encode(ExpireDecisions(70)))
    coordinator.apply()
    assert coordinator.host.take_sent(KeyStatusResponse) == []
    coordinator.host.answer_timestamp(80)
    coordinator.apply()
    assert coordinator.host.take_sent(KeyStatusResponse) == [KeyStatusResponse(1, KeyRecord(b"", 0, 80), 70)]


def test_a_fence_is_refused_if_the_leader_changes_while_it_waits_for_the_oracle() -> None:
    coordinator = CoordinatorReplica()
    coordinator.receive(KeyStatusRequest(1, KEY, GATEWAY_NODE, True))
    coordinator.host.answer_confirm()
    coordinator.machine.step_down()
    coordinator.host.answer_timestamp(60)
    assert [status.is_leader for status in coordinator.host.take_sent(KeyStatusResponse)] == [False]
    assert coordinator.proposals == []


def test_a_fence_with_an_expired_since_binds_nothing() -> None:
    """A commit under the key may have been forgotten, so the answer "never" could be wrong."""
    coordinator = with_taken_key()
    expire(coordinator, 50)
    assert key_status(coordinator, fence=60, since=50) == [KeyStatusResponse(1, None, 50)]
    assert key_status(coordinator, fence=60, since=51) == [KeyStatusResponse(1, FENCED, 50)]
    # This caller gets "expired", so the fence is not renewed.
    assert key_status(coordinator, fence=90, since=50) == [KeyStatusResponse(1, FENCED, 50)]


def test_a_fence_binds_nothing_where_the_watermark_passes_its_since_before_it_is_applied() -> None:
    coordinator = with_taken_key()
    coordinator.append(encode(DoneTxns([TXN])))
    coordinator.receive(KeyStatusRequest(1, KEY, GATEWAY_NODE, True))  # this gets the commit, which has not expired yet
    coordinator.host.answer_confirm()
    assert coordinator.host.take_sent(KeyStatusResponse) == [KeyStatusResponse(1, TAKEN, 0)]
    coordinator.append(encode(ExpireDecisions(50)), encode(FenceKey(KEY, 60, since=40)))
    assert key_status(coordinator) == [KeyStatusResponse(1, None, 50)]


# -- statuses and traces


def test_answers_without_a_record_name_the_watermark() -> None:
    coordinator = with_taken_key()
    expire(coordinator, 4)
    coordinator.receive(TxnStatusRequest(2, OTHER, GATEWAY_NODE, False))
    coordinator.host.answer_confirm()
    assert coordinator.host.take_sent(TxnStatusResponse) == [
        TxnStatusResponse(2, OTHER, TxnState.UNDECIDED, 0, "", known_since=4)
    ]
    coordinator.receive(TxnStatusRequest(3, OTHER, GATEWAY_NODE, True))
    coordinator.host.answer_confirm()
    coordinator.apply()
    assert coordinator.host.take_sent(TxnStatusResponse) == [TxnStatusResponse(3, OTHER, TxnState.ABORTED, 0, "fenced")]


def test_the_trace_shows_the_effective_decision_under_a_key() -> None:
    coordinator = CoordinatorReplica()
    decide(coordinator, TXN, 50)
    decide(coordinator, OTHER, 60)
    decisions = [(txn, detail[2]) for step, txn, detail in coordinator.host.traced if step == TraceEvent.DECISION]
    assert decisions == [(TXN, True), (OTHER, False)]
