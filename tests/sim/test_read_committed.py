"""Under READ COMMITTED, a write or a locking read does not wait for rows that it would not find in a snapshot."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from unittest.mock import patch

import pytest

from nodes.gateway.execution import isolation, shard_reads
from nodes.sql.inline import evaluation
from tests.sim.env.timeline import SECOND
from tests.sim.family import ADD, SUM, Family
from tests.sim.workloads.read_committed import ReadCommittedWorkload
from tests.support.tiers import long
from txstore.errors import StoreError
from txstore.protocol.messages import TxnOp

pytestmark = pytest.mark.slow


@pytest.fixture
def stage() -> Iterator[Family]:
    stage = Family()
    with closing(stage.simulation.cluster):
        yield stage


def test_a_search_fetches_only_its_rows_although_its_condition_can_fail(stage: Family) -> None:
    stage.rows("INSERT INTO t SELECT n, n, 0 FROM generate_series(100, 399) n")
    (txn,) = stage.transactions(1)
    with patch.object(evaluation, "select", side_effect=evaluation.select) as select:
        assert len(txn.rows("UPDATE t SET a = 1 WHERE id % 100 <> 0 AND 99 / (id % 100) = 9 RETURNING id")) == 6
    assert [len(rows) for rows in select.call_args_list[0].args[3].values()] == [6]
    with patch.object(shard_reads, "RowBatch", side_effect=shard_reads.RowBatch) as batches:  # md5 needs a worker
        txn.rows("UPDATE t SET a = length(md5(a::text)) WHERE id % 100 <> 0 AND 99 / (id % 100) = 9")
    assert sum(call.args[1] for call in batches.call_args_list) == 6
    txn.commit()
    assert stage.query("DELETE FROM t WHERE 1 / (id - 399) = 7").info.sqlstate == "22012"


def test_a_search_does_not_wait_for_rows_that_are_not_committed(stage: Family) -> None:
    other, searcher = stage.transactions(2)
    other.rows("INSERT INTO child VALUES (3, 1, 0)")
    other.rows("UPDATE child SET parent = 1 WHERE id = 2")
    other.rows("INSERT INTO t VALUES (10, 10, 0)")
    searcher.rows("INSERT INTO child VALUES (4, 1, 0)")
    for sql, ids in {
        "UPDATE child SET n = n + 1 WHERE parent = 1 RETURNING id": [1, 4],
        "UPDATE child SET n = n + 1 WHERE parent + 0 = 1 RETURNING id": [1, 4],
        "SELECT id FROM child WHERE parent = 1 FOR UPDATE NOWAIT": [1, 4],
        "SELECT id FROM child WHERE parent = 1 ORDER BY id DESC LIMIT 1 FOR SHARE": [4],
        "SELECT id FROM child WHERE id IN (1, 3) FOR UPDATE": [1],
        "UPDATE child SET n = 9 WHERE id = 3 RETURNING id": [],
        "DELETE FROM child WHERE parent = 2 AND n = 7 RETURNING id": [],
        "DELETE FROM t WHERE code = 10 RETURNING id": [],
    }.items():
        assert sorted(id for (id,) in searcher.rows(sql)) == ids, sql
    other.rows("INSERT INTO child VALUES (5, 1, 0)")
    for each in searcher, other:
        each.commit()
    assert stage.rows("SELECT n FROM child ORDER BY id") == [[2], [0], [0], [2], [0]]


def test_a_text_that_looks_like_many_rows_counts_as_one(stage: Family) -> None:
    stage.rows("ALTER TABLE child ADD note TEXT DEFAULT repeat('[1],', 1100)")
    other, searcher = stage.transactions(2)
    other.rows("INSERT INTO child VALUES (3, 1, 0)")
    assert searcher.rows("UPDATE child SET n = 1 WHERE parent = 1 RETURNING id") == [[1]]


def test_a_search_locks_only_the_rows_that_it_changes_or_returns(stage: Family) -> None:
    (searcher,) = stage.transactions(1)
    searcher.rows("SELECT id FROM t WHERE code > 0 ORDER BY code LIMIT 1 FOR UPDATE")
    searcher.rows("SELECT id FROM t WHERE id + 0 = 2 FOR SHARE")
    searcher.rows("UPDATE t SET a = (SELECT max(code) FROM t) WHERE id + 0 = 3")
    searcher.rows("UPDATE t SET a = 1 WHERE id IN (4, 5) AND code + 0 = 4")
    searcher.rows("UPDATE t SET a = 1 WHERE id = 6 AND a = 7")
    searcher.rows("SELECT FROM t WHERE id = 10 FOR UPDATE")
    searcher.rows("SELECT FROM t WHERE code = 10 FOR UPDATE")
    searcher.rows("DO $$ BEGIN PERFORM sum(a) FROM t; PERFORM FROM t ORDER BY -code LIMIT 1 FOR UPDATE; END $$")
    searcher.rows("CREATE TABLE copy AS TABLE t")
    assert searcher.rows("SELECT count(*) FROM copy JOIN t USING (id, a)") == [[9]]
    locked = [id for id in range(1, 10) if isinstance(stage.query(ADD(id), 1), StoreError)]
    assert locked == [1, 2, 3, 4, 9]
    assert stage.rows("INSERT INTO t VALUES (10, 10, 0) RETURNING id") == [[10]]


@pytest.mark.parametrize(
    ("mode", "template"),
    [
        ("ACCESS EXCLUSIVE", "{}"),
        ("SHARE ROW EXCLUSIVE", "{}"),
        ("SHARE ROW EXCLUSIVE", "DO $$ BEGIN IF EXISTS (TABLE child) THEN {}; END IF; END $$"),
    ],
)
def test_a_write_sees_all_that_the_last_holder_of_its_table_wrote(stage: Family, mode: str, template: str) -> None:
    holder, waiter = stage.transactions(2)
    holder.rows(f"LOCK t IN {mode} MODE")
    holder.rows("INSERT INTO t VALUES (10, 10, 7)")
    waiter.blocked(template.format("UPDATE t SET a = 8 WHERE a = 7"))
    holder.commit()
    waiter.result()
    assert waiter.rows(SUM) == [[8]]


@pytest.mark.parametrize("lock", ["PERFORM FROM t WHERE id = 1 FOR UPDATE", ADD(1), "LOCK t"])
def test_code_sees_all_that_the_last_holder_of_its_lock_wrote(stage: Family, lock: str) -> None:
    holder, waiter = stage.transactions(2)
    holder.rows("SELECT FROM t WHERE id = 1 FOR UPDATE")
    holder.rows("INSERT INTO child VALUES (3, 2, 0)")
    waiter.blocked(f"DO $$ BEGIN {lock}; INSERT INTO child SELECT 9, 2, count(*) FROM child WHERE parent = 2; END $$")
    holder.commit()
    waiter.result()
    assert waiter.rows("SELECT n FROM child WHERE id = 9") == [[2]]


@pytest.mark.parametrize(
    "sql",
    [
        "UPDATE t SET a = nextval('s') WHERE code = 1",
        "DO $$ BEGIN PERFORM FROM t WHERE id = 1 FOR UPDATE; UPDATE t SET a = nextval('s') WHERE id = 1; END $$",
    ],
)
def test_values_of_a_sequence_rise_in_the_order_of_a_lock(stage: Family, sql: str) -> None:
    stage.rows("CREATE SEQUENCE s")
    holder, waiter = stage.transactions(2)
    holder.rows(ADD(1))
    waiter.blocked(sql)
    [[earlier]] = holder.rows("SELECT nextval('s')")
    holder.commit()
    waiter.result()
    assert waiter.rows(SUM) == [[earlier + 1]]


def test_a_statement_that_has_waited_calls_setval_once(stage: Family) -> None:
    stage.rows("CREATE SEQUENCE s")
    holder, waiter = stage.transactions(2)
    holder.rows(ADD(1))
    waiter.blocked("UPDATE t SET a = setval('s', (SELECT last_value FROM s) + 10) WHERE code = 1 RETURNING a")
    holder.commit()
    assert waiter.result() == [[11]]


@pytest.mark.parametrize(
    "sql",
    [
        "UPDATE t SET a = 0 WHERE id = 1",
        """DO $$ DECLARE rest INT; BEGIN UPDATE t SET a = a - 1 WHERE id = 1 RETURNING a INTO rest;
        IF rest < 0 THEN RAISE 'too few'; END IF; EXCEPTION WHEN raise_exception THEN END $$""",
    ],
)
def test_code_locks_a_row_that_it_would_not_write_in_its_snapshot(stage: Family, sql: str) -> None:
    body = "BEGIN IF NEW.a = OLD.a THEN RETURN NULL; END IF; RETURN NEW; END"
    stage.rows(f"CREATE FUNCTION skip() RETURNS trigger LANGUAGE plpgsql AS '{body}'")
    stage.rows("CREATE TRIGGER skip BEFORE UPDATE ON t FOR EACH ROW EXECUTE FUNCTION skip()")
    holder, waiter = stage.transactions(2)
    holder.rows(ADD(1))
    waiter.blocked(sql)
    holder.commit()
    waiter.result()
    assert waiter.rows(SUM) == [[0]]


def test_a_search_that_has_waited_for_a_row_sees_all_that_its_holder_wrote(stage: Family) -> None:
    first, second = both = stage.transactions(2)
    for id, each in enumerate(both, 3):
        each.rows(f"INSERT INTO child VALUES ({id}, 1, 0)")
    first.rows("UPDATE child SET n = n + 1 WHERE parent = 1")
    second.blocked("UPDATE child SET n = n + 1 WHERE parent = 1")
    first.commit()
    second.result()
    second.commit()
    assert stage.rows("SELECT n FROM child ORDER BY id") == [[2], [0], [2], [1]]


def test_cascades_and_unique_checks_wait_for_rows_that_are_not_committed(stage: Family) -> None:
    other, deleter, updater = stage.transactions(3)
    other.rows("INSERT INTO t VALUES (10, 10, 0)")
    other.rows("UPDATE child SET parent = 1 WHERE id = 2")
    deleter.blocked("DELETE FROM t WHERE id + 0 = 1")
    updater.blocked("UPDATE t SET code = 10 WHERE id + 0 = 5")
    other.commit()
    assert updater.response().info.sqlstate == "23505"
    updater.call(TxnOp.ROLLBACK)
    deleter.result()
    deleter.commit()
    assert stage.rows("SELECT id FROM child") == []


@pytest.mark.parametrize("on_conflict", ["", "ON CONFLICT DO NOTHING"])
def test_a_duplicate_in_the_snapshot_does_not_count_while_it_is_deleted(stage: Family, on_conflict: str) -> None:
    other, inserter = stage.transactions(2)
    other.rows("DELETE FROM t WHERE id = 5")
    inserter.blocked(f"INSERT INTO t SELECT 5, count(*) + 10 FROM t {on_conflict} RETURNING code")
    other.commit()
    assert inserter.result() == [[18]]


def test_a_conflict_does_not_show_a_search_half_of_a_transaction(stage: Family) -> None:
    other, upsert = stage.transactions(2)
    other.rows("INSERT INTO t VALUES (10, 10, 1), (11, 11, 1)")
    count = "SELECT count(*) FROM t WHERE a = 1"
    assert upsert.rows(count) == [[0]]  # this also updates the catalog of its node
    upsert.blocked(f"INSERT INTO t VALUES (10) ON CONFLICT (id) DO UPDATE SET code = -({count}) RETURNING code")
    other.commit()
    assert upsert.result() == [[-2]]


def test_a_search_that_keeps_meeting_changes_locks_its_range_until_it_ends(
    stage: Family, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(isolation, "MAX_SNAPSHOTS", 1)
    other, searcher, inserter = stage.transactions(3)
    other.rows(ADD(1))
    inserter.rows("INSERT INTO t VALUES (10, 10, 0)")
    searcher.blocked("UPDATE t SET a = a + 1 WHERE id + 0 <> 2")
    other.commit()
    stage.simulation.cluster.run(SECOND // 2)
    assert not searcher.responses
    inserter.commit()
    searcher.result()
    stage.rows("INSERT INTO t VALUES (11, 11, 0)")
    stage.rows(ADD(2))
    searcher.commit()
    assert stage.rows(SUM) == [[11]]


def test_a_remote_rollback_to_a_savepoint_gives_back_its_locks(stage: Family) -> None:
    txn, other = stage.transactions(2)
    txn.rows(ADD(1))
    txn.call(TxnOp.SAVEPOINT)
    txn.rows(ADD(2))
    txn.call(TxnOp.ROLLBACK_TO)
    other.rows(ADD(2))
    other.blocked(ADD(1))
    txn.commit()
    other.result()
    other.commit()
    assert stage.rows(SUM) == [[3]]


def test_a_search_for_one_committed_row_waits_without_a_snapshot(
    stage: Family, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(isolation.SnapshotSearch, "begin", None)
    holder, *waiters = stage.transactions(3)
    holder.rows("UPDATE t SET a = 1 WHERE id = 1")
    waiters[0].blocked(ADD(1))
    waiters[1].blocked("UPDATE t SET a = a + 1, code = 1 WHERE id = 1")
    holder.commit()
    for each in waiters:
        each.result()
        each.commit()
    assert stage.rows(SUM) == [[3]]


@pytest.mark.long
@pytest.mark.parametrize("seed", [0, *map(long, range(1, 40))])
def test_random_searches_beside_new_children_keep_their_promises(seed: int) -> None:
    ReadCommittedWorkload(seed, rounds=10 if seed else 3, pauses=seed % 2 == 1).run()
