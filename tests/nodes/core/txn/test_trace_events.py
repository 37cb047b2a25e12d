"""State machines trace each step of a transaction for its trace, together with its position in the log."""

from __future__ import annotations

from nodes.core import trace_events
from nodes.core.trace_events import TraceEvent
from nodes.core.txn.messages import Decide, Decided, Finished, InDoubt, Outcome, RefusalCause, Refused
from nodes.core.txn.participant.recovery import FIRST_REQUEST_TICKS
from tests.nodes.core.txn.fake_gateway import ONE_SHARD_TXN, TXN, FakeGateway
from tests.nodes.core.txn.fakes import (
    GATEWAY_NODE,
    CoordinatorReplica,
    ShardReplica,
    execute,
    new_id,
    one_shard,
    update,
)

OLD = new_id(1)
YOUNG = new_id(3)


def traced(replica: ShardReplica | CoordinatorReplica, txn: bytes) -> list[tuple[str, object]]:
    return [(step, detail) for step, traced_txn, detail in replica.host.traced if traced_txn == txn]


def test_a_participant_traces_arrival_evaluation_vote_and_end_with_epoch_and_slot() -> None:
    shard = ShardReplica()
    shard.receive(execute(TXN, update(1, -10)))
    shard.apply()
    shard.receive(Outcome(TXN, True, 50, "c2"))
    shard.apply()
    slot = shard.slot
    assert traced(shard, TXN) == [
        (TraceEvent.ARRIVED, GATEWAY_NODE),
        (TraceEvent.EVALUATED, (1, "")),
        (TraceEvent.PREPARED, (1, slot - 1)),
        (TraceEvent.ENDED, (1, slot, True, 50)),
    ]


def test_a_lock_wait_traces_the_blocker() -> None:
    shard = ShardReplica()
    shard.receive(execute(OLD, update(1, -10)))
    shard.apply()
    shard.receive(execute(YOUNG, update(1, 5)))
    arrived, (step, (holder, _)) = traced(shard, YOUNG)  # type: ignore[misc]
    assert (arrived, step, holder) == ((TraceEvent.ARRIVED, GATEWAY_NODE), TraceEvent.LOCK_WAIT, OLD)


def test_a_lock_timeout_traces_the_blocker() -> None:
    shard = ShardReplica()
    shard.receive(execute(OLD, update(1, -10)))
    shard.apply()
    shard.receive(execute(YOUNG, update(1, 5), timeout_ms=100))
    shard.advance(5)
    assert traced(shard, YOUNG)[-1] == (TraceEvent.REJECTED, (RefusalCause.TIMED_OUT, OLD))
    shard.receive(Outcome(YOUNG, False, 0, "c2"))  # the gateway sends the abort to all shards
    assert traced(shard, YOUNG)[-1] == (TraceEvent.REJECTED, (RefusalCause.TIMED_OUT, OLD)), (
        "the first reason is the true one"
    )
    assert [step for step, _ in traced(shard, YOUNG)].count(TraceEvent.REJECTED) == 1


def test_a_wound_at_the_committing_shard_is_traced_as_an_abort() -> None:
    shard = ShardReplica()
    shard.receive(one_shard(ONE_SHARD_TXN, update(1, -10)), execute(OLD, update(1, 1)))
    shard.apply()
    assert traced(shard, ONE_SHARD_TXN)[-1][0] == TraceEvent.ABORTED


def test_a_statement_that_fails_traces_why_and_the_refusal() -> None:
    shard = ShardReplica()
    shard.receive(execute(TXN, update(1, -1_000)))
    shard.host.answer_confirm()
    found = dict(traced(shard, TXN))
    assert "check" in found[TraceEvent.EVALUATED][1]  # type: ignore[index]
    assert found[TraceEvent.REJECTED] == (RefusalCause.FAILED, b"")


def test_a_commit_of_one_shard_traces_the_decision_where_it_was_made() -> None:
    shard = ShardReplica()
    shard.receive(one_shard(ONE_SHARD_TXN, update(1, -10)))
    shard.host.answer_timestamp(77)
    shard.apply()
    assert traced(shard, ONE_SHARD_TXN)[-1] == (TraceEvent.COMMITTED, (1, shard.slot, 77))


def test_an_abort_of_one_shard_is_traced_with_its_reason() -> None:
    shard = ShardReplica()
    shard.receive(one_shard(ONE_SHARD_TXN, update(1, -1_000)))
    shard.apply()
    step, detail = traced(shard, ONE_SHARD_TXN)[-1]
    assert (step, detail[:2]) == (TraceEvent.ABORTED, (1, shard.slot))  # type: ignore[index]


def test_a_participant_in_doubt_traces_whom_it_asks() -> None:
    shard = ShardReplica()
    shard.receive(execute(TXN, update(1, -10)))
    shard.apply()
    shard.advance(FIRST_REQUEST_TICKS)
    assert traced(shard, TXN)[-1] == (TraceEvent.IN_DOUBT, "gateway")
    shard.advance(30)
    assert (TraceEvent.IN_DOUBT, "home") in traced(shard, TXN)


def test_a_replica_that_does_not_lead_traces_no_step_of_a_shard() -> None:
    shard = ShardReplica()
    shard.receive(execute(TXN, update(1, -10)))
    shard.apply()
    follower = ShardReplica(node=2, become_leader=False)
    follower.append(*(entry.data for entry in shard.log))
    assert follower.host.traced == []


def test_every_replica_of_the_commit_group_traces_the_first_decision_and_no_later_one() -> None:
    coordinator = CoordinatorReplica(has_oracle=True)
    coordinator.apply()
    coordinator.receive(Decide(TXN, GATEWAY_NODE, ["s1", "s2"]))
    coordinator.receive(InDoubt(TXN, "s1", 1))
    coordinator.apply()
    ((step, detail),) = traced(coordinator, TXN)
    assert (step, detail[2], detail[4]) == (TraceEvent.DECISION, True, "")  # type: ignore[index]
    follower = CoordinatorReplica(log=coordinator.log)
    assert [step for step, _ in traced(follower, TXN)] == [TraceEvent.DECISION]


def test_an_attempt_traces_its_messages_and_their_answers() -> None:
    gateway = FakeGateway()
    gateway.vote("s1", "s2")
    gateway.attempt.on_decided(Decided(TXN, True, 50, ""))
    assert gateway.traced == [
        (TraceEvent.SENT, "s1", 1),
        (TraceEvent.SENT, "s2", 2),
        (TraceEvent.VOTED, "s1", None),
        (TraceEvent.VOTED, "s2", None),
        (TraceEvent.DECISION_REQUESTED, "c2", 3),
        (TraceEvent.DECIDED, "c2", (True, 50, "")),
    ]


def test_an_attempt_traces_a_refusal_and_the_winner() -> None:
    gateway = FakeGateway()
    gateway.attempt.on_refused(Refused(TXN, "s2", RefusalCause.WOUNDED, winner=OLD))
    assert gateway.traced[-1] == (TraceEvent.REFUSED, "s2", (RefusalCause.WOUNDED, OLD))


def test_a_one_shard_attempt_traces_the_answer_of_its_commit_group() -> None:
    gateway = FakeGateway(ONE_SHARD_TXN)
    gateway.attempt.on_finished(Finished(ONE_SHARD_TXN, "s1", 60, [], 60))
    assert gateway.traced == [(TraceEvent.SENT, "s1", 1), (TraceEvent.FINISHED, "s1", 60)]


def test_each_step_says_what_its_detail_holds() -> None:
    assert set(TraceEvent) == set(trace_events.DETAILS)
