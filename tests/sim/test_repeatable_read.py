"""REPEATABLE READ reads one snapshot without locks, and fails if a row that it locks has changed since then."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from unittest.mock import patch

import pytest

from nodes.core.txn.participant import spilling
from tests.sim.family import ADD, SUM, Family
from tests.sim.scripting import SqlTransaction
from tests.sim.workloads.repeatable_read import RepeatableReadWorkload
from tests.support.tiers import long
from txstore.errors import StoreError
from txstore.protocol.messages import TxnOp
from txstore.protocol.requests import Isolation

SPILLED_ROWS = "INSERT INTO big SELECT generate_series(100, 2099)"
FEW_BUFFERED_ROWS = patch.object(spilling, "MAX_BUFFERED_ROWS", 100)  # so that each shard spills those


@pytest.fixture
def stage() -> Iterator[Family]:
    stage = Family()
    with closing(stage.simulation.cluster):
        yield stage


def with_snapshot(stage: Family) -> SqlTransaction:
    (txn,) = stage.transactions(1, Isolation.REPEATABLE_READ)
    txn.rows(SUM)
    return txn


def sqlstate_of(txn: SqlTransaction, sql: str) -> str:
    txn.call(TxnOp.SAVEPOINT)
    txn.start(sql)
    error = txn.response()
    assert isinstance(error, StoreError), f"{sql} has succeeded"
    txn.call(TxnOp.ROLLBACK_TO)
    return error.info.sqlstate


def test_all_statements_see_the_snapshot_and_their_own_writes(stage: Family) -> None:
    txn = with_snapshot(stage)
    for sql in ADD(3), "DELETE FROM t WHERE id = 4", "INSERT INTO t VALUES (10, 10, 5)":
        stage.rows(sql)
    assert txn.rows("UPDATE t SET a = 7 WHERE id = 10 RETURNING id") == []
    assert txn.rows("UPDATE t SET a = 7 WHERE id = 3 AND a = 1 RETURNING id") == []
    txn.rows("UPDATE t SET a = (SELECT sum(code + a) FROM t) WHERE code > 4")
    txn.rows("DO $$ BEGIN INSERT INTO child SELECT 3, 3, sum(a) FROM t; END $$")
    txn.rows("CREATE TABLE copy AS TABLE t")
    assert txn.rows("SELECT sum(id), sum(a) FROM copy JOIN t USING (id, a)") == [[45, 225]]
    txn.commit()
    assert stage.rows("SELECT n FROM child WHERE id = 3") == [[225]]


def test_locking_a_row_that_has_changed_fails_only_its_statement(stage: Family) -> None:
    txn = with_snapshot(stage)
    stage.rows("UPDATE t SET a = a WHERE id = 3")
    stage.rows("DELETE FROM t WHERE id = 4")
    stage.rows("INSERT INTO t VALUES (10, 10, 5)")
    stage.rows("INSERT INTO child VALUES (3, 5, 0)")
    for sql in (
        ADD(3),
        ADD(4),
        "UPDATE t SET code = 10 WHERE code = 3",
        "DELETE FROM t WHERE id = 5",
        "SELECT FROM t WHERE id = 4 FOR SHARE",
        "SELECT FROM t WHERE code = 3 FOR UPDATE SKIP LOCKED",
        "INSERT INTO t VALUES (11, 10, 0) ON CONFLICT DO NOTHING",
        "INSERT INTO t VALUES (10) ON CONFLICT (id) DO UPDATE SET a = 1",
        "DO $$ BEGIN PERFORM FROM t WHERE code = 3 FOR UPDATE; END $$",
    ):
        assert sqlstate_of(txn, sql) == "40001", sql
    assert sqlstate_of(txn, "INSERT INTO t VALUES (10, 11, 0)") == "23505"
    txn.rows(ADD(1))
    txn.commit()
    assert stage.rows(SUM) == [[6]]


def test_do_nothing_does_not_skip_a_row_that_the_snapshot_lacks(stage: Family) -> None:
    txn = with_snapshot(stage)
    stage.rows("INSERT INTO t VALUES (10, 10, 5)")
    assert sqlstate_of(txn, "INSERT INTO t VALUES (11, 10, 0) ON CONFLICT DO NOTHING") == "40001"
    assert txn.rows("INSERT INTO t VALUES (11, 9, 0) ON CONFLICT DO NOTHING RETURNING id") == []


def test_for_key_share_minds_only_that_its_row_is_still_there(stage: Family) -> None:
    txn = with_snapshot(stage)
    stage.rows("UPDATE child SET n = 1")
    stage.rows("DELETE FROM child WHERE id = 2")
    assert txn.rows("SELECT n FROM child WHERE id = 1 FOR KEY SHARE") == [[0]]
    assert sqlstate_of(txn, "SELECT FROM child FOR KEY SHARE") == "40001"
    stage.rows("UPDATE child SET n = 2 WHERE id = 1")
    assert stage.query("DELETE FROM child WHERE id = 1", 1).info.sqlstate == "55P03"


def test_a_waiting_update_goes_on_if_the_holder_rolls_back(stage: Family) -> None:
    holder = with_snapshot(stage)
    waiter = with_snapshot(stage)
    holder.rows(ADD(1))
    waiter.blocked(ADD(1))
    holder.call(TxnOp.ROLLBACK)
    waiter.result()
    waiter.commit()
    assert stage.rows(SUM) == [[1]]


@FEW_BUFFERED_ROWS
def test_rows_that_were_spilled_before_the_snapshot_count_from_their_commit(stage: Family) -> None:
    stage.rows("CREATE TABLE big (id INT PRIMARY KEY)")
    (loader,) = stage.transactions(1, Isolation.SERIALIZABLE)
    for sql in "LOCK big", SPILLED_ROWS, "SELECT count(*) FROM big":
        loader.rows(sql)
    txn = with_snapshot(stage)
    loader.commit()
    txn.rows("INSERT INTO big SELECT generate_series(1, 20)")
    assert txn.rows("SELECT count(*) FROM big") == [[20]]
    assert txn.rows("DELETE FROM big WHERE id = 100 RETURNING id") == []


@pytest.mark.parametrize(("is_changed", "is_altered"), [(False, True), (True, False), (True, True)])
@FEW_BUFFERED_ROWS
def test_its_own_spills_do_not_show_it_a_later_commit(stage: Family, is_changed: bool, is_altered: bool) -> None:
    stage.rows("CREATE TABLE big (id INT PRIMARY KEY)")
    txn = with_snapshot(stage)
    if is_changed:
        stage.rows("INSERT INTO big VALUES (1)")
    txn.rows("LOCK big")
    txn.rows(SPILLED_ROWS)
    if is_altered:
        txn.rows("ALTER TABLE big ADD note TEXT")
    if is_changed and is_altered:
        assert sqlstate_of(txn, "SELECT count(*) FROM big") == "40001"
    else:
        assert txn.rows("SELECT count(*) FROM big") == [[2000]]


@pytest.mark.parametrize("seed", [0, *map(long, range(1, 20))])
def test_random_transfers_lose_no_update_and_see_one_snapshot(seed: int) -> None:
    RepeatableReadWorkload(seed, rounds=10 if seed else 4, pauses=seed % 2 == 1).run()
