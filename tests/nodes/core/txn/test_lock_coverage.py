"""A statement locks everything that its rows, images or error depend on, whichever query plan SQLite uses.

The simulator generates the tables and statements (tests/sim/workloads/random_sql.py). For each statement, every
possible row is inserted, deleted and updated in turn. Whenever that changes the answer, the locks of the statement and
of the writer must conflict, in either order.
"""

from __future__ import annotations

import random

import pytest

from nodes.core.locks import CONFLICT
from nodes.core.txn.messages import SnapshotRead, SnapshotRefused, SnapshotRows
from nodes.sql import binding
from tests.nodes.core.txn.fakes import GATEWAY_NODE, new_id
from tests.nodes.core.txn.random_tables import HeldLocks, RandomTable
from tests.nodes.core.txn.sql_shard import SqlShard

pytestmark = pytest.mark.slow

FIRST = new_id(5)
SECOND = new_id(9)

# These statements divide by a column, and their keys exclude the row (1, 1), in which that column is 0.
BY_B = "CREATE TABLE pairs (a INT, b INT, d INT, PRIMARY KEY (a, b)) SHARD BY (b)"
PAIRS = "INSERT INTO pairs VALUES (1, 1, 0), (2, 1, 5), (3, 1, 5)"
DIVIDES = "SELECT * FROM pairs WHERE 2 / d > 0 AND "
EXCLUDING_THE_ROW = {
    "a NULL of the shard key": DIVIDES + "b IN (NULL, NULL)",
    "a NULL behind a prefix": DIVIDES + "a = 1 AND b IN (NULL, NULL)",
    "two lists": DIVIDES + "a IN (1, 2) AND a IN (2, 3)",
    "two lists, the longer one last": DIVIDES + "a IN (2, 3) AND a IN (1, 2, 3)",
    "two values": DIVIDES + "a = 1 AND a = 2",
    "three values, one not distinct": DIVIDES + "1 = a AND a IS NOT DISTINCT FROM 1 AND a = 2",
    "two keys": DIVIDES + "a = 1 AND b = 1 AND b = 2",
    "one that fails in an OR": DIVIDES + "a = 2 AND b IN (1, 2) AND (a = 1 OR 2 / d > 0)",
    "a sum of two lists": DIVIDES.replace("*", "sum(d)") + "a IN (1, 2) AND a IN (2, 3)",
    "a sum and a NULL": DIVIDES.replace("*", "sum(d)") + "a = 1 AND b IN (NULL, NULL)",
    "an update": "UPDATE pairs SET d = 3 WHERE a = 1 AND d % d = 0 AND a = 2",
    "a delete": "DELETE FROM pairs WHERE d::text LIKE '%' AND 2 / d >= 0 AND a = 2 AND a IN (1, 2, 3)",
}


def conflict(one: HeldLocks, other: HeldLocks) -> bool:
    return any(resource in one and CONFLICT[one[resource]][mode] for resource, mode in other.items())


@pytest.mark.parametrize("tables", [15, pytest.param(100, marks=[pytest.mark.long, pytest.mark.fuzz])])
@pytest.mark.parametrize("resources", [3, 1_000])
def test_every_write_that_changes_an_answer_conflicts_with_its_locks(
    monkeypatch: pytest.MonkeyPatch, seed: int, resources: int, tables: int
) -> None:
    monkeypatch.setattr(binding, "MAX_LOCKED_KEYS", resources)
    rng = random.Random(seed)
    changed = free = 0
    for number in range(tables):
        sample = RandomTable(rng)
        sql = sample.statement("2 / " if number % 2 else "")
        before = sample.evaluate(sql)
        for write in sample.writes():
            written = sample.write(write)
            after = sample.evaluate(sql)
            reason = f"{sample.table.sql}: {sql}: {before.result} and {after.result} beside {write}"
            if before.result != after.result:
                assert conflict(before.held, written), reason
                assert conflict(after.held, written), reason
                changed += 1
            elif written and not conflict(before.held, written):
                free += 1
            if before.snapshot != after.snapshot:
                assert conflict(before.planned, written), reason
            before = after
    assert changed > tables, "hardly any answer depends on a row"
    assert free > tables, "hardly any row is free"


@pytest.mark.parametrize("name", EXCLUDING_THE_ROW)
def test_a_row_that_is_not_locked_gives_no_error(name: str) -> None:
    sql = EXCLUDING_THE_ROW[name]
    shard = SqlShard(BY_B, PAIRS)
    shard.run_sql(SECOND, "UPDATE pairs SET d = 1 WHERE a = 1 AND b = 1")
    assert [entry.txn for entry in shard.proposals] == [SECOND]
    shard.run_sql(FIRST, sql)
    assert not shard.locks.is_waiting(FIRST), "the statement does not name the locked row"
    assert shard.engine.evaluate([shard.fragment(sql)]).error is None
    if sql.startswith("SELECT"):
        shard.receive(SnapshotRead(1, GATEWAY_NODE, 1 << 62, [shard.fragment(sql)], 10_000))
        while shard.host.confirms:  # the locking read's round comes first
            shard.host.answer_confirm()
        shard.host.run_jobs()
        assert shard.host.take_sent(SnapshotRefused) == []
        assert len(shard.host.take_sent(SnapshotRows)) == 1


@pytest.mark.parametrize("sql", [DIVIDES + "a = 1", DIVIDES + "a IN (2, 1) AND a IN (1, 3)", DIVIDES + "d = 0"])
def test_an_error_in_a_selected_row_is_reported(sql: str) -> None:
    shard = SqlShard(BY_B, PAIRS)
    error = shard.engine.evaluate([shard.fragment(sql)]).error
    assert error is not None
    assert error.sqlstate == "22012"


@pytest.mark.long
def test_guards_at_most_double_a_condition_and_a_statement_that_they_make_too_long_is_gathered() -> None:
    shard = SqlShard(BY_B, PAIRS)
    listed = ", ".join(map(str, range(10_000, 11_000)))
    divided = " AND ".join(["2 / d > 0"] * 200)
    alone = [shard.fragment(f"SELECT * FROM pairs WHERE {each}").sql for each in (f"a IN ({listed})", divided)]
    guarded = shard.fragment(f"SELECT * FROM pairs WHERE a IN ({listed}) AND {divided}").sql
    assert "CASE" in guarded
    assert len(guarded) < 2 * sum(map(len, alone))
    longer = f"SELECT * FROM pairs WHERE a IN ({', '.join(map(str, range(10_000, 20_000)))})"
    assert [(lock.key, lock.mode) for lock in shard.fragment(longer).locks] == [(b"", "S")]
    plan = shard.schema.plan(f"{longer} AND 2 / d > 0")
    assert (plan.pushdown, plan.gathered is None) == (None, False)
