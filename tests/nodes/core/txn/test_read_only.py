"""A read-only interactive transaction ends without an entry, once each shard has confirmed its locks."""

from __future__ import annotations

from functools import partial
from typing import Any

import pytest

from nodes.core.replicated_log import TICK_MS
from nodes.core.trace_events import TraceEvent
from nodes.core.txn.entries import AdvanceWatermarks, EndTxn, PrepareTxn, encode
from nodes.core.txn.gateway.attempt import RESEND_TICKS, Aborted, Attempt, Committed, FinalStep, Unreachable
from nodes.core.txn.gateway.session import TxnSession
from nodes.core.txn.messages import Decide, Execute, Finish, Finished, Outcome, RefusalCause, Refused, StepResponse
from nodes.sql.fragments import Fragment
from tests.nodes.core.txn.fakes import (
    GATEWAY_NODE,
    INCARNATION,
    FakeSender,
    ShardReplica,
    execute,
    new_id,
    row,
    select,
    step_of,
    update,
)
from txstore.protocol import ids

TXN = new_id(5, "c1")
OLDER = new_id(1, "c1")
OTHER = new_id(9, "c1")
step = partial(step_of, TXN)

# -- at the shard


def confirm(number: int = 2, keep: int = -1, incarnation: int = INCARNATION) -> Execute:
    return step(number, finish=Finish.CONFIRM, keep=keep, incarnation=incarnation)


def reading(*fragments: Fragment) -> ShardReplica:
    """Returns a leader on which TXN has run these fragments, or has read account 1."""
    shard = ShardReplica()
    shard.receive(step(1, *(fragments or (select(1),))))
    assert len(shard.host.take_sent(StepResponse)) == 1
    return shard


def test_a_new_round_confirms_the_held_locks_without_an_entry() -> None:
    shard = reading()
    assert shard.host.confirms == []
    shard.receive(confirm())
    assert len(shard.host.confirms) == 1
    assert shard.host.is_silent
    assert (2, row(1)) in shard.locks.held_by(TXN)
    shard.host.answer_confirm()
    assert shard.host.take_sent(Finished) == [Finished(TXN, "s1", 0, [], shard.machine.state.largest_ts)]
    assert (len(shard.locks), shard.proposals) == (0, [])
    assert (TraceEvent.RELEASED, TXN, None) in shard.host.traced


def test_the_session_token_dates_from_the_last_step() -> None:
    """A later commit, which the transaction has not seen, may conflict with its reads on other shards."""
    shard = reading()
    before = shard.machine.state.largest_ts
    shard.append(encode(PrepareTxn(OTHER, ids.priority_of(OTHER), GATEWAY_NODE, [], [], [], 0)))
    shard.append(encode(EndTxn(OTHER, True, before + 50)))
    assert shard.machine.state.largest_ts == before + 50
    shard.receive(confirm())
    shard.host.answer_confirm()
    assert [answer.seen_ts for answer in shard.host.take_sent(Finished)] == [before]


def test_a_duplicate_confirm_is_answered_without_a_new_round() -> None:
    shard = reading()
    shard.receive(confirm(), confirm())
    shard.host.answer_confirm()
    assert (len(shard.host.take_sent(Finished)), shard.host.confirms) == (1, [])
    shard.receive(confirm())
    assert (len(shard.host.take_sent(Finished)), shard.host.confirms) == (1, [])


def test_a_late_first_step_does_not_reopen_a_released_transaction() -> None:
    shard = reading()
    shard.receive(confirm())
    shard.host.answer_confirm()
    shard.host.take_sent(Finished)
    shard.receive(step(1, select(1)))
    assert (shard.host.take_sent(StepResponse), len(shard.locks)) == ([], 0)


def test_a_duplicate_confirm_is_refused_once_the_answer_is_forgotten() -> None:
    """The gateway is still asking, so it has reported nothing and can abort."""
    shard = reading()
    shard.receive(confirm())
    shard.host.answer_confirm()
    assert shard.machine.leadership is not None
    shard.machine.leadership.participant._responses.clear()
    shard.receive(confirm())
    assert [(each.cause, each.error.sqlstate) for each in shard.host.take_sent(Refused) if each.error] == [
        (RefusalCause.ENDED, "40001")
    ]


@pytest.mark.parametrize("round_fails_first", [True, False])
def test_a_deposed_leader_confirms_nothing(round_fails_first: bool) -> None:
    """The leader may first see its round fail, or first lose its leadership."""
    shard = reading()
    shard.receive(confirm())
    if round_fails_first:
        shard.host.answer_confirm(False)
    shard.machine.step_down()
    if not round_fails_first:
        shard.host.answer_confirm(True)
    assert shard.host.take_sent(Finished) == []
    assert [each.cause for each in shard.host.take_sent(Refused)] == [RefusalCause.NOT_LEADER]


def test_a_new_leader_refuses_to_confirm() -> None:
    successor = reading().restarted()
    successor.receive(confirm())
    assert [each.cause for each in successor.host.take_sent(Refused)] == [RefusalCause.ENDED]
    assert successor.host.confirms == []


@pytest.mark.parametrize("message", [confirm(incarnation=INCARNATION + 1), confirm(3, keep=2)])
def test_a_confirm_for_another_incarnation_or_step_is_refused(message: Execute) -> None:
    shard = reading()
    shard.receive(message)
    assert [each.cause for each in shard.host.take_sent(Refused)] == [RefusalCause.ENDED]
    assert (shard.host.confirms, len(shard.locks)) == ([], 0)


def test_a_transaction_that_wrote_cannot_end_as_read_only() -> None:
    shard = reading(update(1, -10))
    shard.receive(confirm())
    assert [each.cause for each in shard.host.take_sent(Refused)] == [RefusalCause.ENDED]
    assert (shard.host.confirms, shard.proposals) == ([], [])


def test_an_older_transaction_wounds_before_the_confirm_and_waits_after_it() -> None:
    shard = reading()
    shard.receive(execute(OLDER, update(1, 1)))
    assert [each.cause for each in shard.host.take_sent(Refused)] == [RefusalCause.WOUNDED]
    shard.receive(confirm())
    assert [each.cause for each in shard.host.take_sent(Refused)] == [RefusalCause.WOUNDED]
    shard = reading()
    shard.receive(confirm(), execute(OLDER, update(1, 1)))
    assert shard.locks.is_waiting(OLDER)
    shard.host.answer_confirm()
    assert len(shard.host.take_sent(Finished)) == 1
    assert [proposal.txn for proposal in shard.proposals] == [OLDER]


def test_an_abort_before_or_during_the_confirm_leaves_no_state() -> None:
    for messages in ((Outcome(TXN, False, 0, "c1"), confirm()), (confirm(), Outcome(TXN, False, 0, "c1"))):
        shard = reading()
        shard.receive(*messages)
        while shard.host.confirms:
            shard.host.answer_confirm()
        assert (len(shard.locks), shard.proposals) == (0, [])
        shard.receive(step(1, select(1)))
        assert shard.host.take_sent(StepResponse) == []


def test_an_id_below_the_watermark_has_nothing_to_confirm() -> None:
    shard = ShardReplica()
    shard.append(encode(AdvanceWatermarks(ids.time_of(TXN), 0, 0)))
    shard.receive(confirm())
    assert [each.cause for each in shard.host.take_sent(Refused)] == [RefusalCause.ENDED]


# -- at the gateway


class Gateway(FakeSender):
    """Runs the final attempt of a transaction that read on s1 and s2."""

    def __init__(self) -> None:
        super().__init__(s1=1, s2=2, c1=3)
        self.results: list[Any] = []
        last = {"s1": FinalStep(3, 2, 7), "s2": FinalStep(2, 1, 8)}
        parts: dict[str, list[Fragment]] = {"s1": [], "s2": []}
        self.attempt = Attempt(
            TXN, TXN[:20], parts, 100, self, lambda rows, callback: callback(None), self.results.append, last, True
        )
        self.attempt.start()

    def take_sent(self, kind: type) -> list[tuple[str, Any]]:
        found = [each for each in self.sent if isinstance(each[1], kind)]
        self.sent = [each for each in self.sent if not isinstance(each[1], kind)]
        return found

    def finish(self, shard: str, seen_ts: int) -> None:
        self.attempt.on_finished(Finished(TXN, shard, 0, [], seen_ts))

    def advance(self, count: int) -> None:
        for _ in range(count):
            self.now += 1
            if not self.results:
                self.attempt.tick()


ABORTS = [("s1", Outcome(TXN, False, 0, "c1")), ("s2", Outcome(TXN, False, 0, "c1"))]


def test_every_shard_is_asked_to_confirm_its_last_step_and_the_commit_group_is_asked_nothing() -> None:
    gateway = Gateway()
    sent = [
        (shard, each.finish, each.step, each.base_step, each.incarnation) for shard, each in gateway.take_sent(Execute)
    ]
    assert sent == [("s1", Finish.CONFIRM, 3, 2, 7), ("s2", Finish.CONFIRM, 2, 1, 8)]
    gateway.finish("s1", 40)
    gateway.finish("s1", 90)
    assert gateway.results == []
    gateway.finish("s2", 30)
    (end,) = gateway.results
    assert isinstance(end, Committed)
    assert (end.commit_ts, end.seen_ts) == (0, 40)
    assert (gateway.take_sent(Decide), gateway.take_sent(Outcome)) == ([], [])
    assert [shard for trace_event, shard in gateway.traced if trace_event == TraceEvent.CONFIRMED] == ["s1", "s2"]


def test_one_shards_refusal_aborts_the_transaction_everywhere() -> None:
    gateway = Gateway()
    gateway.finish("s1", 40)
    gateway.attempt.on_refused(Refused(TXN, "s2", RefusalCause.ENDED))
    assert isinstance(gateway.results[0], Aborted)
    assert gateway.take_sent(Outcome) == ABORTS
    gateway.finish("s2", 30)
    assert len(gateway.results) == 1


def test_a_confirm_is_resent_until_the_deadline_and_then_aborts_for_certain() -> None:
    gateway = Gateway()
    gateway.finish("s2", 30)
    gateway.take_sent(Execute)
    gateway.advance(RESEND_TICKS)
    assert [shard for shard, _ in gateway.take_sent(Execute)] == ["s1"]
    gateway.leaders["s1"] = 3
    gateway.attempt.on_refused(Refused(TXN, "s1", RefusalCause.NOT_LEADER, leader=3))
    assert [(shard, each.incarnation) for shard, each in gateway.take_sent(Execute)] == [("s1", 7)]
    gateway.advance(100)
    (end,) = gateway.results
    assert isinstance(end, Unreachable)
    assert end.unanswered == ["s1"]
    assert gateway.take_sent(Outcome) == ABORTS


def test_the_attempt_can_be_withdrawn_until_all_shards_have_confirmed() -> None:
    gateway = Gateway()
    gateway.finish("s1", 40)
    assert gateway.attempt.may_be_withdrawn
    gateway.attempt.withdraw()
    gateway.finish("s2", 30)
    assert (gateway.results, gateway.take_sent(Outcome), gateway.attempt.may_be_withdrawn) == ([], ABORTS, False)
    gateway = Gateway()
    gateway.finish("s1", 40)
    gateway.finish("s2", 30)
    assert not gateway.attempt.may_be_withdrawn


@pytest.mark.parametrize(
    ("fragments", "wrote"),
    [([select(1)], False), ([select(1), update(1, 0)], True), ([], False)],
    ids=["only read", "wrote, and undid it", "asked nothing"],
)
def test_an_undone_write_still_counts_as_a_write(fragments: list[Fragment], wrote: bool) -> None:
    sender = Gateway()
    session = TxnSession(TXN, b"priority", "c1", sender, lambda refusal: None)
    session.savepoint("a")
    for number, fragment in enumerate(fragments, start=1):
        session.run({"s1": [fragment]}, sender.now + 10_000 // TICK_MS, lambda rows, failure: None)
        session.on_step_response(1, StepResponse(TXN, "s1", number, 5, []))
        session.keep()
    session.rollback_to("a")
    assert session.may_have_written is wrote
