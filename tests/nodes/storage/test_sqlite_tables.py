"""Tests DDL in the engine: added columns, dropped tables, earlier snapshots and persistence."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import apsw
import msgspec
import pytest

from nodes.core.engine import StoreBlocked, Watermarks
from nodes.sql.fragments import Fragment
from nodes.sql.gather import indexes
from nodes.sql.images import Image
from nodes.sql.schema import Change, CheckDef, ColumnDef, EntryKind, IndexDef, IndexKey, TableDef
from nodes.storage.sqlite.connection import SqliteConnection, too_many_bytes
from nodes.storage.sqlite.engine import SqliteEngine
from nodes.storage.sqlite.view import StoreView
from tests.nodes.storage.bank import (
    ACCOUNTS,
    ROWS_AT,
    apply,
    collect_garbage,
    commits,
    define,
    is_intact,
    reads,
    rows_at,
    rows_now,
    with_accounts,
    writes,
)
from tests.support.schema_changes import dropping, putting
from txstore.errors import ReplicaStopped, SnapshotTooOld

CREDIT = ColumnDef("credit", "INT", not_null=True, has_default=True, default=5)
SCORE = ColumnDef("score", "DOUBLE PRECISION", has_default=True, default="NaN")


def add_columns(*columns: ColumnDef, version: int = 3, checks: tuple[CheckDef, ...] = ()) -> Change:
    every = (*ACCOUNTS.columns, *columns)
    table = msgspec.structs.replace(ACCOUNTS, version=version, columns=every, checks=(*ACCOUNTS.checks, *checks))
    return putting(table)


def try_ddl(engine: SqliteEngine, ddl: Change) -> tuple[str, str]:
    """Returns the evaluation's (sqlstate, message), and checks that it changed nothing."""
    before = rows_now(engine)
    evaluation = engine.evaluate([Fragment(0, "", [], [], [], True, ddl=ddl)])
    assert rows_now(engine) == before
    assert evaluation.images == []
    return ("", "") if evaluation.error is None else (evaluation.error.sqlstate, evaluation.error.message)


def all_rows(engine: SqliteEngine, table: str = "t2_1") -> list[list[Any]]:
    fragment = Fragment(0, f"SELECT * FROM {table} ORDER BY id", [], [(2, 3)], [], False)
    return engine.evaluate([fragment]).rows[0].rows


@pytest.fixture
def engine() -> Iterator[SqliteEngine]:
    engine = with_accounts(SqliteEngine(None), (1, 100), (2, 200))
    yield engine
    engine.close()


def test_existing_rows_get_the_default_of_an_added_column(engine: SqliteEngine) -> None:
    define(engine, add_columns(CREDIT, SCORE), 20)
    assert all_rows(engine) == [[10, 1, 100, None, 5, "NaN"], [10, 2, 200, None, 5, "NaN"]]
    images = commits(engine, 30, Fragment(0, "UPDATE t2_1 SET credit = 6 WHERE id = 1", [], [(2, 3)], [], True))
    assert images[0].row == [1, 100, None, 6, "NaN"]
    assert all_rows(engine)[0] == [30, 1, 100, None, 6, "NaN"]
    assert all_rows(engine, "t2_1__history") == [[10, 30, 1, 100, None, 5, "NaN"]]
    assert is_intact(engine)


def test_rows_older_than_a_column_can_be_deleted_and_rekeyed(engine: SqliteEngine) -> None:
    define(engine, add_columns(CREDIT), 20)
    commits(engine, 30, writes("DELETE FROM t2_1 WHERE id = 1"), writes("UPDATE t2_1 SET id = 7 WHERE id = 2"))
    assert all_rows(engine) == [[30, 7, 200, None, 5]]
    assert is_intact(engine)


def test_an_older_snapshot_keeps_its_rows_after_columns_are_added(engine: SqliteEngine) -> None:
    commits(engine, 15, writes("UPDATE t2_1 SET balance = 0 WHERE id = 1"))
    define(engine, add_columns(CREDIT), 20)
    commits(engine, 30, writes("DELETE FROM t2_1"))
    assert rows_at(engine, 12) == [[1, 100, None], [2, 200, None]]
    assert rows_at(engine, 16) == [[1, 0, None], [2, 200, None]]
    assert rows_at(engine, 31) == []
    newer = reads("", snapshot_sql=ROWS_AT.replace("note", "credit"))
    assert engine.read(newer, 12).rows == [[1, 100, 5], [2, 200, 5]]


def test_a_replaced_definition_is_kept_until_the_horizon_passes_its_end(engine: SqliteEngine) -> None:
    define(engine, add_columns(CREDIT), 20)
    collect_garbage(engine, 19)
    assert (engine.tables_at(19), engine.tables_at(20)) == ([ACCOUNTS], [*add_columns(CREDIT).put])
    collect_garbage(engine, 20)
    with pytest.raises(SnapshotTooOld):
        engine.tables_at(19)


def test_a_version_can_read_any_time_before_the_next_version(engine: SqliteEngine) -> None:
    define(engine, add_columns(CREDIT), 20)
    assert engine.check_version(2, ACCOUNTS.version, 19)
    assert not engine.check_version(2, ACCOUNTS.version, 20)
    assert engine.check_version(2, 3, 20)
    assert engine.check_version(2, 3, 19)
    define(engine, putting(msgspec.structs.replace(ACCOUNTS, id=5, name="later", version=4)), 30)
    assert engine.check_version(5, 4, 30)
    with pytest.raises(SnapshotTooOld, match="later"):
        engine.check_version(5, 4, 29)
    define(engine, dropping(2, 5), 40)
    assert engine.check_version(2, 3, 39)
    assert not engine.check_version(2, 3, 40)
    assert not engine.check_version(9, 1, 40)


@pytest.mark.parametrize(
    "ddl",
    [
        add_columns(CREDIT, SCORE),
        add_columns(ColumnDef("b", "INT")),
        add_columns(CREDIT, checks=(CheckDef("low", '"credit" < 6'),)),
        add_columns(ColumnDef("b", "INT"), checks=(CheckDef("low", '"b" < 5'),)),
        dropping(2, 3),
    ],
)
def test_evaluating_a_definition_changes_nothing(engine: SqliteEngine, ddl: Change) -> None:
    assert try_ddl(engine, ddl) == ("", "")
    assert engine.catalog_version == ACCOUNTS.version


def test_an_empty_table_accepts_a_not_null_column_without_a_default(engine: SqliteEngine) -> None:
    commits(engine, 15, writes("DELETE FROM t2_1"))
    required = add_columns(ColumnDef("b", "INT", not_null=True))
    assert try_ddl(engine, required) == ("", "")
    define(engine, required, 20)
    assert rows_at(engine, 12) == [[1, 100, None], [2, 200, None]]
    fragment = writes("INSERT INTO t2_1 (id) VALUES (1)")
    assert engine.evaluate([fragment]).error.sqlstate == "23502"  # type: ignore[union-attr]
    assert is_intact(engine)


def test_a_tried_definition_is_invisible_to_later_evaluations(tmp_path: Path) -> None:
    engine = with_accounts(SqliteEngine(tmp_path / "s1.db"), (1, 100))
    spend = [writes("UPDATE t2_1 SET balance = 1 RETURNING *")]
    width = len(engine.evaluate(spend).rows[0].rows[0])
    for _ in range(2):
        assert try_ddl(engine, add_columns(CREDIT)) == ("", "")
        assert len(engine.evaluate(spend).rows[0].rows[0]) == width
    define(engine, add_columns(CREDIT), 20)
    assert len(engine.evaluate(spend).rows[0].rows[0]) == width + 1
    assert is_intact(engine)
    engine.close()


def test_a_constraint_added_with_a_column_applies_to_later_writes(engine: SqliteEngine) -> None:
    define(engine, add_columns(CREDIT, checks=(CheckDef("low", '"credit" < 6'),)), 20)
    error = engine.evaluate([writes("UPDATE t2_1 SET credit = 6 WHERE id = 1")]).error
    assert error is not None
    assert (error.sqlstate, error.detail["constraint"]) == ("23514", "low")
    error = engine.evaluate([writes("UPDATE t2_1 SET credit = 3000000000 WHERE id = 1")]).error
    assert error is not None
    assert error.sqlstate in ("22003", "23514")


def test_an_evaluation_builds_on_images_of_a_table_that_has_no_rows_here_yet() -> None:
    """A worker process has evaluated the transaction's first step."""
    engine = with_accounts(SqliteEngine(None))
    step = Fragment(0, "", [], [], [], writes=False, point=True)
    found = engine.evaluate([step], [Image(ACCOUNTS.id, None, 0, [1, 5, None])])
    assert (found.error, found.images) == (None, [Image(ACCOUNTS.id, None, 0, [1, 5, None])])
    engine.close()


def test_a_rolled_back_definition_leaves_nothing(engine: SqliteEngine) -> None:
    for ddl in (
        add_columns(CREDIT),
        dropping(2, 3),
        putting(TableDef(9, "x", 9, 1, ACCOUNTS.columns, (0,), (0,))),
    ):
        engine.begin()
        engine.define(ddl, 20)
        engine.rollback()
        assert (engine.catalog_version, engine.tables()) == (ACCOUNTS.version, [ACCOUNTS])
        assert rows_now(engine) == [[1, 100, None, 10], [2, 200, None, 10]]


def test_dropping_a_missing_table_stops_the_replica(engine: SqliteEngine) -> None:
    engine.begin()
    with pytest.raises(ReplicaStopped, match="table 9, which is not there"):
        engine.define(dropping(9, 3), 20)
    with pytest.raises(ReplicaStopped):
        engine.commit()
    engine.rollback()


def test_a_dropped_table_ends_but_its_rows_stay_until_the_horizon_has_passed(engine: SqliteEngine) -> None:
    commits(engine, 15, writes("UPDATE t2_1 SET balance = 0 WHERE id = 1"))
    define(engine, dropping(2, 3), 20)
    assert (engine.table(2), engine.tables(), engine.catalog_version) == (None, [], 3)
    assert rows_at(engine, 19) == [[1, 0, None], [2, 200, None]]
    collect_garbage(engine, 19)
    assert rows_at(engine, 19) == [[1, 0, None], [2, 200, None]]
    collect_garbage(engine, 20)
    assert list(engine._main.execute("SELECT name FROM sqlite_master WHERE name LIKE 't2%'")) == []
    assert engine.catalog_version == 3
    engine.begin()
    with pytest.raises(ReplicaStopped, match="not there"):
        engine.define(dropping(2, 4), 30)
    engine.rollback()


def test_definitions_outlive_the_process(tmp_path: Path) -> None:
    engine = with_accounts(SqliteEngine(tmp_path / "s1.db"), (1, 100))
    define(engine, add_columns(CREDIT), 20)
    define(engine, putting(TableDef(4, "notes", 4, 1, (ColumnDef("id", "INT"),), (0,), (0,))), 30)
    define(engine, dropping(4, 5), 40)
    engine.close()
    reopened = SqliteEngine(tmp_path / "s1.db")
    assert (reopened.catalog_version, [table.version for table in reopened.tables()]) == (5, [3])
    assert all_rows(reopened) == [[10, 1, 100, None, 5]]
    assert reopened.check_version(2, 1, 19)
    assert reopened.check_version(4, 4, 39)
    assert not reopened.check_version(4, 4, 40)
    reopened.close()


def test_the_read_connection_sees_a_column_added_meanwhile(tmp_path: Path) -> None:
    engine = with_accounts(SqliteEngine(tmp_path / "s1.db"), (1, 100))
    assert rows_at(engine, 12) == [[1, 100, None]]
    define(engine, add_columns(CREDIT), 20)
    assert rows_at(engine, 12) == [[1, 100, None]]
    fragment = Fragment(0, "", [], [(2, 3)], [], False, "SELECT id, credit FROM t2_1 WHERE _ts <= ?1")
    assert engine.read(fragment, 21).rows == [[1, 5]]
    engine.close()


def test_a_running_read_keeps_its_rows_despite_ddl_and_pruning(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A read that begins afterwards gets SnapshotTooOld."""
    engine = with_accounts(SqliteEngine(tmp_path / "s1.db"), (1, 100), (2, 200))
    commits(engine, 20, writes("UPDATE t2_1 SET balance = 90 WHERE id = 1"))
    view = StoreView(tmp_path / "s1.db")
    real_run = SqliteConnection.run

    def run_after_ddl(*query: Any) -> Any:
        define(engine, add_columns(CREDIT), 30)
        define(engine, dropping(2, 4), 40)
        collect_garbage(engine, 50)
        assert list(engine._main.execute("SELECT name FROM sqlite_master WHERE name LIKE 't2%'")) == []
        return real_run(*query)

    monkeypatch.setattr(SqliteConnection, "run", run_after_ddl)
    assert view.read(reads("", snapshot_sql=ROWS_AT), 15).rows == [[1, 100, None], [2, 200, None]]
    monkeypatch.undo()
    view.close()
    with pytest.raises(SnapshotTooOld):
        rows_at(engine, 15)
    engine.close()


def test_pruning_skips_a_table_whose_first_rows_were_rolled_back(engine: SqliteEngine) -> None:
    """A full disk causes such a rollback, which also removes the SQLite tables that were created for the rows."""
    define(engine, putting(msgspec.structs.replace(ACCOUNTS, id=5, name="later", version=4)), 20)
    engine.begin()
    engine.install([Image(5, None, 0, [1, 100, None])], 30)
    engine.install([Image(5, [1], 30, [1, 101, None])], 40)
    engine.rollback()
    assert not engine.collect_garbage(100)


def test_a_search_for_wide_rows_asks_for_pages_and_their_deletion_has_their_size(tmp_path: Path) -> None:
    with closing(with_accounts(SqliteEngine(tmp_path / "wide"), (1, 100))) as engine:
        commits(engine, 20, writes("UPDATE t2_1 SET note = ?", "x" * (5 << 20)))
        delete = msgspec.structs.replace(writes("DELETE FROM t2_1 WHERE id = 1"), condition=(16, 29))
        with closing(StoreView(tmp_path / "wide")) as view:
            assert view.evaluate([delete]).error.message == too_many_bytes().info.message
            (image,) = view.evaluate([msgspec.structs.replace(delete, point=True)]).images
    assert image.old_bytes == 5 << 20


def test_wide_rows_are_pruned_one_at_a_time(engine: SqliteEngine) -> None:
    commits(engine, 20, writes("INSERT INTO t2_1 (id, balance, note) VALUES (8, 0, ?1), (9, 0, ?1)", "x" * (8 << 20)))
    commits(engine, 25, writes("DELETE FROM t2_1 WHERE id >= 8"))
    engine.begin()
    engine.set_watermarks(Watermarks(0, 0, 30, 30))
    engine.commit()
    assert engine.collect_garbage(100)
    assert len(all_rows(engine, "t2_1__history")) == 1
    collect_garbage(engine, 30, 100)
    assert len(all_rows(engine, "t2_1__history")) == 0


def test_pruning_that_was_rolled_back_is_repeated(engine: SqliteEngine) -> None:
    def fail_for_lack_of_space() -> bool:
        raise apsw.FullError("database or disk is full")

    commits(engine, 20, writes("UPDATE t2_1 SET balance = 0 WHERE id = 1"))
    engine.begin()
    engine.set_watermarks(Watermarks(0, 0, 30, 30))
    engine.commit()
    engine._main.db.set_commit_hook(fail_for_lack_of_space)
    with pytest.raises(StoreBlocked):
        engine.collect_garbage(100)
    engine._main.db.set_commit_hook(None)
    assert len(all_rows(engine, "t2_1__history")) == 1
    engine.collect_garbage(100)
    assert all_rows(engine, "t2_1__history") == []


def test_a_file_of_an_earlier_version_learns_to_find_an_index_entry_by_its_pointer(tmp_path: Path) -> None:
    detail = IndexDef((IndexKey("f(id)", "BIGINT"),))
    entry = TableDef(
        3, "by_f", 1, 1, (), (), (), kind=EntryKind.INDEX, depends_on=("accounts", "f(int)"), detail=detail
    )
    index = indexes.laid_out(entry, ACCOUNTS)
    with closing(SqliteEngine(tmp_path / "store")) as engine:
        define(engine, putting(index), 10)
        apply(engine, [Image(index.id, None, 0, indexes.entry(index, [7], [1]))], 20)
        engine._main.execute(f"DROP INDEX {index.physical}__pointers")
    with closing(SqliteEngine(tmp_path / "store")) as engine:
        search = f"SELECT p0 FROM {index.physical} INDEXED BY {index.physical}__pointers WHERE p0 = 1"
        assert list(engine._main.execute(search)) == [(1,)]
