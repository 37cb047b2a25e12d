"""Tests which rows SELECT … FOR UPDATE and FOR SHARE lock on a shard's leader, and which transactions wait."""

from __future__ import annotations

from typing import Any

import pytest

from nodes.core.txn.entries import PrepareTxn
from nodes.core.txn.messages import Execute, Finish, Finished, Outcome, Refused, StepResponse, Voted, Wound
from nodes.core.txn.participant.row_locks import PREPARED_WAIT_TICKS, SPARE_ROWS
from nodes.sql.fragments import Fragment
from nodes.sql.locks import Lock, RowLocks, WaitPolicy
from tests.nodes.core.txn.fakes import GATEWAY_NODE, ShardReplica, new_id, one_shard, row, update
from tests.nodes.core.txn.shard_cases import point
from txstore.protocol import ids

FIRST = new_id(1, "c1")
SECOND = new_id(2, "c1")
THIRD = new_id(3, "c1")
ACCOUNTS = SPARE_ROWS * 2


def lock(wait: WaitPolicy, mode: str = "X", limit: int = -1, expect_rows: int = -1, above: int = 0) -> Fragment:
    """Returns a locking SELECT of the balances over `above`, ordered by account."""
    shared = (
        {WaitPolicy.WAIT: "S", WaitPolicy.NOWAIT: "S", WaitPolicy.SKIP_LOCKED: "IS"}
        if mode == "S"
        else {WaitPolicy.WAIT: "SIX", WaitPolicy.NOWAIT: "SIX", WaitPolicy.SKIP_LOCKED: "IX"}
    )
    sql = "SELECT balance, id FROM t2_1 WHERE balance > ?1 ORDER BY id"
    params: list[Any] = [above]
    if limit >= 0:
        sql = f"{sql} LIMIT ?2 OFFSET ?3"
        params = [above, limit, 0]
    rows = RowLocks(mode, wait, 1, limit)
    return Fragment(0, sql, params, [(2, 1)], [Lock(2, b"", shared[wait])], False, expect_rows=expect_rows, rows=rows)


def run_step(
    shard: ShardReplica, txn: bytes, *fragments: Fragment, number: int = 1, keep: int = -1
) -> list[Any] | str | None:
    """Runs a step. Returns its rows, or its SQLSTATE, or None if it waits."""
    keep = number - 1 if keep < 0 else keep
    incarnation = 0 if number == 1 else shard.machine.leadership.participant.active[txn].incarnation  # type: ignore[union-attr]
    shard.receive(
        Execute(
            txn,
            ids.priority_of(txn),
            GATEWAY_NODE,
            Finish.KEEP_OPEN,
            list(fragments),
            10_000,
            number,
            keep,
            incarnation,
        )
    )
    return one_result(shard)


def one_result(shard: ShardReplica) -> list[Any] | str | None:
    found = results(shard)
    assert len(found) <= 1, "only one step was sent"
    return found[0] if found else None


def results(shard: ShardReplica) -> list[list[Any] | str]:
    while shard.host.confirms:
        shard.host.answer_confirm()
    responses = shard.host.take_sent(StepResponse)
    return [each.error.sqlstate if each.error is not None else [rows.rows for rows in each.rows] for each in responses]


def abort(shard: ShardReplica, txn: bytes) -> None:
    participant = shard.machine.leadership.participant  # type: ignore[union-attr]
    participant.on_gateway_abort(txn)
    participant.run()


@pytest.fixture
def shard() -> ShardReplica:
    return ShardReplica()


# -- waiting


def test_found_rows_stay_locked_until_the_end(shard: ShardReplica) -> None:
    assert run_step(shard, FIRST, lock(WaitPolicy.WAIT, above=150)) == [[[200]]]
    assert shard.locks.held_by(FIRST)[2, row(2)] == 4
    assert run_step(shard, SECOND, point(2, WaitPolicy.WAIT)) is None
    shard.receive(Execute(FIRST, ids.priority_of(FIRST), GATEWAY_NODE, Finish.PREPARE, [], 10_000, 2, 1, 1 << 32 | 1))
    (prepared,) = shard.proposals
    assert isinstance(prepared, PrepareTxn)
    assert (2, row(2), 4) in prepared.locks
    assert (prepared.images, shard.apply() != []) == ([], True)
    assert one_result(shard) is None


def test_a_locking_select_waits_for_a_writer_and_then_sees_its_commit(shard: ShardReplica) -> None:
    shard.receive(one_shard(SECOND, update(1, -50)))  # this waits for the oracle, so it is in flight
    assert run_step(shard, THIRD, lock(WaitPolicy.WAIT)) is None
    shard.host.answer_timestamp(90)
    shard.apply()
    assert one_result(shard) == [[[50], [200]]]


@pytest.mark.parametrize(
    "fragment", [point(1, WaitPolicy.NOWAIT), lock(WaitPolicy.NOWAIT), lock(WaitPolicy.NOWAIT, mode="S")]
)
def test_nowait_neither_waits_nor_wounds(shard: ShardReplica, fragment: Fragment) -> None:
    assert run_step(shard, SECOND, update(1, -50)) == [[]]
    assert run_step(shard, FIRST, fragment) == "55P03"
    assert shard.host.take_sent(Refused) == []
    abort(shard, SECOND)
    assert isinstance(run_step(shard, FIRST, fragment, number=2, keep=0), list)


def test_nowait_is_refused_for_a_row_that_somebody_reads_and_not_for_one_that_is_free(shard: ShardReplica) -> None:
    assert run_step(
        shard, SECOND, Fragment(0, "SELECT 1", [], [], [Lock(2, b"", "IS"), Lock(2, row(1), "S")], False)
    ) == [[[1]]]
    assert run_step(shard, FIRST, lock(WaitPolicy.NOWAIT, above=150)) == [[[200]]]
    abort(shard, FIRST)
    assert run_step(shard, THIRD, lock(WaitPolicy.NOWAIT)) == "55P03"


def test_nowait_holds_what_it_got_while_another_statement_waits(shard: ShardReplica) -> None:
    assert run_step(shard, FIRST, update(1, -50)) == [[]]
    assert run_step(shard, SECOND, update(1, 1), point(2, WaitPolicy.NOWAIT)) is None
    assert run_step(shard, THIRD, point(2, WaitPolicy.NOWAIT)) == "55P03"
    abort(shard, FIRST)
    assert one_result(shard) == [[], [[200]]]


# -- prepared transactions


def commit(shard: ShardReplica, txn: bytes, number: int) -> None:
    """Prepares the transaction. From now on its client may already have learned of the commit."""
    incarnation = shard.machine.leadership.participant.active[txn].incarnation  # type: ignore[union-attr]
    shard.receive(
        Execute(txn, ids.priority_of(txn), GATEWAY_NODE, Finish.PREPARE, [], 10_000, number, number - 1, incarnation)
    )
    shard.apply()
    shard.host.take_sent(Voted)


@pytest.mark.parametrize(
    "fragment",
    [
        point(1, WaitPolicy.NOWAIT),
        lock(WaitPolicy.NOWAIT),
        lock(WaitPolicy.SKIP_LOCKED),
        lock(WaitPolicy.SKIP_LOCKED, mode="S"),
    ],
)
def test_nowait_and_skip_locked_wait_for_transactions_prepared_on_arrival(
    shard: ShardReplica, fragment: Fragment
) -> None:
    assert run_step(shard, SECOND, update(1, -50)) == [[]]
    commit(shard, SECOND, 2)
    assert run_step(shard, FIRST, fragment) is None
    shard.receive(Outcome(SECOND, True, 90, "c1"))
    shard.advance(2 * PREPARED_WAIT_TICKS)  # the disks are slow
    shard.apply()
    answer = one_result(shard)
    assert isinstance(answer, list)
    assert answer[0][0] == [50]
    assert shard.host.take_sent(Wound) == []


@pytest.mark.parametrize(("is_decided", "expected"), [(True, [[[50]]]), (False, "55P03")])
def test_only_an_undecided_holder_causes_a_lock_timeout(shard: ShardReplica, is_decided: bool, expected: Any) -> None:
    assert run_step(shard, SECOND, update(1, -50)) == [[]]
    commit(shard, SECOND, 2)
    if is_decided:
        shard.receive(Outcome(SECOND, True, 90, "c1"))
    priority = ids.priority_of(THIRD)
    shard.receive(
        Execute(
            THIRD, priority, GATEWAY_NODE, Finish.KEEP_OPEN, [point(1, WaitPolicy.WAIT)], 10_000, 1, lock_timeout_ms=100
        )
    )
    shard.advance(PREPARED_WAIT_TICKS)
    shard.apply()
    assert one_result(shard) == expected


def test_the_wait_for_a_prepared_transaction_is_limited(shard: ShardReplica) -> None:
    assert run_step(shard, SECOND, update(1, -50)) == [[]]
    commit(shard, SECOND, 2)
    assert run_step(shard, FIRST, point(1, WaitPolicy.NOWAIT)) is None
    assert run_step(shard, THIRD, lock(WaitPolicy.SKIP_LOCKED)) is None
    shard.advance(PREPARED_WAIT_TICKS)
    assert sorted(map(str, results(shard))) == ["55P03", "[[[200]]]"]


def test_a_transaction_that_is_wounded_as_its_wait_ends_takes_no_locks(shard: ShardReplica) -> None:
    assert run_step(shard, SECOND, update(1, -50)) == [[]]
    commit(shard, SECOND, 2)
    assert run_step(shard, THIRD, update(2, 1)) == [[]]
    assert run_step(shard, FIRST, point(1, WaitPolicy.NOWAIT), update(2, 5)) is None
    assert run_step(shard, THIRD, point(1, WaitPolicy.NOWAIT), number=2) is None
    shard.receive(Outcome(SECOND, True, 90, "c1"))
    shard.apply()
    assert (results(shard), len(shard.locks)) == ([[[[50]], []]], 1)


def test_an_abort_while_waiting_for_a_prepared_transaction_leaves_no_locks(shard: ShardReplica) -> None:
    assert run_step(shard, SECOND, update(1, -50)) == [[]]
    commit(shard, SECOND, 2)
    assert run_step(shard, FIRST, lock(WaitPolicy.SKIP_LOCKED)) is None
    abort(shard, FIRST)
    shard.receive(Outcome(SECOND, True, 90, "c1"))
    shard.apply()
    shard.advance(PREPARED_WAIT_TICKS)
    assert (results(shard), len(shard.locks)) == ([], 0)


# -- SKIP LOCKED


def test_two_transactions_with_skip_locked_get_different_rows(shard: ShardReplica) -> None:
    assert run_step(shard, FIRST, lock(WaitPolicy.SKIP_LOCKED, limit=1)) == [[[100]]]
    assert run_step(shard, SECOND, lock(WaitPolicy.SKIP_LOCKED, limit=1)) == [[[200]]]
    assert run_step(shard, THIRD, lock(WaitPolicy.SKIP_LOCKED, limit=1)) == [[]]
    assert shard.host.take_sent(Refused) == []
    abort(shard, FIRST)
    assert run_step(shard, THIRD, lock(WaitPolicy.SKIP_LOCKED, limit=1), number=2) == [[[100]]]


def test_for_share_does_not_skip_rows_with_shared_locks(shard: ShardReplica) -> None:
    assert run_step(shard, FIRST, lock(WaitPolicy.SKIP_LOCKED, mode="S", limit=1)) == [[[100]]]
    assert run_step(shard, SECOND, lock(WaitPolicy.SKIP_LOCKED, mode="S")) == [[[100], [200]]]
    assert run_step(shard, THIRD, lock(WaitPolicy.SKIP_LOCKED)) == [[]]


def test_a_limit_counts_only_free_rows_however_many_are_locked(shard: ShardReplica) -> None:
    for account in range(3, ACCOUNTS + 1):
        shard.receive(one_shard(new_id(account + 10, "s1"), insert(account)))
        shard.host.answer_timestamp(100 + account)
        shard.apply()
    claimed = run_step(shard, FIRST, lock(WaitPolicy.SKIP_LOCKED, limit=ACCOUNTS - 2))
    assert isinstance(claimed, list)
    assert len(claimed[0]) == ACCOUNTS - 2
    assert run_step(shard, SECOND, lock(WaitPolicy.SKIP_LOCKED, limit=1)) == [[[ACCOUNTS - 1]]]
    assert run_step(shard, THIRD, lock(WaitPolicy.SKIP_LOCKED, limit=5)) == [[[ACCOUNTS]]]


def insert(account: int) -> Fragment:
    locks = [Lock(2, b"", "IX"), Lock(2, row(account), "X")]
    return Fragment(0, "INSERT INTO t2_1 (id, balance) VALUES (?1, ?1)", [account], [(2, 1)], locks, True, point=True)


def test_nothing_is_found_in_a_table_that_is_locked_as_a_whole(shard: ShardReplica) -> None:
    assert run_step(shard, FIRST, lock(WaitPolicy.WAIT)) == [[[100], [200]]]
    assert run_step(shard, SECOND, lock(WaitPolicy.SKIP_LOCKED)) == [[]]
    assert shard.locks.held_by(SECOND) == {}


def test_skip_locked_returns_the_transactions_own_rows_despite_waiters(shard: ShardReplica) -> None:
    assert run_step(shard, FIRST, update(1, -50)) == [[]]
    assert run_step(shard, SECOND, update(1, 0)) is None
    assert run_step(shard, FIRST, lock(WaitPolicy.SKIP_LOCKED), number=2) == [[[50], [200]]]


def test_expected_rows_do_not_count_skipped_ones(shard: ShardReplica) -> None:
    assert run_step(shard, FIRST, lock(WaitPolicy.SKIP_LOCKED, limit=1, expect_rows=1)) == [[[100]]]
    assert run_step(shard, SECOND, lock(WaitPolicy.SKIP_LOCKED, expect_rows=2)) == "02000"
    assert run_step(shard, THIRD, lock(WaitPolicy.SKIP_LOCKED, limit=2, expect_rows=1)) == [[[200]]]


def test_a_request_of_one_shard_that_only_locks_ends_without_an_entry(shard: ShardReplica) -> None:
    txn = new_id(5, "s1")
    shard.receive(one_shard(txn, lock(WaitPolicy.SKIP_LOCKED, limit=1)))
    assert shard.proposals == []
    shard.host.answer_confirm()
    (finished,) = shard.host.take_sent(Finished)
    assert (finished.commit_ts, finished.rows[0].rows, len(shard.locks)) == (0, [[100]], 0)
