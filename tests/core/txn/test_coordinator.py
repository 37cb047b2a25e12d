"""Tests that a home keeps and resends the first decision, and tests the oracle's rounds (C02-C06, O02-O05)."""

from __future__ import annotations

import pytest

from nodes.core.host import GATEWAY
from nodes.core.oracle import TimestampReply, TimestampRequest, at_ms
from nodes.core.replicated_log import TICK_MS
from nodes.core.txn.coordinator import RESEND_TICKS
from nodes.core.txn.entries import DecideTxn, DoneTxns, ForgetDecisions, Reserve, encode
from nodes.core.txn.messages import Acknowledge, AskFate, Decide, Decided, FateKnown, InDoubt, NotHome, Outcome
from tests.core.txn.scene import GATEWAY_NODE, CoordinatorReplica, new_id
from txstore.protocol import ids
from txstore.protocol.requests import ABORTED, COMMITTED, UNDECIDED

TXN, OTHER = new_id(1), new_id(2)
DECIDE = Decide(TXN, GATEWAY_NODE, ["s1", "s2"])
COMMIT, ABORT = DecideTxn(TXN, True, 50, ["s1", "s2"], ""), DecideTxn(TXN, False, 0, [], "in doubt")
IN_DOUBT = InDoubt(TXN, "s1", 4)


def committed() -> CoordinatorReplica:
    home = CoordinatorReplica()
    home.receive(DECIDE)
    home.host.answer_timestamp(50)
    home.apply()
    assert home.host.said(Decided) == [Decided(TXN, True, 50, "")]
    return home


def oracle() -> CoordinatorReplica:
    """Returns the leader of c1 with its first reservation applied."""
    home = CoordinatorReplica("c1", has_oracle=True)
    home.apply()
    return home


def fate(home: CoordinatorReplica, fence: bool = False) -> list[FateKnown]:
    home.receive(AskFate(1, TXN, GATEWAY_NODE, fence))
    home.host.answer_confirm()
    return home.host.said(FateKnown)


def forgotten(home: CoordinatorReplica, after_ms: int, jump_ms: int = 0) -> list[ForgetDecisions]:
    """Runs for a little over `after_ms`, with the oracle's clock set ahead by `jump_ms`. Returns the mark's moves."""
    moves: list[ForgetDecisions] = []
    every = home.host.constants.watermark_every_ms
    for _ in range(0, after_ms + every, every):
        home.pass_ticks(every // TICK_MS)
        while home.host.askers:
            home.host.answer_timestamp(at_ms(home.host.now * TICK_MS + jump_ms) + 1_000)
        moves += [entry for entry in home.apply() if isinstance(entry, ForgetDecisions)]
    return moves


# -- decisions


def test_a_decision_is_kept_until_all_participants_have_it_however_old() -> None:
    home = committed()
    kept_ms = home.host.constants.outcomes_kept_ms
    assert all(entry.until < ids.time_of(TXN) for entry in forgotten(home, 2 * kept_ms))
    home.receive(Acknowledge([TXN], "s1"), Acknowledge([TXN], "s2"))
    home.pass_ticks(1)
    assert [type(entry) for entry in home.apply()] == [DoneTxns]
    assert max(entry.until for entry in forgotten(home, 0)) > ids.time_of(TXN)


def test_a_clock_that_jumps_ahead_makes_nothing_older() -> None:
    home = committed()
    home.receive(Acknowledge([TXN], "s1"), Acknowledge([TXN], "s2"))
    kept_ms = home.host.constants.outcomes_kept_ms
    assert forgotten(home, kept_ms - 60_000, jump_ms=100 * kept_ms) == []
    assert max(entry.until for entry in forgotten(home, 70_000)) > ids.time_of(TXN)


def test_a_follower_tracks_elapsed_time_so_that_it_can_expire_decisions_as_leader() -> None:
    home = CoordinatorReplica()
    home.machine.unlead()
    home.append(encode(DecideTxn(TXN, True, 50, [], "")), encode(DoneTxns([TXN])))
    home.pass_ticks((home.host.constants.outcomes_kept_ms + 20_000) // TICK_MS)
    home.machine.lead()
    assert [entry.until for entry in forgotten(home, 0)] == [50]


def test_c02_a_commit_is_reported_only_when_its_decision_is_applied() -> None:
    """C02: the home is silent while it waits for the oracle, and while the entry is only proposed."""
    home = CoordinatorReplica()
    home.receive(DECIDE)
    assert (home.proposals, home.host.is_silent) == ([], True)
    home.host.answer_timestamp(50)
    assert home.proposals == [COMMIT]
    assert home.host.is_silent
    home.apply()
    assert home.host.sent == [(GATEWAY_NODE, GATEWAY, Decided(TXN, True, 50, ""))]


def test_c02_a_commit_that_was_not_chosen_is_aborted_by_the_next_leader_for_all() -> None:
    """C02: both participants and the gateway get the same outcome."""
    home = CoordinatorReplica()
    home.receive(DECIDE)
    home.host.answer_timestamp(50)
    home = home.successor()
    home.receive(IN_DOUBT, InDoubt(TXN, "s2", 5), DECIDE)
    home.host.answer_timestamp(60)
    home.apply()
    assert [(outcome.commit, outcome.commit_ts) for outcome in home.host.said(Outcome)] == 2 * [(False, 0)]
    assert [decided.commit for decided in home.host.said(Decided)] == [False]


def test_c03_the_next_leader_sends_a_decision_that_nobody_received() -> None:
    """C03: the participants get it unasked, and the gateway when it asks again."""
    home = CoordinatorReplica()
    home.append(encode(COMMIT))
    home = home.successor()
    home.pass_ticks(1)
    outcome = Outcome(TXN, True, 50, "c2")
    assert home.host.to_leaders == [("s1", outcome), ("s2", outcome)]
    home.receive(DECIDE)
    assert home.host.said(Decided) == [Decided(TXN, True, 50, "")]
    assert fate(home) == [FateKnown(1, TXN, COMMITTED, 50, "")]


def test_c04_an_outcome_is_resent_until_it_is_acknowledged() -> None:
    """C04: the old leader crashed after s1 got the outcome, and before s2 did."""
    home = committed().successor()
    home.receive(Acknowledge([TXN], "s1"))
    home.pass_ticks(1 + 2 * RESEND_TICKS)
    assert [group for group, _ in home.host.to_leaders] == ["s2", "s2", "s2"]
    assert home.proposals == []
    home.receive(Acknowledge([TXN], "s2"))
    home.pass_ticks(1)
    assert home.apply() == [DoneTxns([TXN])]
    home.host.said(Outcome)
    home.pass_ticks(2 * RESEND_TICKS)
    home.successor().pass_ticks(1)
    assert home.host.is_silent


def test_c04_a_participant_in_doubt_is_answered_at_once() -> None:
    """C04: the question names the replica that asks."""
    home = committed()
    home.receive(IN_DOUBT)
    assert home.host.sent == [(4, "s1", Outcome(TXN, True, 50, "c2"))]


def test_the_next_leader_does_not_resend_an_acknowledged_commit() -> None:
    home = committed()
    home.append(encode(DoneTxns([TXN])))
    home = home.successor()
    home.pass_ticks(2 * RESEND_TICKS)
    assert home.host.is_silent
    assert fate(home) == [FateKnown(1, TXN, COMMITTED, 50, "")]


def test_a_second_decision_just_before_done_does_not_restart_the_resending() -> None:
    """The simulator found that the leader otherwise looks up a finished commit, and crashes."""
    home = committed()
    home.receive(Acknowledge([TXN], "s1"), Acknowledge([TXN], "s2"))
    home.append(encode(ABORT))
    home.pass_ticks(1)
    assert home.apply() == [DoneTxns([TXN])]
    home.host.said(Outcome)
    home.pass_ticks(2 * RESEND_TICKS)
    assert home.host.said(Outcome) == []
    assert home.proposals == []


@pytest.mark.parametrize("first", [COMMIT, ABORT])
def test_c05_of_two_decisions_the_first_counts_and_the_second_is_answered_with_it(first: DecideTxn) -> None:
    """C05: two nodes propose different decisions, and every replica keeps the same one."""
    second = ABORT if first is COMMIT else COMMIT
    home = CoordinatorReplica()
    home.receive(DECIDE, IN_DOUBT)
    home.append(encode(first), encode(second))
    assert [decided.commit for decided in home.host.said(Decided)] == [first.commit]
    assert [outcome.commit for outcome in home.host.said(Outcome)] == [first.commit]
    assert home.successor().machine.state.decision(TXN) == first


def test_c06_an_abort_is_written_before_it_is_answered() -> None:
    """C06: this keeps a slow gateway from committing later."""
    home = CoordinatorReplica()
    home.receive(IN_DOUBT)
    assert [(entry.txn, entry.commit) for entry in home.proposals] == [(TXN, False)]
    assert home.host.is_silent
    home.apply()
    assert home.host.sent == [(4, "s1", Outcome(TXN, False, 0, "c2"))]
    home.receive(DECIDE)
    assert [decided.commit for decided in home.host.said(Decided)] == [False]
    assert (home.host.askers, home.proposals) == ([], [])


def test_a_question_while_the_commit_is_under_way_waits_for_it() -> None:
    home = CoordinatorReplica()
    home.receive(DECIDE, IN_DOUBT)
    assert home.proposals == []
    home.host.answer_timestamp(50)
    home.apply()
    assert home.host.said(Outcome) == [Outcome(TXN, True, 50, "c2")]


def test_an_abort_needs_no_done() -> None:
    home = CoordinatorReplica()
    home.receive(IN_DOUBT)
    home.apply()
    home.host.said(Outcome)
    home.pass_ticks(2 * RESEND_TICKS)
    assert (home.host.is_silent, home.proposals) == (True, [])


def test_c09_a_repeated_decide_is_proposed_once_and_answered_every_time() -> None:
    """C09 and C17: duplicates arrive before and after the decision."""
    home = CoordinatorReplica()
    home.receive(DECIDE, DECIDE)
    home.host.answer_timestamp(50)
    home.receive(DECIDE)
    assert (home.host.askers, len(home.proposals)) == ([], 1)
    home.apply()
    home.receive(DECIDE)
    assert home.host.said(Decided) == 2 * [Decided(TXN, True, 50, "")]


def test_c09_a_duplicate_acknowledgement_counts_once() -> None:
    home = committed()
    home.receive(Acknowledge([TXN], "s1"), Acknowledge([TXN], "s1"), Acknowledge([OTHER], "s2"))
    home.pass_ticks(1)
    assert home.proposals == []


def test_a_timestamp_that_comes_after_the_leadership_proposes_nothing() -> None:
    home = CoordinatorReplica()
    home.receive(DECIDE)
    home.machine.unlead()
    home.lead()
    home.host.answer_timestamp(50)
    assert home.proposals == []


def test_a_follower_answers_only_with_a_leader_hint() -> None:
    home = committed()
    home.machine.unlead()
    home.host.leader = 3
    home.receive(DECIDE, IN_DOUBT, AskFate(1, TXN, GATEWAY_NODE, True))
    hint = NotHome(b"", "c2", 3)
    expected = [NotHome(TXN, "c2", 3), hint, FateKnown(1, TXN, "", 0, "", 3)]
    assert [message for _, _, message in home.host.sent] == expected
    assert home.proposals == []


# -- fate and fence


def test_a_question_without_fence_decides_nothing() -> None:
    home = CoordinatorReplica()
    assert [known.state for known in fate(home)] == [UNDECIDED]
    assert home.proposals == []


def test_a_fence_is_written_before_it_is_answered() -> None:
    home = CoordinatorReplica()
    assert fate(home, fence=True) == []
    home.apply()
    assert home.host.said(FateKnown) == [FateKnown(1, TXN, ABORTED, 0, "fenced")]
    home.receive(DECIDE)
    assert home.host.said(Decided) == [Decided(TXN, False, 0, "fenced")]


def test_a_fence_after_a_commit_reports_the_commit() -> None:
    home = CoordinatorReplica()
    home.receive(DECIDE)
    home.host.answer_timestamp(50)
    fate(home, fence=True)
    home.apply()
    assert home.host.said(FateKnown) == [FateKnown(1, TXN, COMMITTED, 50, "")]


def test_a_fate_is_reported_only_after_a_quorum_round() -> None:
    home = committed()
    home.receive(AskFate(1, TXN, GATEWAY_NODE, False))
    assert home.host.is_silent
    home.host.answer_confirm(False)
    assert [known.state for known in home.host.said(FateKnown)] == [""]


# -- the oracle


def test_o03_o04_a_timestamp_is_sent_only_after_a_new_quorum_round() -> None:
    """O03 and O04: a deposed leader does not answer."""
    home = oracle()
    home.receive(TimestampRequest(4, 1, 9, 3))
    assert home.host.is_silent
    home.host.answer_confirm()
    assert home.host.sent == [(4, GATEWAY, TimestampReply(1, 9, at_ms(home.host.clock_ms)))]
    home.host.said(TimestampReply)
    home.receive(TimestampRequest(4, 1, 10, 3))
    home.host.answer_confirm(False)
    assert home.host.is_silent


def test_o04_a_round_from_an_earlier_leadership_answers_nothing() -> None:
    """O04: the same node leads again."""
    home = oracle()
    home.receive(TimestampRequest(4, 1, 9, 1))
    home.machine.unlead()
    home.lead()
    home.apply()
    home.host.answer_confirm()
    assert home.host.is_silent


def test_o02_the_next_leader_starts_above_all_reservations() -> None:
    """O02: its clock is five seconds behind."""
    home = oracle()
    reserved = home.machine.state.reserved
    following = home.successor()
    following.host.clock_ms -= 5_000
    following.receive(TimestampRequest(4, 1, 9, 1))
    following.host.answer_confirm()
    following.apply()
    assert following.host.said(TimestampReply)[0].first > reserved


def test_o05_a_request_waits_until_a_reservation_is_applied() -> None:
    """O05: a reservation that is only proposed must not be used."""
    home = CoordinatorReplica("c1", has_oracle=True)
    home.receive(TimestampRequest(4, 1, 9, 1))
    home.host.answer_confirm()
    assert [type(entry) for entry in home.proposals] == [Reserve]
    assert home.host.is_silent
    home.apply()
    assert len(home.host.said(TimestampReply)) == 1


def test_o05_a_commit_stamped_here_waits_for_the_reservation_too() -> None:
    """O05: a home that also runs the oracle issues the commit timestamp itself."""
    home = CoordinatorReplica("c1", has_oracle=True)
    home.receive(DECIDE)
    assert [type(entry) for entry in home.proposals] == [Reserve]
    home.apply()
    (decided,) = home.host.said(Decided)
    assert decided.commit_ts >= at_ms(home.host.clock_ms)
    assert home.host.askers == []


def test_a_commit_and_a_request_never_get_the_same_timestamp() -> None:
    home = oracle()
    home.receive(TimestampRequest(4, 1, 9, 5), DECIDE)
    home.host.answer_confirm()
    home.apply()
    first = home.host.said(TimestampReply)[0].first
    assert home.host.said(Decided)[0].commit_ts not in range(first, first + 5)


def test_a_group_without_the_oracle_gives_no_values() -> None:
    home = CoordinatorReplica()
    home.receive(TimestampRequest(4, 1, 9, 1))
    assert (home.host.confirms, home.host.is_silent) == ([], True)
