"""Provides the bank's accounts table and shorthands for the engine's tests."""

from __future__ import annotations

from typing import Any

from nodes.core.engine import Watermarks
from nodes.sql.binding import version_conditions
from nodes.sql.fragments import Fragment, ShardRows
from nodes.sql.images import Image
from nodes.sql.schema import Change, CheckDef, ColumnDef, TableDef
from nodes.storage.sqlite.engine import SqliteEngine
from tests.support.schema_changes import putting

ACCOUNTS = TableDef(
    id=2,
    name="accounts",
    version=1,
    shape=1,
    columns=(
        ColumnDef("id", "BIGINT", not_null=True),
        ColumnDef("balance", "INT", not_null=True, has_default=True, default=7),
        ColumnDef("note", "TEXT"),
    ),
    primary_key=(0,),
    shard_by=(0,),
    checks=(CheckDef("accounts_balance_check", "balance >= 0"),),
)

ROWS_NOW = "SELECT id, balance, note, _ts FROM t2_1 ORDER BY id"
ROWS_AT = """
SELECT id, balance, note FROM t2_1 WHERE {} UNION ALL
SELECT id, balance, note FROM t2_1__history WHERE {} ORDER BY 1""".format(*version_conditions("?1"))
HISTORY = "SELECT id, balance, note, _ts, _end FROM t2_1__history ORDER BY id, _ts"


def reads(sql: str, *params: Any, snapshot_sql: str = "", statement: int = 0, expect_rows: int = -1) -> Fragment:
    return Fragment(statement, sql, list(params), [(2, 1)], [], False, snapshot_sql, expect_rows=expect_rows)


def writes(sql: str, *params: Any, statement: int = 0, expect_rows: int = -1, table: int = 2) -> Fragment:
    return Fragment(statement, sql, list(params), [(table, 1)], [], True, expect_rows=expect_rows)


def creates(table: TableDef) -> Fragment:
    return Fragment(0, "", [], [], [], True, ddl=putting(table))


def apply(engine: SqliteEngine, images: list[Image], commit_ts: int) -> None:
    """Applies the images as one entry in one local transaction."""
    engine.begin()
    engine.install(images, commit_ts)
    engine.advance(engine.applied + 1, 1)
    engine.commit()


def commits(engine: SqliteEngine, commit_ts: int, *fragments: Fragment) -> list[Image]:
    """Evaluates and applies the fragments, and returns their images."""
    evaluation = engine.evaluate(fragments)
    assert evaluation.error is None, evaluation.error
    apply(engine, evaluation.images, commit_ts)
    return evaluation.images


def with_accounts(engine: SqliteEngine, *accounts: tuple[int, int], at: int = 10) -> SqliteEngine:
    """Creates the accounts table in slot 1, and fills it in slot 2."""
    engine.begin()
    engine.define(putting(ACCOUNTS), 0)
    engine.advance(1, 1)
    engine.install([Image(2, None, 0, [account, balance, None]) for account, balance in accounts], at)
    engine.advance(2, 1)
    engine.commit()
    return engine


def without_estimates(answers: list[ShardRows]) -> list[ShardRows]:
    """Returns the answers with `scanned` as 0. That estimate for the statistics varies between runs of a statement."""
    return [ShardRows(answer.rows, answer.row_count) for answer in answers]


def rows_now(engine: SqliteEngine) -> list[list[Any]]:
    return engine.evaluate([reads(ROWS_NOW)]).rows[0].rows


def history(engine: SqliteEngine) -> list[list[Any]]:
    return engine.evaluate([reads(HISTORY)]).rows[0].rows


def rows_at(engine: SqliteEngine, ts: int) -> list[list[Any]]:
    return engine.read(reads("", snapshot_sql=ROWS_AT), ts).rows


SLOTS = 60


def slot_images(slot: int) -> list[Image]:
    """Returns the images for a slot from 3 on, which set account 1 to the slot's number and add an account."""
    return [Image(2, [1], 10 if slot == 3 else slot * 10 - 10, [1, slot, None]), Image(2, None, 0, [slot, slot, None])]


def apply_slots(engine: SqliteEngine) -> None:
    for slot in range(engine.applied + 1, SLOTS + 1):
        apply(engine, slot_images(slot), slot * 10)


def define(engine: SqliteEngine, ddl: Change, at: int) -> None:
    engine.begin()
    engine.define(ddl, at)
    engine.advance(engine.applied + 1, 1)
    engine.commit()


def is_intact(engine: SqliteEngine) -> bool:
    return list(engine._main.execute("PRAGMA integrity_check")) == [("ok",)]


def collect_garbage(engine: SqliteEngine, horizon: int, limit: int = 1) -> None:
    engine.begin()
    engine.set_watermarks(Watermarks(horizon=horizon))
    engine.commit()
    while engine.collect_garbage(limit):
        pass


def stopped_clock() -> float:
    """With this clock no time budget runs out, however slow the machine is."""
    return 0.0
