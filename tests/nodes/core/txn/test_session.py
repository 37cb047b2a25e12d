"""Tests which steps the gateway sends for an interactive transaction, and when the transaction ends."""

from __future__ import annotations

from typing import Any

import pytest

from nodes.core.txn.gateway.attempt import RESEND_TICKS
from nodes.core.txn.gateway.session import Rows, SessionState, TxnSession
from nodes.core.txn.messages import (
    Execute,
    Finish,
    InDoubt,
    InDoubtResponse,
    Outcome,
    RefusalCause,
    Refused,
    StepResponse,
)
from nodes.sql.fragments import ShardRows
from tests.nodes.core.txn.fakes import FakeSender, new_id, update
from txstore.errors import ErrorInfo

TXN = new_id(2, "c1")
DEADLINE = 100


class Gateway(FakeSender):
    """Runs one session and records its results."""

    def __init__(self) -> None:
        super().__init__(s1=1, s2=2)
        self.results: list[tuple[Rows, StepResponse | None]] = []
        self.aborts: list[Refused] = []
        self.session = TxnSession(TXN, b"priority", "c1", self, self.aborts.append)

    def run(self, *shards: str) -> None:
        parts = {shard: [update(1, 1)] for shard in shards}
        self.session.run(parts, self.now + DEADLINE, lambda rows, failure: self.results.append((rows, failure)))

    def sent_steps(self) -> list[tuple[str, int, int, int]]:
        """Returns (shard, number, keep, incarnation) for each step sent since the last call."""
        found = [
            (shard, each.step, each.base_step, each.incarnation)
            for shard, each in self.sent
            if isinstance(each, Execute)
        ]
        assert all(each.finish == Finish.KEEP_OPEN for _, each in self.sent if isinstance(each, Execute))
        self.sent = [each for each in self.sent if not isinstance(each[1], Execute)]
        return found

    def respond(self, shard: str, number: int, incarnation: int = 5, **fields: Any) -> None:
        self.session.on_step_response(
            self.leaders[shard], StepResponse(TXN, shard, number, incarnation, [ShardRows([], 1)], **fields)
        )

    def advance(self, count: int) -> None:
        for _ in range(count):
            self.now += 1
            self.session.tick()


@pytest.fixture
def gateway() -> Gateway:
    return Gateway()


def test_a_step_completes_when_all_its_shards_have_answered(gateway: Gateway) -> None:
    gateway.run("s1", "s2")
    assert gateway.sent_steps() == [("s1", 1, 0, 0), ("s2", 1, 0, 0)]
    gateway.respond("s1", 1)
    assert (gateway.results, gateway.session.state) == ([], SessionState.RUNNING)
    gateway.respond("s2", 1)
    ((rows, failure),) = gateway.results
    assert (sorted(rows), failure, gateway.session.state) == (["s1", "s2"], None, SessionState.OPEN)


def test_the_next_step_names_the_step_that_each_shard_must_keep(gateway: Gateway) -> None:
    gateway.run("s1", "s2")
    gateway.respond("s1", 1)
    gateway.respond("s2", 1)
    gateway.session.keep()
    gateway.sent_steps()
    gateway.run("s1")
    assert gateway.sent_steps() == [("s1", 2, 1, 5)]
    gateway.respond("s1", 2)
    gateway.run("s1", "s2")  # the previous step was not kept
    assert gateway.sent_steps() == [("s1", 3, 1, 5), ("s2", 2, 1, 5)]


def test_a_savepoint_records_the_kept_step_of_each_shard(gateway: Gateway) -> None:
    gateway.run("s1")
    gateway.respond("s1", 1)
    gateway.session.keep()
    gateway.session.savepoint("a")
    gateway.run("s1", "s2")
    gateway.respond("s1", 2)
    gateway.respond("s2", 1)
    gateway.session.keep()
    gateway.session.rollback_to("a")
    shards = gateway.session.end()
    assert {shard: (sent_steps.step, sent_steps.base_step) for shard, sent_steps in shards.items()} == {
        "s1": (2, 1),
        "s2": (1, 0),
    }


def test_a_step_fails_if_it_fails_on_one_shard(gateway: Gateway) -> None:
    gateway.run("s1", "s2")
    gateway.respond("s1", 1, error=ErrorInfo("constraint", "no", "23514"))
    gateway.respond("s2", 1)
    ((rows, failure),) = gateway.results
    assert failure is not None
    assert (rows, failure.shard) == ({}, "s1")
    assert [sent_steps.base_step for sent_steps in gateway.session.shards.values()] == [0, 0]


def test_an_unanswered_step_is_resent_to_the_current_leader(gateway: Gateway) -> None:
    gateway.run("s1")
    gateway.sent_steps()
    gateway.advance(RESEND_TICKS)
    assert gateway.sent_steps() == [("s1", 1, 0, 0)]
    gateway.leaders["s1"] = 3
    gateway.advance(1)
    assert gateway.sent_steps() == [("s1", 1, 0, 0)]
    gateway.session.on_refused(1, Refused(TXN, "s1", RefusalCause.NOT_LEADER))
    gateway.advance(1)
    assert gateway.sent_steps() == [("s1", 1, 0, 0)]
    assert gateway.aborts == []


def test_the_first_answer_fixes_the_incarnation(gateway: Gateway) -> None:
    gateway.run("s1", "s2")
    gateway.respond("s1", 1, incarnation=5)
    gateway.respond("s1", 1, incarnation=6)
    gateway.respond("s2", 1)
    gateway.session.keep()
    gateway.sent_steps()
    gateway.run("s1")
    assert gateway.sent_steps() == [("s1", 2, 1, 5)]
    gateway.respond("s1", 2, incarnation=6)
    assert gateway.session.state == SessionState.RUNNING


@pytest.mark.parametrize("cause", [RefusalCause.WOUNDED, RefusalCause.ENDED, RefusalCause.NOT_LEADER])
def test_a_shard_that_loses_the_transaction_aborts_it_everywhere(gateway: Gateway, cause: int) -> None:
    gateway.run("s1", "s2")
    gateway.respond("s1", 1)
    gateway.respond("s2", 1)
    gateway.sent.clear()
    gateway.session.on_refused(1, Refused(TXN, "s1", cause))
    assert [refusal.shard for refusal in gateway.aborts] == ["s1"]
    assert gateway.sent == [(shard, Outcome(TXN, False, 0, "c1")) for shard in ("s1", "s2")]
    assert gateway.session.state == SessionState.DONE
    gateway.session.on_refused(2, Refused(TXN, "s2", cause))
    assert len(gateway.aborts) == 1


def test_a_step_that_times_out_aborts_the_transaction(gateway: Gateway) -> None:
    gateway.run("s1", "s2")
    gateway.respond("s1", 1)
    gateway.advance(DEADLINE)
    (refusal,) = gateway.aborts
    assert refusal.error is not None
    assert refusal.error.message.startswith("s2 did not answer")
    assert gateway.results == []


def test_a_shard_that_asks_learns_whether_the_transaction_is_open(gateway: Gateway) -> None:
    gateway.run("s1")
    for shard, known in (("s1", True), ("s2", False)):
        gateway.session.on_in_doubt(InDoubt(TXN, shard, 9))
        assert gateway.sent[-1] == (shard, InDoubtResponse(TXN, shard, known))
    gateway.session.roll_back()
    gateway.session.on_in_doubt(InDoubt(TXN, "s1", 9))
    assert gateway.sent[-1] == ("s1", InDoubtResponse(TXN, "s1", False))


def test_a_refusal_from_an_earlier_leader_is_ignored() -> None:
    gateway = Gateway()
    gateway.run("s1")
    gateway.leaders["s1"] = 3
    gateway.advance(1)
    gateway.respond("s1", 1)
    gateway.session.on_refused(1, Refused(TXN, "s1", RefusalCause.NOT_LEADER))
    assert gateway.aborts == []
    gateway.session.on_refused(3, Refused(TXN, "s1", RefusalCause.NOT_LEADER))
    assert [refusal.cause for refusal in gateway.aborts] == [RefusalCause.ENDED]


def test_each_step_lists_the_steps_of_the_savepoints() -> None:
    gateway = Gateway()
    for number, name in enumerate(("a", "", "b"), start=1):
        gateway.run("s1")
        gateway.respond("s1", number)
        gateway.session.keep()
        if name:
            gateway.session.savepoint(name)
    gateway.run("s1")
    assert [each.savepoints for _, each in gateway.sent if isinstance(each, Execute)] == [(), (1,), (1,), (1, 3)]
