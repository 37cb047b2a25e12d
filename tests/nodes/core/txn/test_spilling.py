"""A large interactive transaction spills its images to the store, and commits or undoes them.

See docs/architecture/transactions.md#large-transactions.
"""

from __future__ import annotations

import tracemalloc
from typing import Any

import pytest

from nodes.core import limits
from nodes.core.engine import SpillInfo, StoreBlocked
from nodes.core.entry import Entry
from nodes.core.locks import Mode
from nodes.core.txn.entries import AdvanceWatermarks, DiscardSpills, EndTxn, PrepareTxn, Spill, UndoSpill, encode
from nodes.core.txn.messages import Finish, Outcome, RefusalCause, Refused, StepResponse, Voted
from nodes.core.txn.participant import spilling
from nodes.core.txn.participant.state import WriteBuffer
from nodes.sql.fragments import Fragment
from nodes.sql.images import Image
from nodes.sql.locks import Lock
from tests.nodes.core.txn.fakes import execute, row, select, step_of, update
from tests.nodes.core.txn.spilling_shard import BEFORE, OLDER, TABLE, TXN, YOUNGER, SpillingShard, assert_undone
from tests.nodes.storage.bank import history, rows_at
from txstore.errors import ReplicaStopped, Unavailable


@pytest.fixture(autouse=True)
def small_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(spilling, "MAX_BUFFERED_ROWS", 2)
    monkeypatch.setattr(spilling, "SPILL_ROWS", 2)


def writes(sql: str) -> Fragment:
    return Fragment(0, sql, [], [(2, 1)], [Lock(2, b"", "SIX")], True)


def inserts(*accounts: int) -> Fragment:
    return writes("INSERT INTO t2_1 (id) VALUES " + ", ".join(f"({account})" for account in accounts))


@pytest.fixture
def shard() -> SpillingShard:
    """TXN has changed both accounts and added 3 and 4. Its second step has spilled that, at 21 and 22."""
    shard = SpillingShard()
    shard.step(1, update(1, 1), update(2, 2), inserts(3, 4))
    assert [type(entry) for entry in shard.step(2, select(1), select(3))] == [Spill, Spill]
    assert [reply.rows[-1].rows for reply in shard.host.take_sent(StepResponse)] == [[], [[3, 7]]]
    return shard


def commit(shard: SpillingShard, number: int, commit_ts: int = 50) -> PrepareTxn:
    *_, prepare = shard.step(number, finish=Finish.PREPARE)
    shard.receive(Outcome(TXN, True, commit_ts, "c1"))
    assert shard.apply() == [EndTxn(TXN, True, commit_ts)]
    shard.machine.flush()
    return prepare


def test_a_small_transaction_spills_nothing_and_locks_no_table() -> None:
    shard = SpillingShard()
    assert shard.step(1, update(1, 1), update(2, 2)) + shard.step(2, select(1)) == []
    assert shard.locks.held_by(TXN)[TABLE] != Mode.X
    assert len(commit(shard, 3).images) == 2


def test_snapshots_see_the_spills_only_from_the_commit_timestamp_on(shard: SpillingShard) -> None:
    shard.step(3, update(1, 10))
    assert [rows_at(shard.engine, ts) for ts in (20, 21, 22, 99)] == [BEFORE] * 4
    assert commit(shard, 4).images == [Image(2, [1], 21, [1, 111, None])]
    assert [vote.wrote for vote in shard.host.take_sent(Voted)] == [True]
    assert [rows_at(shard.engine, ts) for ts in (20, 21, 22, 49)] == [BEFORE] * 4
    assert [row[1] for row in rows_at(shard.engine, 50)] == [111, 202, 7, 7]
    assert len(shard.locks) == 0


def test_the_history_before_the_spills_stays_until_the_horizon_passes_the_commit(shard: SpillingShard) -> None:
    commit(shard, 3)
    for horizon, kept in ((49, 2), (50, 0)):
        shard.append(encode(AdvanceWatermarks(0, 0, horizon)))
        shard.advance(20)
        assert len(history(shard.engine)) == kept
        assert list(shard.engine._main.execute("SELECT count(*) FROM engine_spills")) == [(kept,)]
    assert not list(shard.engine._main.execute("SELECT 1 FROM engine_hidden"))


def test_a_rollback_to_a_savepoint_discards_only_the_later_spills(shard: SpillingShard) -> None:
    shard.step(3, writes("DELETE FROM t2_1"), saved=(2,))
    assert len(shard.step(4, select(1), saved=(2,))) == 2
    assert shard.step(5, select(1), keep=2) == [DiscardSpills(TXN, 2)]
    assert [reply.rows[0].rows for reply in shard.host.take_sent(StepResponse)] == [[], [], [[1, 101]]]


def test_many_spills_are_discarded_by_several_entries(shard: SpillingShard, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(spilling, "DISCARDED_SPILLS", 2)
    shard.step(3, writes("DELETE FROM t2_1"))
    shard.step(4, select(1))
    shard.receive(Outcome(TXN, False, 0, "c1"))
    assert shard.drain() == [DiscardSpills(TXN, 2), DiscardSpills(TXN, 0)]
    assert_undone(shard)


def test_a_new_leader_discards_the_rest_of_the_spills(shard: SpillingShard, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(spilling, "DISCARDED_SPILLS", 2)
    shard.step(3, writes("DELETE FROM t2_1"))
    shard.step(4, select(1))
    shard.machine.step_down()
    shard.append(encode(DiscardSpills(TXN, 2)))
    shard.machine.flush()
    successor = shard.successor()
    assert (successor.machine.state.spills_of(TXN), successor.machine.state.discarded) == (2, {2: 2})
    assert rows_at(successor.engine, 99) == BEFORE
    successor.receive(execute(YOUNGER, select(1)))
    assert successor.locks.is_waiting(YOUNGER)
    assert successor.drain()[0] == DiscardSpills(TXN, 0)
    assert successor.host.take_sent(Voted)[0].rows[0].rows == [[1, 100]]
    assert_undone(successor)


def test_a_step_that_is_not_kept_is_never_spilled(shard: SpillingShard) -> None:
    shard.step(3, inserts(5, 6, 7))
    assert shard.step(4, select(5), keep=2) == []


def test_a_prepare_first_discards_the_spills_that_it_does_not_keep(shard: SpillingShard) -> None:
    assert [type(entry) for entry in shard.step(3, keep=0, finish=Finish.PREPARE)] == [DiscardSpills, PrepareTxn]


def test_rows_can_exchange_their_keys_across_spills(shard: SpillingShard) -> None:
    shard.step(3, writes("UPDATE t2_1 SET id = -id"), writes("UPDATE t2_1 SET id = 5 + id"))
    commit(shard, 4)
    assert [row[:2] for row in rows_at(shard.engine, 50)] == [[1, 7], [2, 7], [3, 202], [4, 101]]


def test_a_wound_frees_all_rows_with_one_entry(shard: SpillingShard) -> None:
    shard.receive(execute(OLDER, select(1)))
    assert [refusal.cause for refusal in shard.host.take_sent(Refused)] == [RefusalCause.WOUNDED]
    assert [type(entry) for entry in shard.apply()] == [DiscardSpills, PrepareTxn]
    shard.drain()
    assert shard.host.take_sent(Voted)[0].rows[0].rows == [[1, 100]]


@pytest.mark.parametrize("is_prepared", [False, True])
def test_an_abort_undoes_the_spills(shard: SpillingShard, is_prepared: bool) -> None:
    if is_prepared:
        shard.step(3, finish=Finish.PREPARE)
    shard.receive(Outcome(TXN, False, 0, "c1"))
    assert_undone(shard)


def test_a_spill_that_is_in_flight_at_the_deadline_keeps_its_lock_and_is_undone() -> None:
    shard = SpillingShard()
    shard.step(1, inserts(3, 4, 5))
    shard.receive(step_of(TXN, 2, select(1)))
    shard.advance(200)
    assert ([each.cause for each in shard.host.take_sent(Refused)], shard.locks.held_by(TXN)[2, row(3)]) == (
        [RefusalCause.TIMED_OUT],
        Mode.X,
    )
    shard.drain()
    assert_undone(shard)


def test_a_former_leader_proposes_no_spill() -> None:
    shard = SpillingShard()
    shard.step(1, inserts(3, 4, 5))
    shard.receive(step_of(TXN, 2, select(1)))
    shard.machine.step_down()
    shard.become_leader()
    assert shard.drain() == []


def test_a_new_leader_locks_the_table_refuses_the_id_and_undoes_the_spills(shard: SpillingShard) -> None:
    successor = shard.successor()
    successor.receive(step_of(TXN, 1, select(1)), execute(YOUNGER, select(1)))
    assert [refusal.cause for refusal in successor.host.take_sent(Refused)] == [RefusalCause.ENDED]
    assert successor.locks.is_waiting(YOUNGER)
    assert_undone(successor)


def test_a_new_leader_keeps_the_spills_of_a_prepared_transaction(shard: SpillingShard) -> None:
    shard.step(3, finish=Finish.PREPARE)
    successor = shard.successor()
    successor.advance(3)
    successor.receive(Outcome(TXN, True, 50, "c1"))
    assert successor.apply() == [EndTxn(TXN, True, 50)]
    assert (successor.balance(4), successor.successor().machine.state.spilled) == (7, {})


def test_a_transaction_with_spills_cannot_end_as_one_that_only_read(shard: SpillingShard) -> None:
    shard.step(3, finish=Finish.CONFIRM)
    assert [refusal.cause for refusal in shard.host.take_sent(Refused)] == [RefusalCause.ENDED]


@pytest.mark.parametrize(
    "entry",
    [UndoSpill(TXN, 1), UndoSpill(OLDER, 1), DiscardSpills(TXN, 2), Spill(TXN, 2, 30, [Image(2, [3], 22, None)])],
)
def test_an_entry_out_of_turn_stops_the_replica(shard: SpillingShard, entry: Any) -> None:
    with pytest.raises(ReplicaStopped, match=r"is not its|cannot discard"):
        shard.append(encode(entry))


def test_a_spill_whose_rows_are_missing_stops_the_replica(shard: SpillingShard) -> None:
    shard.engine.rollback()
    shard.engine._main.execute("DELETE FROM t2_1 WHERE id = 4")
    with pytest.raises(ReplicaStopped, match="lacks rows of spill 2"):
        shard.append(encode(UndoSpill(TXN, 2)))


def test_wide_rows_are_spilled_although_they_are_few() -> None:
    shard = SpillingShard()
    shard.step(1, writes("UPDATE t2_1 SET note = hex(zeroblob(2000))"))
    assert [len(entry.images) for entry in shard.step(2, select(1))] == [1, 1]


def error_of_next_step(shard: SpillingShard, number: int, fragment: Fragment) -> str:
    assert shard.step(number, fragment) == []
    shard.host.answer_confirm()
    error = shard.host.take_sent(StepResponse)[-1].error
    return "" if error is None else error.message


def test_one_step_has_a_limit_on_its_bytes(shard: SpillingShard, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "MAX_BYTES", 10_000)
    assert "allowed at once" in error_of_next_step(shard, 3, writes("UPDATE t2_1 SET note = hex(zeroblob(2000))"))


def test_a_full_disk_refuses_more_spills(shard: SpillingShard) -> None:
    shard.host.refusal = Unavailable("the disk is full").info
    assert error_of_next_step(shard, 3, inserts(5, 6, 7)) == "the disk is full"


def test_nobody_reads_rows_whose_undo_is_not_written(shard: SpillingShard, monkeypatch: pytest.MonkeyPatch) -> None:
    def blocked() -> None:
        raise StoreBlocked("database or disk is full")

    state = shard.machine.state
    monkeypatch.setattr(shard.engine, "begin", blocked)
    state.apply([Entry(state.applied + 1, state.epoch, encode(UndoSpill(TXN, 2)))])
    state.flush_for([Fragment(0, "SELECT 1", [], [(3, 1)], [Lock(3, b"", "S")], writes=False)])
    with pytest.raises(StoreBlocked):
        state.flush_for([select(3)])


def test_an_undo_costs_the_same_however_many_tables_its_transaction_has() -> None:
    """A migration undoes one spill for each of its tables, so anything else would make its rollback quadratic."""
    spilled = SpillInfo(1)
    spilled.tables.update(range(100_000))
    tracemalloc.start()
    try:
        WriteBuffer().spill(UndoSpill(TXN, 1), spilled)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < len(spilled.tables)
