"""Tests the SQLite engine's limits on the time, the result and the changes of an evaluation."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from types import ModuleType

import msgspec
import pytest

import nodes.storage.sqlite.engine
from nodes.sql.fragments import Fragment
from nodes.sql.images import Image
from nodes.sql.schema import CheckDef
from nodes.sql.time_budget import BudgetExceeded
from nodes.storage.sqlite import connection
from nodes.storage.sqlite.engine import SqliteEngine
from tests.nodes.storage.bank import ACCOUNTS, apply, commits, reads, rows_now, with_accounts, writes
from tests.support.schema_changes import putting

ENDLESS = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT count(*) FROM n"


@pytest.fixture
def engine() -> Iterator[SqliteEngine]:
    engine = with_accounts(SqliteEngine(None), (1, 100), (2, 200), (3, 300))
    yield engine
    engine.close()


def test_an_evaluation_over_its_budget_is_interrupted_and_changes_nothing() -> None:
    seconds = itertools.count()
    engine = with_accounts(SqliteEngine(None, clock=lambda: float(next(seconds))), (1, 100))
    with pytest.raises(BudgetExceeded):
        engine.evaluate([writes("UPDATE t2_1 SET balance = 1"), reads(ENDLESS)], budget_ms=1_500)
    assert rows_now(engine) == [[1, 100, None, 10]]
    assert engine.evaluate([reads(f"{ENDLESS.replace('FROM n)', 'FROM n LIMIT 50000)')}")]).error is None
    engine.close()


def test_the_budget_does_not_interrupt_the_listing_of_many_spills() -> None:
    seconds = itertools.count()
    engine = with_accounts(SqliteEngine(None, clock=lambda: float(next(seconds))), (1, 100))
    engine.begin()
    for number in range(1, 1_000):
        engine.spill(b"large", number, [Image(2, None, 0, [1 + number, 0, None])], 20 + number)
    engine.commit()
    query = msgspec.structs.replace(reads("SELECT balance, ?1 FROM t2_1 WHERE id = 1"), reader=b"small", read_ts=5_000)
    evaluation = engine.evaluate([query], budget_ms=1_500)
    assert (evaluation.error, [each.rows for each in evaluation.rows]) == (None, [[[100, 20]]])
    engine.close()


def test_a_text_that_is_slow_to_prepare_exceeds_any_budget(engine: SqliteEngine) -> None:
    long = reads(f"SELECT id FROM t2_1 WHERE id = 1 AND CASE {'WHEN balance = 7 THEN 0 ' * 2_000} ELSE 1 END")
    with pytest.raises(BudgetExceeded):
        engine.evaluate([long], budget_ms=60_000)
    assert engine.evaluate([long]).error is None


def test_the_budget_is_for_all_fragments_together() -> None:
    seconds = itertools.count()
    engine = with_accounts(SqliteEngine(None, clock=lambda: float(next(seconds))), (1, 100))
    short = reads("SELECT id FROM t2_1")
    assert engine.evaluate([short], budget_ms=1_500).error is None
    with pytest.raises(BudgetExceeded):
        engine.evaluate([short] * 5, budget_ms=1_500)
    engine.close()


@pytest.mark.parametrize(
    "sql",
    [
        "SELECT pg_like(note, 'x%', '') FROM t2_1",
        "SELECT note || note FROM t2_1",
        "UPDATE t2_1 SET note = pg_substring(note, 1, 5)",
    ],
)
def test_a_long_value_is_left_to_a_worker_at_once(sql: str) -> None:
    """Neither a function call nor SQLite's copying of a value can be interrupted."""
    engine = with_accounts(SqliteEngine(None, clock=lambda: 1.0), (1, 100))
    commits(engine, 20, writes("UPDATE t2_1 SET note = ?1", "x" * 100_000))
    fragment = writes(sql) if sql.startswith("UPDATE") else reads(sql)
    with pytest.raises(BudgetExceeded):
        engine.evaluate([fragment], budget_ms=5)
    assert engine.evaluate([fragment]).error is None
    engine.close()


def test_a_check_that_calls_a_function_runs_on_evaluation_but_not_on_apply() -> None:
    slow = msgspec.structs.replace(ACCOUNTS, id=3, checks=(CheckDef("c", "pg_like(note, '%x%', '')"),))
    engine = SqliteEngine(None)
    engine.begin()
    engine.define(putting(slow), 0)
    engine.advance(1, 1)
    engine.commit()
    refused = engine.evaluate([writes("INSERT INTO t3_1 (id, balance, note) VALUES (1, 1, 'a')", table=3)]).error
    assert refused is not None
    assert refused.sqlstate == "23514"
    apply(engine, [Image(3, None, 0, [1, 1, "a"])], 10)  # the replica trusts the evaluation
    assert engine.evaluate([reads("SELECT note FROM t3_1")]).rows[0].rows == [["a"]]
    engine.close()


def test_a_bug_in_one_of_our_functions_is_reported_and_harms_nothing(engine: SqliteEngine) -> None:
    def broken() -> None:
        raise KeyError("a fault of ours")

    engine._main.db.create_scalar_function("broken", broken)
    error = engine.evaluate([writes("UPDATE t2_1 SET balance = 1"), reads("SELECT broken()")]).error
    assert error is not None
    assert (error.code, error.sqlstate) == ("internal", "XX000")
    assert [row[1] for row in rows_now(engine)] == [100, 200, 300]


@pytest.mark.parametrize(
    ("module", "bound", "value", "fragment"),
    [
        (connection, "RESULT_ROWS", 2, writes("UPDATE t2_1 SET note = '' RETURNING id")),
        (
            connection,
            "RESULT_BYTES",
            40,
            reads("SELECT 'more than twenty letters \u20ac\u20ac\u20ac\u20ac\u20ac\u20ac'"),
        ),
        (nodes.storage.sqlite.engine, "MAX_IMAGES", 2, writes("UPDATE t2_1 SET note = ''")),
    ],
)
def test_results_and_changes_over_the_bounds_are_refused(
    engine: SqliteEngine,
    monkeypatch: pytest.MonkeyPatch,
    module: ModuleType,
    bound: str,
    value: int,
    fragment: Fragment,
) -> None:
    monkeypatch.setattr(module, bound, value)
    error = engine.evaluate([fragment]).error
    assert error is not None
    assert (error.code, error.sqlstate) == ("too_large", "54000")
    monkeypatch.undo()
    assert rows_now(engine) == [[1, 100, None, 10], [2, 200, None, 10], [3, 300, None, 10]]


def test_an_interrupted_result_does_not_affect_the_next_statement(
    engine: SqliteEngine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection, "RESULT_ROWS", 0)
    error = engine.evaluate([reads("SELECT id FROM t2_1; SELECT balance FROM t2_1")]).error
    assert error is not None
    assert error.code == "too_large"
    monkeypatch.undo()
    assert len(rows_now(engine)) == 3
