"""Tests which messages and outcomes the gateway's attempt produces, and when (cases C02, C07, C09, C15, C17)."""

from __future__ import annotations

import pytest

from nodes.core.replicated_log import TICK_MS
from nodes.core.txn.gateway.attempt import RESEND_TICKS, Aborted, AttemptState, Committed, Unknown, Unreachable
from nodes.core.txn.messages import (
    Decide,
    Decided,
    Execute,
    Finish,
    Finished,
    InDoubt,
    InDoubtResponse,
    LeaderRedirect,
    Outcome,
    RefusalCause,
    Refused,
    Wound,
)
from tests.nodes.core.txn.fake_gateway import DEADLINE, OLD, ONE_SHARD_TXN, ROWS, TXN, FakeGateway
from tests.nodes.core.txn.fakes import GATEWAY_NODE


def aborts(gateway: FakeGateway) -> list[str]:
    outcomes = gateway.take_sent(Outcome)
    assert not any(outcome.commit for _, _, outcome in outcomes)
    return [shard for shard, _, _ in outcomes]


# -- several shards


def test_every_shard_gets_its_part_with_less_time_than_the_gateway_has() -> None:
    gateway = FakeGateway()
    sent = gateway.take_sent(Execute)
    assert [(shard, node, message.finish) for shard, node, message in sent] == [
        ("s1", 1, Finish.PREPARE),
        ("s2", 2, Finish.PREPARE),
    ]
    assert all(0 < message.timeout_ms < DEADLINE * TICK_MS for _, _, message in sent)


def test_commit_is_proposed_with_all_votes_in_and_not_before() -> None:
    gateway = FakeGateway()
    gateway.vote("s1", "s1")
    assert gateway.take_sent(Decide) == []
    gateway.vote("s2")
    assert gateway.take_sent(Decide) == [("c2", 3, Decide(TXN, GATEWAY_NODE, ["s1", "s2"]))]
    assert (gateway.attempt.state, gateway.results) == (AttemptState.DECIDING, [])


def test_c02_only_the_commit_groups_decision_commits() -> None:
    """C02: votes alone commit nothing."""
    gateway = FakeGateway()
    gateway.vote("s1", "s2")
    assert gateway.take_sent(Outcome) == []
    gateway.attempt.on_decided(Decided(TXN, True, 50, ""))
    assert isinstance(gateway.end, Committed)
    assert (gateway.end.commit_ts, gateway.end.rows) == (50, {"s1": ROWS, "s2": ROWS})
    outcome = Outcome(TXN, True, 50, "c2")
    assert gateway.take_sent(Outcome) == [("s1", 1, outcome), ("s2", 2, outcome)]


def test_an_abort_decided_by_the_commit_group_is_sent_to_all_shards() -> None:
    gateway = FakeGateway()
    gateway.vote("s1", "s2")
    gateway.attempt.on_decided(Decided(TXN, False, 0, "in doubt"))
    assert gateway.end.refusal.cause == RefusalCause.ENDED
    assert aborts(gateway) == ["s1", "s2"]


def test_an_unrequested_decision_is_ignored() -> None:
    gateway = FakeGateway()
    gateway.attempt.on_decided(Decided(TXN, True, 50, ""))
    assert (gateway.attempt.state, gateway.take_sent(Outcome)) == (AttemptState.EXECUTING, [])


def test_c07_a_vote_after_the_abort_proposes_nothing() -> None:
    """C07: s2 refused, and the vote of s1 arrives after the abort was sent."""
    gateway = FakeGateway()
    gateway.attempt.on_refused(Refused(TXN, "s2", RefusalCause.FAILED))
    assert isinstance(gateway.end, Aborted)
    assert aborts(gateway) == ["s1", "s2"]
    gateway.vote("s1", "s2")
    assert (gateway.take_sent(Decide), gateway.attempt.state) == ([], AttemptState.DONE)


def test_rows_that_are_not_accepted_abort_before_commit_is_proposed() -> None:
    gateway = FakeGateway(refusal=Refused(TXN, "s1", RefusalCause.FAILED))
    gateway.vote("s1", "s2")
    assert isinstance(gateway.end, Aborted)
    assert (gateway.take_sent(Decide), aborts(gateway)) == ([], ["s1", "s2"])


def test_c15_a_wounded_transaction_is_aborted_everywhere_unless_it_holds_all_votes() -> None:
    """C15: with all votes it waits for nothing, so it may go on."""
    gateway = FakeGateway()
    gateway.vote("s1")
    gateway.attempt.on_wound(Wound(TXN, "s1", OLD))
    assert (gateway.end.refusal.cause, gateway.end.refusal.winner) == (RefusalCause.WOUNDED, OLD)
    assert aborts(gateway) == ["s1", "s2"]
    deciding = FakeGateway()
    deciding.vote("s1", "s2")
    deciding.attempt.on_wound(Wound(TXN, "s1", OLD))
    assert (deciding.attempt.state, deciding.results, deciding.take_sent(Outcome)) == (AttemptState.DECIDING, [], [])


def test_c09_duplicate_answers_end_the_attempt_once() -> None:
    """C09: messages after the end change nothing."""
    gateway = FakeGateway()
    gateway.vote("s1", "s2")
    for commit in (True, True, False):
        gateway.attempt.on_decided(Decided(TXN, commit, 50, ""))
    gateway.take_sent(Outcome)
    gateway.attempt.on_wound(Wound(TXN, "s1", OLD))
    gateway.attempt.on_refused(Refused(TXN, "s1", RefusalCause.ENDED))
    gateway.attempt.on_redirect(LeaderRedirect(TXN, "c2", 1))
    assert isinstance(gateway.end, Committed)
    assert gateway.take_sent(Outcome) == []


# -- resending


def test_a_silent_shard_is_asked_again_and_one_that_voted_is_not() -> None:
    gateway = FakeGateway()
    gateway.vote("s1")
    gateway.take_sent(Execute)
    gateway.advance(RESEND_TICKS)
    assert [(shard, node) for shard, node, _ in gateway.take_sent(Execute)] == [("s2", 2)]


def test_a_new_leader_is_asked_at_the_next_tick() -> None:
    gateway = FakeGateway()
    gateway.take_sent(Execute)
    gateway.leaders["s2"] = 3
    gateway.advance(1)
    assert [(shard, node) for shard, node, _ in gateway.take_sent(Execute)] == [("s2", 3)]


def test_the_attempt_follows_a_leader_hint_under_the_same_id() -> None:
    gateway = FakeGateway()
    gateway.take_sent(Execute)
    gateway.leaders["s1"] = 3
    gateway.attempt.on_refused(Refused(TXN, "s1", RefusalCause.NOT_LEADER, leader=3))
    assert [(node, message.txn) for _, node, message in gateway.take_sent(Execute)] == [(3, TXN)]


def test_a_leader_that_does_not_serve_yet_is_asked_again_only_at_the_next_tick() -> None:
    gateway = FakeGateway()
    gateway.take_sent(Execute)
    gateway.attempt.on_refused(Refused(TXN, "s1", RefusalCause.NOT_LEADER, leader=1))
    assert gateway.take_sent(Execute) == []
    gateway.advance(1)
    assert [(shard, node) for shard, node, _ in gateway.take_sent(Execute)] == [("s1", 1)]


def test_c17_the_same_decide_is_resent_to_the_commit_group() -> None:
    """C17: the commit group's leader is silent, or has changed."""
    gateway = FakeGateway()
    gateway.vote("s1", "s2")
    first = gateway.take_sent(Decide)
    gateway.advance(RESEND_TICKS)
    assert gateway.take_sent(Decide) == first
    gateway.leaders["c2"] = 1
    gateway.attempt.on_redirect(LeaderRedirect(TXN, "c2", 1))
    gateway.advance(1)
    assert [(node, message) for _, node, message in gateway.take_sent(Decide)] == [(1, first[0][2])]


# -- in doubt


def test_a_gateway_answers_deciding_only_until_the_deadline_or_the_decision() -> None:
    gateway = FakeGateway()
    request = InDoubt(TXN, "s1", 4)
    gateway.attempt.on_in_doubt(request)
    gateway.vote("s1", "s2")
    gateway.attempt.on_in_doubt(request)
    gateway.now = DEADLINE
    gateway.attempt.on_in_doubt(request)
    gateway.attempt.on_decided(Decided(TXN, True, 50, ""))
    gateway.now = 0
    gateway.attempt.on_in_doubt(request)
    answers = gateway.take_sent(InDoubtResponse)
    assert {(target, node) for target, node, _ in answers} == {("s1", 4)}
    assert [answer.is_active for _, _, answer in answers] == [True, True, False, False]


# -- timeouts


def test_a_timeout_before_the_commit_is_proposed_is_a_certain_abort() -> None:
    gateway = FakeGateway()
    gateway.vote("s1")
    gateway.advance(DEADLINE)
    assert isinstance(gateway.end, Unreachable)
    assert gateway.end.unanswered == ["s2"]
    assert aborts(gateway) == ["s1", "s2"]
    gateway.vote("s2")
    assert gateway.take_sent(Decide) == []


def test_a_timeout_while_deciding_is_unknown_and_sends_no_abort() -> None:
    gateway = FakeGateway()
    gateway.vote("s1", "s2")
    gateway.advance(DEADLINE)
    assert isinstance(gateway.end, Unknown)
    assert gateway.take_sent(Outcome) == []


def test_a_shard_that_got_no_execute_gets_no_abort() -> None:
    gateway = FakeGateway(leaders=(1, 0, 3))
    gateway.advance(DEADLINE)
    assert aborts(gateway) == ["s1"]


# -- one shard, its own commit group


def test_one_shard_commits_without_a_coordinator() -> None:
    gateway = FakeGateway(ONE_SHARD_TXN)
    assert [message.finish for _, _, message in gateway.take_sent(Execute)] == [Finish.COMMIT]
    gateway.attempt.on_finished(Finished(ONE_SHARD_TXN, "s1", 50, ROWS, 50))
    assert isinstance(gateway.end, Committed)
    assert (gateway.end.commit_ts, gateway.sent) == (50, [])


def test_a_refusal_by_the_committing_shard_is_final() -> None:
    gateway = FakeGateway(ONE_SHARD_TXN)
    gateway.attempt.on_refused(Refused(ONE_SHARD_TXN, "s1", RefusalCause.WOUNDED, winner=OLD))
    assert isinstance(gateway.end, Aborted)
    assert gateway.take_sent(Outcome) == []


@pytest.mark.parametrize("refused", [False, True])
def test_a_one_shard_timeout_is_unknown_once_a_message_was_sent(refused: bool) -> None:
    """After NOT_LEADER, a duplicate may still run elsewhere."""
    gateway = FakeGateway(ONE_SHARD_TXN)
    if refused:
        gateway.leaders["s1"] = 0
        gateway.attempt.on_refused(Refused(ONE_SHARD_TXN, "s1", RefusalCause.NOT_LEADER))
    gateway.advance(DEADLINE)
    assert isinstance(gateway.end, Unknown)


def test_an_attempt_that_never_reached_its_only_shard_did_not_happen() -> None:
    gateway = FakeGateway(ONE_SHARD_TXN, leaders=(0, 0, 0))
    gateway.advance(DEADLINE)
    assert isinstance(gateway.end, Unreachable)
    assert gateway.sent == []
