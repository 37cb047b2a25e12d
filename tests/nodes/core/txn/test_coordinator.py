"""Tests that a commit group keeps and resends the first decision, and tests the oracle's rounds (C02-C06, O02-O05)."""

from __future__ import annotations

import pytest

from nodes.core.host import GATEWAY
from nodes.core.oracle import TimestampRequest, TimestampResponse, at_ms
from nodes.core.replicated_log import TICK_MS
from nodes.core.txn.coordinator.state_machine import DONE_EVERY_TICKS, RESEND_TICKS
from nodes.core.txn.entries import DecideTxn, DoneTxns, ExpireDecisions, ReserveTimestamps, encode
from nodes.core.txn.messages import (
    Acknowledge,
    Decide,
    Decided,
    InDoubt,
    LeaderRedirect,
    Outcome,
    TxnStatusRequest,
    TxnStatusResponse,
)
from tests.nodes.core.txn.fakes import GATEWAY_NODE, CoordinatorReplica, new_id
from txstore.protocol import ids
from txstore.protocol.requests import TxnState

TXN = new_id(1)
OTHER = new_id(2)
DECIDE = Decide(TXN, GATEWAY_NODE, ["s1", "s2"])
COMMIT = DecideTxn(TXN, True, 50, ["s1", "s2"], "")
ABORT = DecideTxn(TXN, False, 0, [], "in doubt")
IN_DOUBT = InDoubt(TXN, "s1", 4)


def committed() -> CoordinatorReplica:
    coordinator = CoordinatorReplica()
    coordinator.receive(DECIDE)
    coordinator.host.answer_timestamp(50)
    coordinator.apply()
    assert coordinator.host.take_sent(Decided) == [Decided(TXN, True, 50, "")]
    return coordinator


def oracle() -> CoordinatorReplica:
    """Returns the leader of c1 with its first reservation applied."""
    coordinator = CoordinatorReplica("c1", has_oracle=True)
    coordinator.apply()
    return coordinator


def txn_status(coordinator: CoordinatorReplica, fence: bool = False) -> list[TxnStatusResponse]:
    coordinator.receive(TxnStatusRequest(1, TXN, GATEWAY_NODE, fence))
    coordinator.host.answer_confirm()
    return coordinator.host.take_sent(TxnStatusResponse)


def expirations(coordinator: CoordinatorReplica, after_ms: int, jump_ms: int = 0) -> list[ExpireDecisions]:
    """Runs for a little over `after_ms`, with the oracle's clock set ahead by `jump_ms`. Returns the watermark's
    moves."""
    moves: list[ExpireDecisions] = []
    every = coordinator.host.constants.watermark_every_ms
    for _ in range(0, after_ms + every, every):
        coordinator.advance(every // TICK_MS)
        while coordinator.host.timestamp_waiters:
            coordinator.host.answer_timestamp(at_ms(coordinator.host.now * TICK_MS + jump_ms) + 1_000)
        moves += [entry for entry in coordinator.apply() if isinstance(entry, ExpireDecisions)]
    return moves


# -- decisions


def test_a_decision_is_kept_until_all_participants_have_it_however_old() -> None:
    coordinator = committed()
    retention_ms = coordinator.host.constants.outcomes_kept_ms
    assert all(entry.until < ids.time_of(TXN) for entry in expirations(coordinator, 2 * retention_ms))
    coordinator.receive(Acknowledge([TXN], "s1"), Acknowledge([TXN], "s2"))
    coordinator.advance(DONE_EVERY_TICKS)
    assert [type(entry) for entry in coordinator.apply()] == [DoneTxns]
    assert max(entry.until for entry in expirations(coordinator, 0)) > ids.time_of(TXN)


def test_commits_that_are_acknowledged_in_different_ticks_share_one_done_entry() -> None:
    coordinator = committed()
    coordinator.append(encode(DecideTxn(OTHER, True, 60, ["s1", "s2"], "")))
    for txn in (TXN, OTHER):
        coordinator.receive(Acknowledge([txn], "s1"), Acknowledge([txn], "s2"))
        coordinator.advance(2)
    coordinator.advance(DONE_EVERY_TICKS)
    assert coordinator.apply() == [DoneTxns([TXN, OTHER])]


def test_a_clock_that_jumps_ahead_makes_nothing_older() -> None:
    coordinator = committed()
    coordinator.receive(Acknowledge([TXN], "s1"), Acknowledge([TXN], "s2"))
    retention_ms = coordinator.host.constants.outcomes_kept_ms
    assert expirations(coordinator, retention_ms - 60_000, jump_ms=100 * retention_ms) == []
    assert max(entry.until for entry in expirations(coordinator, 70_000)) > ids.time_of(TXN)


def test_a_follower_tracks_elapsed_time_so_that_it_can_expire_decisions_as_leader() -> None:
    coordinator = CoordinatorReplica()
    coordinator.machine.step_down()
    coordinator.append(encode(DecideTxn(TXN, True, 50, [], "")), encode(DoneTxns([TXN])))
    coordinator.advance((coordinator.host.constants.outcomes_kept_ms + 20_000) // TICK_MS)
    coordinator.machine.become_leader()
    assert [entry.until for entry in expirations(coordinator, 0)] == [50]


def test_c02_a_commit_is_reported_only_when_its_decision_is_applied() -> None:
    """C02: the commit group is silent while it waits for the oracle, and while the entry is only proposed."""
    coordinator = CoordinatorReplica()
    coordinator.receive(DECIDE)
    assert (coordinator.proposals, coordinator.host.is_silent) == ([], True)
    coordinator.host.answer_timestamp(50)
    assert coordinator.proposals == [COMMIT]
    assert coordinator.host.is_silent
    coordinator.apply()
    assert coordinator.host.sent == [(GATEWAY_NODE, GATEWAY, Decided(TXN, True, 50, ""))]


def test_c02_a_commit_that_was_not_chosen_is_aborted_by_the_next_leader_for_all() -> None:
    """C02: both participants and the gateway get the same outcome."""
    coordinator = CoordinatorReplica()
    coordinator.receive(DECIDE)
    coordinator.host.answer_timestamp(50)
    coordinator = coordinator.successor()
    coordinator.receive(IN_DOUBT, InDoubt(TXN, "s2", 5), DECIDE)
    coordinator.host.answer_timestamp(60)
    coordinator.apply()
    assert [(outcome.commit, outcome.commit_ts) for outcome in coordinator.host.take_sent(Outcome)] == 2 * [(False, 0)]
    assert [decided.commit for decided in coordinator.host.take_sent(Decided)] == [False]


def test_c03_the_next_leader_sends_a_decision_that_nobody_received() -> None:
    """C03: the participants get it unasked, and the gateway when it asks again."""
    coordinator = CoordinatorReplica()
    coordinator.append(encode(COMMIT))
    coordinator = coordinator.successor()
    coordinator.advance(1)
    outcome = Outcome(TXN, True, 50, "c2")
    assert coordinator.host.to_leaders == [("s1", outcome), ("s2", outcome)]
    coordinator.receive(DECIDE)
    assert coordinator.host.take_sent(Decided) == [Decided(TXN, True, 50, "")]
    assert txn_status(coordinator) == [TxnStatusResponse(1, TXN, TxnState.COMMITTED, 50, "")]


def test_c04_an_outcome_is_resent_until_it_is_acknowledged() -> None:
    """C04: the old leader crashed after s1 got the outcome, and before s2 did."""
    coordinator = committed().successor()
    coordinator.receive(Acknowledge([TXN], "s1"))
    coordinator.advance(1 + 2 * RESEND_TICKS)
    assert [group for group, _ in coordinator.host.to_leaders] == ["s2", "s2", "s2"]
    assert coordinator.proposals == []
    coordinator.receive(Acknowledge([TXN], "s2"))
    coordinator.advance(DONE_EVERY_TICKS)
    assert coordinator.apply() == [DoneTxns([TXN])]
    coordinator.host.take_sent(Outcome)
    coordinator.advance(2 * RESEND_TICKS)
    coordinator.successor().advance(1)
    assert coordinator.host.is_silent


def test_c04_a_participant_in_doubt_is_answered_at_once() -> None:
    """C04: the request names the replica that asks."""
    coordinator = committed()
    coordinator.receive(IN_DOUBT)
    assert coordinator.host.sent == [(4, "s1", Outcome(TXN, True, 50, "c2"))]


def test_the_next_leader_does_not_resend_an_acknowledged_commit() -> None:
    coordinator = committed()
    coordinator.append(encode(DoneTxns([TXN])))
    coordinator = coordinator.successor()
    coordinator.advance(2 * RESEND_TICKS)
    assert coordinator.host.is_silent
    assert txn_status(coordinator) == [TxnStatusResponse(1, TXN, TxnState.COMMITTED, 50, "")]


def test_a_second_decision_just_before_done_does_not_restart_the_resending() -> None:
    """The simulator found that the leader otherwise looks up a finished commit, and crashes."""
    coordinator = committed()
    coordinator.receive(Acknowledge([TXN], "s1"), Acknowledge([TXN], "s2"))
    coordinator.append(encode(ABORT))
    coordinator.advance(DONE_EVERY_TICKS)
    assert coordinator.apply() == [DoneTxns([TXN])]
    coordinator.host.take_sent(Outcome)
    coordinator.advance(2 * RESEND_TICKS)
    assert coordinator.host.take_sent(Outcome) == []
    assert coordinator.proposals == []


@pytest.mark.parametrize("first", [COMMIT, ABORT])
def test_c05_of_two_decisions_the_first_counts_and_the_second_is_answered_with_it(first: DecideTxn) -> None:
    """C05: two nodes propose different decisions, and every replica keeps the same one."""
    second = ABORT if first is COMMIT else COMMIT
    coordinator = CoordinatorReplica()
    coordinator.receive(DECIDE, IN_DOUBT)
    coordinator.append(encode(first), encode(second))
    assert [decided.commit for decided in coordinator.host.take_sent(Decided)] == [first.commit]
    assert [outcome.commit for outcome in coordinator.host.take_sent(Outcome)] == [first.commit]
    assert coordinator.successor().machine.state.decision(TXN) == first


def test_c06_an_abort_is_written_before_it_is_answered() -> None:
    """C06: this keeps a slow gateway from committing later."""
    coordinator = CoordinatorReplica()
    coordinator.receive(IN_DOUBT)
    assert [(entry.txn, entry.commit) for entry in coordinator.proposals] == [(TXN, False)]
    assert coordinator.host.is_silent
    coordinator.apply()
    assert coordinator.host.sent == [(4, "s1", Outcome(TXN, False, 0, "c2"))]
    coordinator.receive(DECIDE)
    assert [decided.commit for decided in coordinator.host.take_sent(Decided)] == [False]
    assert (coordinator.host.timestamp_waiters, coordinator.proposals) == ([], [])


def test_a_request_while_the_commit_is_in_flight_waits_for_it() -> None:
    coordinator = CoordinatorReplica()
    coordinator.receive(DECIDE, IN_DOUBT)
    assert coordinator.proposals == []
    coordinator.host.answer_timestamp(50)
    coordinator.apply()
    assert coordinator.host.take_sent(Outcome) == [Outcome(TXN, True, 50, "c2")]


def test_an_abort_needs_no_done() -> None:
    coordinator = CoordinatorReplica()
    coordinator.receive(IN_DOUBT)
    coordinator.apply()
    coordinator.host.take_sent(Outcome)
    coordinator.advance(2 * RESEND_TICKS)
    assert (coordinator.host.is_silent, coordinator.proposals) == (True, [])


def test_c09_a_repeated_decide_is_proposed_once_and_answered_every_time() -> None:
    """C09 and C17: duplicates arrive before and after the decision."""
    coordinator = CoordinatorReplica()
    coordinator.receive(DECIDE, DECIDE)
    coordinator.host.answer_timestamp(50)
    coordinator.receive(DECIDE)
    assert (coordinator.host.timestamp_waiters, len(coordinator.proposals)) == ([], 1)
    coordinator.apply()
    coordinator.receive(DECIDE)
    assert coordinator.host.take_sent(Decided) == 2 * [Decided(TXN, True, 50, "")]


def test_c09_a_duplicate_acknowledgement_counts_once() -> None:
    coordinator = committed()
    coordinator.receive(Acknowledge([TXN], "s1"), Acknowledge([TXN], "s1"), Acknowledge([OTHER], "s2"))
    coordinator.advance(1)
    assert coordinator.proposals == []


def test_a_timestamp_that_comes_after_the_leadership_proposes_nothing() -> None:
    coordinator = CoordinatorReplica()
    coordinator.receive(DECIDE)
    coordinator.machine.step_down()
    coordinator.become_leader()
    coordinator.host.answer_timestamp(50)
    assert coordinator.proposals == []


def test_a_follower_answers_only_with_a_leader_hint() -> None:
    coordinator = committed()
    coordinator.machine.step_down()
    coordinator.host.leader = 3
    coordinator.receive(DECIDE, IN_DOUBT, TxnStatusRequest(1, TXN, GATEWAY_NODE, True))
    hint = LeaderRedirect(b"", "c2", 3)
    expected = [LeaderRedirect(TXN, "c2", 3), hint, TxnStatusResponse(1, TXN, "", 0, "", 3)]
    assert [message for _, _, message in coordinator.host.sent] == expected
    assert coordinator.proposals == []


# -- status and fence


def test_a_request_without_fence_decides_nothing() -> None:
    coordinator = CoordinatorReplica()
    assert [status.state for status in txn_status(coordinator)] == [TxnState.UNDECIDED]
    assert coordinator.proposals == []


def test_a_fence_is_written_before_it_is_answered() -> None:
    coordinator = CoordinatorReplica()
    assert txn_status(coordinator, fence=True) == []
    coordinator.apply()
    assert coordinator.host.take_sent(TxnStatusResponse) == [TxnStatusResponse(1, TXN, TxnState.ABORTED, 0, "fenced")]
    coordinator.receive(DECIDE)
    assert coordinator.host.take_sent(Decided) == [Decided(TXN, False, 0, "fenced")]


def test_a_fence_after_a_commit_reports_the_commit() -> None:
    coordinator = CoordinatorReplica()
    coordinator.receive(DECIDE)
    coordinator.host.answer_timestamp(50)
    txn_status(coordinator, fence=True)
    coordinator.apply()
    assert coordinator.host.take_sent(TxnStatusResponse) == [TxnStatusResponse(1, TXN, TxnState.COMMITTED, 50, "")]


def test_a_status_is_reported_only_after_a_quorum_round() -> None:
    coordinator = committed()
    coordinator.receive(TxnStatusRequest(1, TXN, GATEWAY_NODE, False))
    assert coordinator.host.is_silent
    coordinator.host.answer_confirm(False)
    assert [status.state for status in coordinator.host.take_sent(TxnStatusResponse)] == [""]


# -- the oracle


def test_o03_o04_a_timestamp_is_sent_only_after_a_new_quorum_round() -> None:
    """O03 and O04: a deposed leader does not answer."""
    coordinator = oracle()
    coordinator.receive(TimestampRequest(4, 1, 9, 3))
    assert coordinator.host.is_silent
    coordinator.host.answer_confirm()
    assert coordinator.host.sent == [(4, GATEWAY, TimestampResponse(1, 9, at_ms(coordinator.host.clock_ms)))]
    coordinator.host.take_sent(TimestampResponse)
    coordinator.receive(TimestampRequest(4, 1, 10, 3))
    coordinator.host.answer_confirm(False)
    assert coordinator.host.is_silent


def test_o04_a_round_from_an_earlier_leadership_answers_nothing() -> None:
    """O04: the same node leads again."""
    coordinator = oracle()
    coordinator.receive(TimestampRequest(4, 1, 9, 1))
    coordinator.machine.step_down()
    coordinator.become_leader()
    coordinator.apply()
    coordinator.host.answer_confirm()
    assert coordinator.host.is_silent


def test_o02_the_next_leader_starts_above_all_reservations() -> None:
    """O02: its clock is five seconds behind."""
    coordinator = oracle()
    reserved = coordinator.machine.state.reserved
    successor = coordinator.successor()
    successor.host.clock_ms -= 5_000
    successor.receive(TimestampRequest(4, 1, 9, 1))
    successor.apply()
    successor.host.answer_confirm()
    assert successor.host.take_sent(TimestampResponse)[0].first > reserved


def test_o05_a_request_waits_until_a_reservation_is_applied() -> None:
    """O05: a reservation that is only proposed must not be used."""
    coordinator = CoordinatorReplica("c1", has_oracle=True)
    coordinator.receive(TimestampRequest(4, 1, 9, 1))
    assert [type(entry) for entry in coordinator.proposals] == [ReserveTimestamps]
    assert (coordinator.host.confirms, coordinator.host.is_silent) == ([], True)
    coordinator.apply()
    coordinator.host.answer_confirm()
    assert len(coordinator.host.take_sent(TimestampResponse)) == 1


def test_o05_a_commit_stamped_here_waits_for_the_reservation_too() -> None:
    """O05: a commit group that also runs the oracle issues the commit timestamp itself."""
    coordinator = CoordinatorReplica("c1", has_oracle=True)
    coordinator.receive(DECIDE)
    assert [type(entry) for entry in coordinator.proposals] == [ReserveTimestamps]
    coordinator.apply()
    (decided,) = coordinator.host.take_sent(Decided)
    assert decided.commit_ts >= at_ms(coordinator.host.clock_ms)
    assert coordinator.host.timestamp_waiters == []


def test_a_commit_and_a_request_never_get_the_same_timestamp() -> None:
    coordinator = oracle()
    coordinator.receive(TimestampRequest(4, 1, 9, 5), DECIDE)
    coordinator.host.answer_confirm()
    coordinator.apply()
    first = coordinator.host.take_sent(TimestampResponse)[0].first
    assert coordinator.host.take_sent(Decided)[0].commit_ts not in range(first, first + 5)


def test_a_group_without_the_oracle_gives_no_values() -> None:
    coordinator = CoordinatorReplica()
    coordinator.receive(TimestampRequest(4, 1, 9, 1))
    assert (coordinator.host.confirms, coordinator.host.is_silent) == ([], True)
