"""Tests the steps and aborts of interactive transactions on a shard's leader (case C16)."""

from __future__ import annotations

from functools import partial
from typing import Any

import pytest
from msgspec.structs import replace

from nodes.core.host import GATEWAY
from nodes.core.replicated_log import TICK_MS
from nodes.core.txn.entries import AdvanceWatermarks, encode
from nodes.core.txn.messages import (
    WOULD_WAIT,
    Execute,
    Finish,
    InDoubt,
    InDoubtResponse,
    Outcome,
    RefusalCause,
    Refused,
    StepResponse,
    Voted,
)
from nodes.core.txn.participant.steps import GATEWAY_TIMEOUT_TICKS, PING_TICKS
from nodes.sql.fragments import Fragment
from tests.nodes.core.txn.fakes import (
    GATEWAY_NODE,
    INCARNATION,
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
YOUNGER = new_id(9, "c1")
step = partial(step_of, TXN)


def prepare(number: int, keep: int = -1, incarnation: int = INCARNATION) -> Execute:
    return step(number, keep=keep, incarnation=incarnation, finish=Finish.PREPARE)


def step_results(shard: ShardReplica) -> list[tuple[int, list[Any]]]:
    """Returns (step number, rows of each statement) for each new answer."""
    return [(answer.step, [rows.rows for rows in answer.rows]) for answer in shard.host.take_sent(StepResponse)]


def commit(shard: ShardReplica, number: int, keep: int = -1) -> None:
    shard.receive(prepare(number, keep))
    shard.apply()
    assert len(shard.host.take_sent(Voted)) == 1
    shard.receive(Outcome(TXN, True, 90, "c1"))
    shard.apply()


# -- steps


def test_each_step_sees_earlier_steps_and_nothing_is_written_before_the_commit() -> None:
    shard = ShardReplica()
    shard.receive(step(1, update(1, -10), select(1)))
    assert step_results(shard) == [(1, [[], [[1, 90]]])]
    shard.receive(step(2, update(1, -10), update(2, 20), select(1)))
    assert step_results(shard) == [(2, [[], [], [[1, 80]]])]
    assert shard.proposals == []
    assert (shard.balance(1), shard.balance(2)) == (100, 200)
    commit(shard, 3)
    assert (shard.balance(1), shard.balance(2), len(shard.locks)) == (80, 220, 0)


def test_a_duplicate_of_the_last_step_is_answered_and_an_older_step_is_ignored() -> None:
    shard = ShardReplica()
    shard.receive(step(1, update(1, -10), select(1)))
    shard.receive(step(1, update(1, -10), select(1)))
    assert step_results(shard) == 2 * [(1, [[], [[1, 90]]])]
    shard.receive(step(2, select(1)), step(1, update(1, -10), select(1)))
    assert step_results(shard) == [(2, [[[1, 90]]])]


def test_a_step_that_is_not_kept_is_undone_but_keeps_its_locks() -> None:
    shard = ShardReplica()
    shard.receive(step(1, update(1, -10)), step(2, update(2, 5), saved=(1,)), step(3, select(1), select(2), keep=1))
    assert step_results(shard)[-1] == (3, [[[1, 90]], [[2, 200]]])
    assert (2, row(2)) in shard.locks.held_by(TXN)
    shard.receive(step(4, select(1), keep=0))
    assert step_results(shard) == [(4, [[[1, 100]]])]
    commit(shard, 5, keep=0)
    assert (shard.balance(1), shard.balance(2)) == (100, 200)


def test_a_row_inserted_deleted_and_inserted_again_has_one_image() -> None:
    sql = {
        "insert": "INSERT INTO t2_1 (id, balance) VALUES (7, 70)",
        "delete": "DELETE FROM t2_1 WHERE id = 7",
        "move": "UPDATE t2_1 SET id = 8 WHERE id = 1",
    }

    def write(name: str) -> Fragment:
        return Fragment(0, sql[name], [], [(2, 1)], update(7, 0).locks, True)

    shard = ShardReplica()
    for number, name in enumerate(("insert", "delete", "insert", "move", "delete", "insert"), start=1):
        shard.receive(step(number, write(name)))
    shard.receive(prepare(7))
    (entry,) = shard.apply()
    assert sorted((image.old_key, image.row) for image in entry.images if image.old_key) == [([1], None)]
    assert sorted(image.row for image in entry.images if not image.old_key) == [[7, 70, None], [8, 100, None]]
    shard.receive(Outcome(TXN, True, 90, "c1"))
    shard.apply()
    assert (shard.balance(7), shard.balance(8)) == (70, 100)


def test_a_failed_statement_changes_nothing_and_is_reported_after_a_quorum_round() -> None:
    shard = ShardReplica()
    shard.receive(step(1, update(1, -10)))
    shard.host.take_sent(StepResponse)
    shard.receive(step(2, update(2, 1), update(1, -1_000)))
    assert shard.host.take_sent(StepResponse) == []
    shard.host.answer_confirm()
    (answer,) = shard.host.take_sent(StepResponse)
    assert answer.error is not None
    assert (answer.step, answer.error.sqlstate) == (2, "23514")
    shard.receive(step(3, select(1), select(2), keep=1))
    assert step_results(shard) == [(3, [[[1, 90]], [[2, 200]]])]


def test_a_stale_plan_is_reported_and_the_transaction_continues() -> None:
    shard = ShardReplica()
    shard.receive(step(1, update(1, -10, version=7)))
    shard.host.answer_confirm()
    (answer,) = shard.host.take_sent(StepResponse)
    assert (answer.version, answer.error) == (1, None)
    shard.receive(step(2, update(1, -10), keep=0))
    commit(shard, 3, keep=2)
    assert shard.balance(1) == 90
    assert RefusalCause.STALE not in [refusal.cause for refusal in shard.host.take_sent(Refused)]


# -- changes of leader


@pytest.mark.parametrize(
    "late", [step(2, select(1)), prepare(2), prepare(2, incarnation=2), step(3, select(1), keep=0)]
)
def test_a_new_leader_refuses_a_later_step(late: Execute) -> None:
    shard = ShardReplica()
    shard.receive(step(1, update(1, -10)))
    successor = shard.restarted()
    successor.receive(late)
    (refusal,) = successor.host.take_sent(Refused)
    assert refusal.cause == RefusalCause.ENDED
    assert (successor.proposals, len(successor.locks)) == ([], 0)


def test_a_step_with_another_leaders_incarnation_aborts_the_transaction() -> None:
    """This leader got a duplicate of the first step, but the gateway used the other leader's answer."""
    shard = ShardReplica()
    shard.receive(step(1, update(1, -10)))
    shard.host.take_sent(StepResponse)
    shard.receive(step(2, select(1), incarnation=7))
    assert [refusal.cause for refusal in shard.host.take_sent(Refused)] == [RefusalCause.ENDED]
    assert len(shard.locks) == 0
    shard.receive(prepare(3))
    assert [refusal.cause for refusal in shard.host.take_sent(Refused)] == [RefusalCause.ENDED]


def tentatively_prepared() -> ShardReplica:
    shard = ShardReplica()
    shard.receive(step(1, update(1, -10)), replace(step(2, select(2)), prepares=True))
    assert step_results(shard) == [(1, [[]])]
    shard.apply()
    (vote,) = shard.host.take_sent(StepResponse)
    assert (vote.is_prepared, vote.rows[0].rows) == (True, [[2, 200]])
    return shard


def test_a_step_that_prepares_fails_if_it_needs_a_worker() -> None:
    shard = ShardReplica()
    shard.receive(replace(step(1, replace(select(2), point=False)), prepares=True))
    shard.host.answer_confirm()
    assert [answer.error for answer in shard.host.take_sent(StepResponse)] == [WOULD_WAIT]
    assert shard.proposals == []


def test_a_new_leader_commits_a_tentative_prepare_but_does_not_vote_for_it() -> None:
    """A duplicate may have prepared it, and the gateway may have seen other rows, from a deposed leader."""
    successor = tentatively_prepared().restarted()
    successor.receive(prepare(3))
    assert [refusal.cause for refusal in successor.host.take_sent(Refused)] == [RefusalCause.ENDED]
    successor.receive(Outcome(TXN, True, 90, "c1"))
    successor.apply()
    assert (successor.balance(1), len(successor.locks)) == (90, 0)


def test_a_later_step_runs_once_the_tentative_prepare_is_taken_back() -> None:
    shard = tentatively_prepared()
    shard.machine.flush()
    shard.receive(step(3, select(1)), step(3, select(1)))
    assert step_results(shard) == []
    shard.apply()
    assert step_results(shard) == [(3, [[[1, 90]]])]
    shard.machine.flush()
    assert list(shard.engine.prepared()) == []
    commit(shard, 4)
    assert (shard.balance(1), len(shard.locks)) == (90, 0)


def test_a_step_of_another_incarnation_releases_no_lock_of_a_prepare_in_flight() -> None:
    """This leader got a duplicate of the first step, and the gateway goes on from the answer of the last leader."""
    shard = ShardReplica()
    later = step(2, select(1), keep=0, incarnation=7)
    shard.receive(replace(step(1, select(2)), prepares=True), later)
    shard.apply()
    assert len(shard.locks) == 1
    shard.receive(later)
    shard.apply()
    assert [refusal.cause for refusal in shard.host.take_sent(Refused)] == [RefusalCause.ENDED]
    assert (shard.machine.state.prepared, len(shard.locks)) == ({}, 0)


@pytest.mark.parametrize("order", [1, -1])
def test_an_abort_beside_a_later_step_ends_a_tentative_prepare(order: int) -> None:
    shard = tentatively_prepared()
    shard.receive(*[step(3, select(1)), Outcome(TXN, False, 0, "c1")][::order])
    shard.apply()
    assert [refusal.cause for refusal in shard.host.take_sent(Refused)] == [RefusalCause.ENDED]
    assert (shard.balance(1), len(shard.locks)) == (100, 0)


def test_a_deposed_leader_answers_not_leader() -> None:
    shard = ShardReplica()
    shard.receive(step(1, update(1, -10)))
    shard.machine.step_down()
    assert [refusal.cause for refusal in shard.host.take_sent(Refused)] == [RefusalCause.NOT_LEADER]
    shard.receive(step(2, select(1)))
    assert [refusal.cause for refusal in shard.host.take_sent(Refused)] == [RefusalCause.NOT_LEADER]


def test_a_prepared_interactive_transaction_survives_a_change_of_leader() -> None:
    """The new leader answers a duplicate of the last step from the record."""
    shard = ShardReplica()
    shard.receive(step(1, update(1, -10)), prepare(2))
    shard.apply()
    shard.host.take_sent(Voted)
    successor = shard.restarted()
    successor.receive(prepare(2))
    assert [vote.txn for vote in successor.host.take_sent(Voted)] == [TXN]
    successor.receive(Outcome(TXN, True, 90, "c1"))
    successor.apply()
    assert successor.balance(1) == 90


def test_a_first_step_that_is_late_is_refused() -> None:
    shard = ShardReplica()
    shard.append(encode(AdvanceWatermarks(ids.time_of(TXN), 0, 0)))
    shard.receive(step(1, update(1, -10)))
    assert [refusal.cause for refusal in shard.host.take_sent(Refused)] == [RefusalCause.TXN_TOO_OLD]


# -- aborts


def test_an_older_waiter_aborts_a_transaction_between_its_steps() -> None:
    shard = ShardReplica()
    shard.receive(step(1, update(1, -10)))
    shard.host.take_sent(StepResponse)
    shard.receive(execute(OLDER, update(1, 1)))
    assert [(each.txn, each.cause, each.winner) for each in shard.host.take_sent(Refused)] == [
        (TXN, RefusalCause.WOUNDED, OLDER)
    ]
    assert [proposal.txn for proposal in shard.proposals] == [OLDER]
    shard.receive(step(2, select(1)))
    assert [each.cause for each in shard.host.take_sent(Refused)] == [RefusalCause.WOUNDED]


def test_an_older_waiter_that_came_during_the_confirmation_of_an_error_wins_afterwards() -> None:
    shard = ShardReplica()
    shard.receive(step(1, update(1, -1_000)), execute(OLDER, update(1, 1)))
    assert shard.locks.is_waiting(OLDER)
    shard.host.answer_confirm()
    assert [(each.txn, each.cause, each.winner) for each in shard.host.take_sent(Refused)] == [
        (TXN, RefusalCause.WOUNDED, OLDER)
    ]
    assert [proposal.txn for proposal in shard.proposals] == [OLDER]


def test_a_younger_transaction_waits_until_the_interactive_one_ends() -> None:
    shard = ShardReplica()
    shard.receive(step(1, update(1, -10)), execute(YOUNGER, update(1, 1)))
    assert shard.locks.is_waiting(YOUNGER)
    shard.receive(Outcome(TXN, False, 0, "c1"))
    assert not shard.locks.is_waiting(YOUNGER)
    shard.receive(step(1, update(1, -10)))
    assert [(refusal.txn, refusal.cause) for refusal in shard.host.take_sent(Refused)] == 2 * [
        (TXN, RefusalCause.ENDED)
    ]


def test_an_abort_during_the_confirmation_of_an_error_ends_the_transaction() -> None:
    shard = ShardReplica()
    shard.receive(step(1, update(1, -1_000)))
    shard.receive(Outcome(TXN, False, 0, "c1"))
    assert len(shard.locks) > 0
    shard.host.answer_confirm()
    assert len(shard.locks) == 0
    assert shard.host.take_sent(StepResponse) == []


def test_a_transaction_unknown_to_its_gateway_is_aborted() -> None:
    """C16: the gateway has restarted, so the transaction will never continue."""
    shard = ShardReplica()
    shard.receive(step(1, update(1, -10)))
    shard.advance(PING_TICKS)
    assert (GATEWAY_NODE, GATEWAY, InDoubt(TXN, "s1", 1)) in shard.host.sent
    shard.receive(InDoubtResponse(TXN, "s1", True))
    assert len(shard.locks) > 0
    shard.receive(InDoubtResponse(TXN, "s1", False))
    assert len(shard.locks) == 0


def test_a_transaction_with_a_silent_gateway_is_aborted() -> None:
    """C16: the gateway's machine is gone."""
    shard = ShardReplica()
    shard.receive(step(1, update(1, -10)))
    shard.advance(GATEWAY_TIMEOUT_TICKS - 1)
    assert len(shard.locks) > 0
    shard.advance(1)
    assert len(shard.locks) == 0


def test_a_transaction_stays_open_while_its_gateway_confirms_it() -> None:
    """C16: only the gateway can judge whether the client is idle, because it may be busy on other shards."""
    shard = ShardReplica()
    shard.receive(step(1, update(1, -10)))
    ticks = shard.host.constants.interactive_idle_ms // TICK_MS + GATEWAY_TIMEOUT_TICKS
    for _ in range(ticks // 10 + 5):
        shard.receive(InDoubtResponse(TXN, "s1", True))
        shard.advance(10)
    shard.receive(step(2, select(1)))
    assert step_results(shard)[-1] == (2, [[[1, 90]]])


def test_later_steps_cannot_continue_a_transaction_reopened_by_a_late_duplicate() -> None:
    """The first incarnation's reads and locks are gone. Its refusal is evicted from the cache after 10,000 others."""
    shard = ShardReplica()
    shard.receive(step(1, select(1)))
    shard.receive(execute(OLDER, update(1, 1)))
    shard.apply()
    assert shard.machine.leadership is not None
    shard.machine.leadership.participant._responses.clear()
    shard.receive(Outcome(OLDER, True, 80, "c2"))
    shard.apply()
    shard.host.take_sent(Refused)
    shard.receive(step(1, select(1)))
    assert [answer.incarnation for answer in shard.host.take_sent(StepResponse)] == [INCARNATION, INCARNATION + 1]
    shard.receive(step(2, update(1, 5)))
    assert [refusal.cause for refusal in shard.host.take_sent(Refused)] == [RefusalCause.ENDED]
    assert len(shard.locks) == 0


def test_a_step_that_builds_on_a_discarded_step_aborts_the_transaction() -> None:
    shard = ShardReplica()
    shard.receive(*(step(number, update(1, -10)) for number in (1, 2, 3)), step(4, select(1), keep=1))
    assert [refusal.cause for refusal in shard.host.take_sent(Refused)] == [RefusalCause.ENDED]
