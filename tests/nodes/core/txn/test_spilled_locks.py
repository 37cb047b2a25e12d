"""A lock table that spills the locks of large transactions decides as one that keeps them all in memory."""

from __future__ import annotations

import random
from typing import Any

import pytest

from nodes.core import locks
from nodes.core.engine import StoreBlocked
from nodes.core.locks import LockTable, Mode, Resource
from nodes.core.txn.entries import PrepareTxn
from nodes.core.txn.messages import Finish, Outcome, Voted
from nodes.storage.sqlite.lock_file import SqliteLockFile
from tests.nodes.core.txn.fakes import execute, row, select, update
from tests.nodes.core.txn.spilling_shard import TXN, YOUNGER, SpillingShard

TXNS = (b"a", b"b", b"c")
ROW_MODES = (Mode.KS, Mode.S, Mode.NX, Mode.X)


@pytest.fixture(autouse=True)
def _few_locks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(locks, "MAX_LOCKS", 1)


def rows(mode: Mode, *numbers: int) -> list[tuple[Resource, Mode]]:
    return [((2, b""), Mode.IX), *[((2, b"%d" % number), mode) for number in numbers]]


def play(table: LockTable, rng: random.Random, spills: bool) -> list[Any]:
    """Makes random calls, and returns all that the table answers."""
    answers: list[Any] = []
    for statement in range(1, 300):
        txn = rng.choice(TXNS)
        if rng.random() < 0.1:
            answers.append(table.release(txn))
        elif not table.is_waiting(txn):
            if txn not in table._undo_logs or rng.random() < 0.5:
                if txn in table._undo_logs:
                    answers.append(table.release_short(txn))
                table.checkpoint(txn, statement)
            if spills:
                table.spill(txn, SqliteLockFile)
            if rng.random() < 0.15:
                answers.append(table.roll_back(txn, table._undo_logs[txn][-1][0] - rng.randint(0, 20), lambda _: False))
            elif rng.random() < 0.15:
                table.make_short(txn)
            else:
                wanted = rows(rng.choice(ROW_MODES), *rng.sample(range(30), 3))
                lasting = rng.randint(1, 4)
                answers.append(table.request(txn, txn, wanted[:lasting], wanted[lasting:]))
        answers.append([sorted(table.holders_against(waiter)) for waiter in table.waiting()])
        answers.append([sorted(table.conflicting(rows(mode, rng.randrange(30)))) for mode in ROW_MODES])
    return answers


@pytest.mark.fuzz
@pytest.mark.parametrize("offset", range(10))
def test_spilling_changes_no_answer(seed: int, offset: int) -> None:
    assert play(LockTable(), random.Random(seed + offset), True) == play(
        LockTable(), random.Random(seed + offset), False
    )


def test_many_statements_leave_nothing_in_memory() -> None:
    table = LockTable()
    for statement in range(1, 500):
        table.checkpoint(b"a", statement)
        table.spill(b"a", SqliteLockFile)
        assert table.request(b"a", b"a", rows(Mode.X, statement))
    assert (table.count_locked(), len(table._undo_logs[b"a"])) <= (3, 3)
    assert [table.is_free(b"b", b"b", rows(Mode.S, number)) for number in (1, 499, 500)] == [False, False, True]


def test_a_file_that_fails_leaves_its_tables_locked() -> None:
    class FullFile(SqliteLockFile):
        def add(self, locks: Any) -> None:
            raise StoreBlocked("the disk is full")

    table = LockTable()
    table.request(b"a", b"a", rows(Mode.X, 1, 2))
    table.spill(b"a", FullFile)
    assert table.request(b"a", b"a", rows(Mode.X, 3))
    assert table.request(b"b", b"b", [((3, b""), Mode.X)])
    assert not table.request(b"b", b"b", rows(Mode.S, 1))
    assert table.release(b"a") == [b"b"]


def test_a_new_leader_keeps_others_from_the_spilled_locks_of_a_prepared_transaction() -> None:
    shard = SpillingShard()
    shard.step(1, update(1, 1), select(2))
    shard.step(2)
    (prepare,) = shard.step(3, finish=Finish.PREPARE)
    assert isinstance(prepare, PrepareTxn)
    assert [key for _, key, _ in prepare.locks] == [b"", row(1)]
    successor = shard.successor()
    successor.receive(execute(YOUNGER, update(2, 5)))
    assert successor.locks.is_waiting(YOUNGER)
    successor.receive(Outcome(TXN, True, 50, "c1"))
    successor.drain()
    assert [vote.txn for vote in successor.host.take_sent(Voted)] == [YOUNGER]
