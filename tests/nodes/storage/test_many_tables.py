"""A table is materialized only with its first row, so a definition costs the same however many tables exist."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import apsw
import msgspec
import pytest

from nodes.core.engine import Watermarks
from nodes.sql.fragments import Fragment
from nodes.sql.images import Image
from nodes.sql.schema import ColumnDef, TableDef
from nodes.storage.sqlite.engine import SqliteEngine
from nodes.storage.sqlite.tables import DROP_BATCH_TABLES
from nodes.storage.sqlite.view import StoreView
from tests.nodes.storage.bank import apply, collect_garbage, commits, define, is_intact
from tests.support.schema_changes import dropping, putting

FIRST = 10


def notes(id: int, *more: ColumnDef) -> TableDef:
    columns = (ColumnDef("id", "BIGINT", not_null=True), ColumnDef("body", "TEXT"), *more)
    return TableDef(id, f"notes{id}", id, 1, columns, (0,), (0,))


def read(
    engine: SqliteEngine | StoreView, table: int, ts: int = 1_000, column: str = "body", budget_ms: float = 0
) -> list[list[object]]:
    sql = f"SELECT id, {column} FROM t{table}_1 WHERE _ts <= ?1 UNION ALL SELECT id, {column} FROM t{table}_1__history"
    fragment = Fragment(0, "", [], [(table, table)], [], False, f"{sql} WHERE _ts <= ?1 AND ?1 < _end")
    return engine.read(fragment, ts, budget_ms).rows


def add(table: int, id: int) -> Fragment:
    return Fragment(0, f"INSERT INTO t{table}_1 (id, body) VALUES (?1, 'x')", [id], [(table, table)], [], True)


def materialized(engine: SqliteEngine) -> set[str]:
    return {name for (name,) in engine._main.execute("SELECT name FROM sqlite_schema WHERE name GLOB 't[0-9]*_1'")}


@pytest.fixture(params=["file", "memory"])
def engine(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[SqliteEngine]:
    """Yields an engine with a hundred tables."""
    engine = SqliteEngine(tmp_path / "s1.db" if request.param == "file" else None)
    for id in range(FIRST, FIRST + 100):
        assert try_create(engine, id) == ("", "")
        define(engine, putting(notes(id)), id)
    yield engine
    engine.close()


def try_create(engine: SqliteEngine, id: int) -> tuple[str, str]:
    evaluation = engine.evaluate([Fragment(0, "", [], [], [], True, ddl=putting(notes(id)))])
    return ("", "") if evaluation.error is None else (evaluation.error.sqlstate, evaluation.error.message)


def test_a_definition_takes_a_few_statements_however_many_tables_there_are(engine: SqliteEngine) -> None:
    executed: list[str] = []
    engine._main.db.trace_v2(apsw.SQLITE_TRACE_STMT, lambda event: executed.append(event["sql"]))
    define(engine, putting(notes(500)), 500)
    assert len(executed) == 6
    assert materialized(engine) == set()


def test_a_worker_follows_a_change_without_reading_the_other_definitions(tmp_path: Path) -> None:
    engine = SqliteEngine(tmp_path / "s0.db")
    count = 300
    for id in range(FIRST, FIRST + count):
        define(engine, putting(msgspec.structs.replace(notes(id), script="x" * 2_000)), id)
    view = StoreView(tmp_path / "s0.db")
    view.tables()
    define(engine, putting(notes(500)), 500)
    define(engine, dropping(FIRST, 501), 501)
    view._connection.db.status(apsw.SQLITE_DBSTATUS_CACHE_MISS, reset=True)
    assert view.tables() == engine.tables()
    pages_read, _ = view._connection.db.status(apsw.SQLITE_DBSTATUS_CACHE_MISS)
    assert 0 < pages_read < count / 10
    view.close()
    engine.close()


def test_a_table_reads_as_empty_until_its_first_row_materializes_it(engine: SqliteEngine) -> None:
    assert read(engine, FIRST) == []
    commits(engine, 500, add(FIRST, 1))
    assert read(engine, FIRST) == [[1, "x"]]
    assert read(engine, FIRST, 499) == []
    assert read(engine, FIRST + 1) == []
    assert materialized(engine) == {f"t{FIRST}_1"}


def test_a_replica_materializes_a_table_for_images_that_another_one_evaluated(engine: SqliteEngine) -> None:
    apply(engine, [Image(FIRST, None, 0, [1, "x"])], 500)
    assert read(engine, FIRST) == [[1, "x"]]
    engine.begin()
    engine.install([Image(FIRST + 1, None, 0, [1, "x"])], 600)
    engine.rollback()
    assert (materialized(engine), read(engine, FIRST + 1)) == ({f"t{FIRST}_1"}, [])
    apply(engine, [Image(FIRST + 1, None, 0, [2, "y"])], 600)
    assert read(engine, FIRST + 1) == [[2, "y"]]


def test_a_column_can_be_added_to_a_table_without_rows(engine: SqliteEngine) -> None:
    assert read(engine, FIRST) == []
    wide = notes(FIRST, ColumnDef("n", "INT", has_default=True, default=5))
    ddl = putting(msgspec.structs.replace(wide, version=600))
    assert engine.evaluate([Fragment(0, "", [], [(FIRST, FIRST)], [], True, ddl=ddl)]).error is None
    define(engine, ddl, 600)
    assert (materialized(engine), read(engine, FIRST, column="n")) == (set(), [])
    commits(engine, 700, add(FIRST, 1))
    assert read(engine, FIRST, column="n") == [[1, 5]]
    assert is_intact(engine)


def test_a_worker_sees_the_first_row_when_it_is_committed(tmp_path: Path) -> None:
    engine = SqliteEngine(tmp_path / "s1.db")
    define(engine, putting(notes(FIRST)), 10)
    view = StoreView(tmp_path / "s1.db")
    seen: list[list[list[object]]] = []
    for _ in range(2):
        engine.begin()
        engine.install([Image(FIRST, None, 0, [len(seen), "x"])], 20)
        seen.append(read(view, FIRST))
        engine.commit()
    assert seen == [[], [[0, "x"]]]
    view.close()
    engine.close()


def test_history_is_pruned_from_a_few_tables_at_a_time(engine: SqliteEngine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("nodes.storage.sqlite.tables.PRUNE_BATCH_TABLES", 2)
    tables = range(FIRST, FIRST + 5)
    for table in tables:
        commits(engine, 500 + table, add(table, 1))
        commits(engine, 600 + table, Fragment(0, f"DELETE FROM t{table}_1", [], [(table, table)], [], True))
    engine.begin()
    engine.set_watermarks(Watermarks(horizon=700))
    engine.commit()
    assert engine.collect_garbage(100)
    collect_garbage(engine, 700, 100)
    left = [list(engine._main.execute(f"SELECT * FROM t{table}_1__history")) for table in tables]
    assert left == [[]] * 5


def test_dropped_tables_are_removed_with_or_without_rows(engine: SqliteEngine) -> None:
    commits(engine, 500, add(FIRST, 1))
    for table in (FIRST, FIRST + 1):
        define(engine, dropping(table, 600 + table), 600)
    collect_garbage(engine, 700)
    assert materialized(engine) == set()
    assert len(engine.tables()) == 98
    assert engine.table_named(f"notes{FIRST}") is None


def test_dropped_tables_are_removed_a_few_at_a_time(engine: SqliteEngine) -> None:
    for table in range(FIRST, FIRST + DROP_BATCH_TABLES + 1):
        commits(engine, 500 + table, add(table, 1))
        define(engine, dropping(table, 600 + table), 600 + table)
    engine.begin()
    engine.set_watermarks(Watermarks(horizon=900))
    engine.commit()
    assert engine.collect_garbage(100)
    assert len([each for each in engine.lifetimes() if each.end]) == 1
    assert not engine.collect_garbage(100)


def test_layouts_survive_a_restart(tmp_path: Path) -> None:
    engine = SqliteEngine(tmp_path / "s1.db")
    for id in (FIRST, FIRST + 1):
        define(engine, putting(notes(id)), id)
    commits(engine, 500, add(FIRST, 1))
    engine.close()
    reopened = SqliteEngine(tmp_path / "s1.db")
    assert (read(reopened, FIRST), read(reopened, FIRST + 1)) == ([[1, "x"]], [])
    commits(reopened, 600, add(FIRST, 2), add(FIRST + 1, 3))
    assert (len(read(reopened, FIRST)), read(reopened, FIRST + 1)) == (2, [[3, "x"]])
    reopened.close()


@pytest.mark.long
def test_wide_tables_of_others_do_not_use_up_the_time_of_a_read(tmp_path: Path) -> None:
    """After a schema change, a connection's next statement parses the whole schema."""
    engine = SqliteEngine(tmp_path / "s1.db")
    columns = [ColumnDef(f"c{number}", "INT") for number in range(990)]
    for id in range(FIRST, FIRST + 30):
        define(engine, putting(notes(id, *columns) if id > FIRST else notes(id)), id)
        commits(engine, id + 100, add(id, 1))
        assert read(engine, FIRST, budget_ms=20) == [[1, "x"]]
    engine.close()
