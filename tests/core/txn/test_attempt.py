"""Tests which messages and outcomes the gateway's attempt produces, and when (cases C02, C07, C09, C15, C17)."""

from __future__ import annotations

import pytest

from nodes.core.replicated_log import TICK_MS
from nodes.core.txn.attempt import (
    DECIDING,
    EXECUTING,
    OVER,
    SEND_AGAIN_TICKS,
    Aborted,
    Committed,
    Unknown,
    Unsent,
)
from nodes.core.txn.messages import (
    COMMIT,
    ENDED,
    FAILED,
    NOT_LEADER,
    PREPARE,
    WOUNDED,
    Decide,
    Decided,
    Deciding,
    Execute,
    Finished,
    InDoubt,
    NotHome,
    Outcome,
    Refused,
    Wound,
)
from tests.core.txn.fake_gateway import DEADLINE, OLD, ONE, ROWS, TXN, Gateway
from tests.core.txn.scene import GATEWAY_NODE


def aborts(gateway: Gateway) -> list[str]:
    outcomes = gateway.said(Outcome)
    assert not any(outcome.commit for _, _, outcome in outcomes)
    return [shard for shard, _, _ in outcomes]


# -- several shards


def test_every_shard_gets_its_part_with_less_time_than_the_gateway_has() -> None:
    gateway = Gateway()
    sent = gateway.said(Execute)
    assert [(shard, node, message.finish) for shard, node, message in sent] == [("s1", 1, PREPARE), ("s2", 2, PREPARE)]
    assert all(0 < message.timeout_ms < DEADLINE * TICK_MS for _, _, message in sent)


def test_commit_is_proposed_with_all_votes_in_and_not_before() -> None:
    gateway = Gateway()
    gateway.vote("s1", "s1")
    assert gateway.said(Decide) == []
    gateway.vote("s2")
    assert gateway.said(Decide) == [("c2", 3, Decide(TXN, GATEWAY_NODE, ["s1", "s2"]))]
    assert (gateway.attempt.state, gateway.ends) == (DECIDING, [])


def test_c02_only_the_homes_decision_commits() -> None:
    """C02: votes alone commit nothing."""
    gateway = Gateway()
    gateway.vote("s1", "s2")
    assert gateway.said(Outcome) == []
    gateway.attempt.on_decided(Decided(TXN, True, 50, ""))
    assert isinstance(gateway.end, Committed)
    assert (gateway.end.commit_ts, gateway.end.rows) == (50, {"s1": ROWS, "s2": ROWS})
    outcome = Outcome(TXN, True, 50, "c2")
    assert gateway.said(Outcome) == [("s1", 1, outcome), ("s2", 2, outcome)]


def test_an_abort_decided_by_the_home_is_sent_to_all_shards() -> None:
    gateway = Gateway()
    gateway.vote("s1", "s2")
    gateway.attempt.on_decided(Decided(TXN, False, 0, "in doubt"))
    assert gateway.end.refusal.cause == ENDED
    assert aborts(gateway) == ["s1", "s2"]


def test_an_unrequested_decision_is_ignored() -> None:
    gateway = Gateway()
    gateway.attempt.on_decided(Decided(TXN, True, 50, ""))
    assert (gateway.attempt.state, gateway.said(Outcome)) == (EXECUTING, [])


def test_c07_a_vote_after_the_abort_proposes_nothing() -> None:
    """C07: s2 refused, and the vote of s1 arrives after the abort was sent."""
    gateway = Gateway()
    gateway.attempt.on_refused(Refused(TXN, "s2", FAILED))
    assert isinstance(gateway.end, Aborted)
    assert aborts(gateway) == ["s1", "s2"]
    gateway.vote("s1", "s2")
    assert (gateway.said(Decide), gateway.attempt.state) == ([], OVER)


def test_rows_that_are_not_accepted_abort_before_commit_is_proposed() -> None:
    gateway = Gateway(refusal=Refused(TXN, "s1", FAILED))
    gateway.vote("s1", "s2")
    assert isinstance(gateway.end, Aborted)
    assert (gateway.said(Decide), aborts(gateway)) == ([], ["s1", "s2"])


def test_c15_a_wounded_transaction_is_aborted_everywhere_unless_it_holds_all_votes() -> None:
    """C15: with all votes it waits for nothing, so it may go on."""
    gateway = Gateway()
    gateway.vote("s1")
    gateway.attempt.on_wound(Wound(TXN, "s1", OLD))
    assert (gateway.end.refusal.cause, gateway.end.refusal.winner) == (WOUNDED, OLD)
    assert aborts(gateway) == ["s1", "s2"]
    deciding = Gateway()
    deciding.vote("s1", "s2")
    deciding.attempt.on_wound(Wound(TXN, "s1", OLD))
    assert (deciding.attempt.state, deciding.ends, deciding.said(Outcome)) == (DECIDING, [], [])


def test_c09_duplicate_answers_end_the_attempt_once() -> None:
    """C09: messages after the end change nothing."""
    gateway = Gateway()
    gateway.vote("s1", "s2")
    for commit in (True, True, False):
        gateway.attempt.on_decided(Decided(TXN, commit, 50, ""))
    gateway.said(Outcome)
    gateway.attempt.on_wound(Wound(TXN, "s1", OLD))
    gateway.attempt.on_refused(Refused(TXN, "s1", ENDED))
    gateway.attempt.on_not_home(NotHome(TXN, "c2", 1))
    assert isinstance(gateway.end, Committed)
    assert gateway.said(Outcome) == []


# -- resending


def test_a_silent_shard_is_asked_again_and_one_that_voted_is_not() -> None:
    gateway = Gateway()
    gateway.vote("s1")
    gateway.said(Execute)
    gateway.pass_ticks(SEND_AGAIN_TICKS)
    assert [(shard, node) for shard, node, _ in gateway.said(Execute)] == [("s2", 2)]


def test_a_new_leader_is_asked_at_the_next_tick() -> None:
    gateway = Gateway()
    gateway.said(Execute)
    gateway.leaders["s2"] = 3
    gateway.pass_ticks(1)
    assert [(shard, node) for shard, node, _ in gateway.said(Execute)] == [("s2", 3)]


def test_the_attempt_follows_a_leader_hint_under_the_same_id() -> None:
    gateway = Gateway()
    gateway.said(Execute)
    gateway.leaders["s1"] = 3
    gateway.attempt.on_refused(Refused(TXN, "s1", NOT_LEADER, leader=3))
    assert [(node, message.txn) for _, node, message in gateway.said(Execute)] == [(3, TXN)]


def test_a_leader_that_does_not_serve_yet_is_asked_again_only_at_the_next_tick() -> None:
    gateway = Gateway()
    gateway.said(Execute)
    gateway.attempt.on_refused(Refused(TXN, "s1", NOT_LEADER, leader=1))
    assert gateway.said(Execute) == []
    gateway.pass_ticks(1)
    assert [(shard, node) for shard, node, _ in gateway.said(Execute)] == [("s1", 1)]


def test_c17_the_same_decide_is_resent_to_the_home() -> None:
    """C17: the home's leader is silent, or has changed."""
    gateway = Gateway()
    gateway.vote("s1", "s2")
    first = gateway.said(Decide)
    gateway.pass_ticks(SEND_AGAIN_TICKS)
    assert gateway.said(Decide) == first
    gateway.leaders["c2"] = 1
    gateway.attempt.on_not_home(NotHome(TXN, "c2", 1))
    gateway.pass_ticks(1)
    assert [(node, message) for _, node, message in gateway.said(Decide)] == [(1, first[0][2])]


# -- in doubt


def test_a_gateway_answers_deciding_only_until_the_deadline_or_the_decision() -> None:
    gateway = Gateway()
    question = InDoubt(TXN, "s1", 4)
    gateway.attempt.on_in_doubt(question)
    gateway.vote("s1", "s2")
    gateway.attempt.on_in_doubt(question)
    gateway.now = DEADLINE
    gateway.attempt.on_in_doubt(question)
    gateway.attempt.on_decided(Decided(TXN, True, 50, ""))
    gateway.now = 0
    gateway.attempt.on_in_doubt(question)
    answers = gateway.said(Deciding)
    assert {(target, node) for target, node, _ in answers} == {("s1", 4)}
    assert [answer.known for _, _, answer in answers] == [True, True, False, False]


# -- timeouts


def test_a_timeout_before_the_commit_is_proposed_is_a_certain_abort() -> None:
    gateway = Gateway()
    gateway.vote("s1")
    gateway.pass_ticks(DEADLINE)
    assert isinstance(gateway.end, Unsent)
    assert gateway.end.silent == ["s2"]
    assert aborts(gateway) == ["s1", "s2"]
    gateway.vote("s2")
    assert gateway.said(Decide) == []


def test_a_timeout_while_deciding_is_unknown_and_sends_no_abort() -> None:
    gateway = Gateway()
    gateway.vote("s1", "s2")
    gateway.pass_ticks(DEADLINE)
    assert isinstance(gateway.end, Unknown)
    assert gateway.said(Outcome) == []


def test_a_shard_that_got_no_execute_gets_no_abort() -> None:
    gateway = Gateway(leaders=(1, 0, 3))
    gateway.pass_ticks(DEADLINE)
    assert aborts(gateway) == ["s1"]


# -- one shard, its own home


def test_one_shard_commits_without_a_coordinator() -> None:
    gateway = Gateway(ONE)
    assert [message.finish for _, _, message in gateway.said(Execute)] == [COMMIT]
    gateway.attempt.on_finished(Finished(ONE, "s1", 50, ROWS, 50))
    assert isinstance(gateway.end, Committed)
    assert (gateway.end.commit_ts, gateway.sent) == (50, [])


def test_a_refusal_by_the_home_shard_is_final() -> None:
    gateway = Gateway(ONE)
    gateway.attempt.on_refused(Refused(ONE, "s1", WOUNDED, winner=OLD))
    assert isinstance(gateway.end, Aborted)
    assert gateway.said(Outcome) == []


@pytest.mark.parametrize("refused", [False, True])
def test_a_one_shard_timeout_is_unknown_once_a_message_was_sent(refused: bool) -> None:
    """After NOT_LEADER, a duplicate may still run elsewhere."""
    gateway = Gateway(ONE)
    if refused:
        gateway.leaders["s1"] = 0
        gateway.attempt.on_refused(Refused(ONE, "s1", NOT_LEADER))
    gateway.pass_ticks(DEADLINE)
    assert isinstance(gateway.end, Unknown)


def test_an_attempt_that_never_reached_its_only_shard_did_not_happen() -> None:
    gateway = Gateway(ONE, leaders=(0, 0, 0))
    gateway.pass_ticks(DEADLINE)
    assert isinstance(gateway.end, Unsent)
    assert gateway.sent == []
