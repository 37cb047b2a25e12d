"""Tests applying entries to the SQLite engine: versions, history, slots, snapshots and crash recovery."""

from __future__ import annotations

import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import apsw
import pytest

from nodes.sql.fragments import Fragment
from nodes.sql.images import Image
from nodes.sql.schema import UNCOMMITTED, ColumnDef, TableDef
from nodes.storage.sqlite.engine import SqliteEngine
from tests.nodes.storage.bank import (
    ACCOUNTS,
    ROWS_AT,
    SLOTS,
    apply,
    apply_slots,
    commits,
    history,
    reads,
    rows_at,
    rows_now,
    with_accounts,
    writes,
)
from tests.support.schema_changes import dropping, putting
from txstore.errors import Corrupt, ReplicaStopped, StoreDamaged, StoreError

NOTES = TableDef(3, "notes", 2, 1, (ColumnDef("id", "BIGINT"),), (0,), (0,))


@pytest.fixture
def engine() -> Iterator[SqliteEngine]:
    engine = with_accounts(SqliteEngine(None), (1, 100), (2, 200))
    yield engine
    engine.close()


def stop_reason(engine: SqliteEngine, *images: Image, at: int = 20) -> str:
    """Returns the message of ReplicaStopped, and checks that nothing can be committed and nothing has changed."""
    rows = rows_now(engine)
    past = history(engine)
    engine.begin()
    with pytest.raises(ReplicaStopped) as stopped:
        engine.install(images, at)
    with pytest.raises(ReplicaStopped):
        engine.commit()
    engine.rollback()
    assert (rows_now(engine), history(engine), engine.applied) == (rows, past, 2)
    return str(stopped.value)


# -- versions


def test_a_superseded_version_goes_to_history_with_the_interval_it_was_current_in(engine: SqliteEngine) -> None:
    apply(engine, [Image(2, [1], 10, [1, 90, "a"])], 20)
    apply(engine, [Image(2, [1], 20, None)], 30)
    apply(engine, [Image(2, None, 0, [1, 5, None])], 40)
    assert rows_now(engine) == [[1, 5, None, 40], [2, 200, None, 10]]
    assert history(engine) == [[1, 100, None, 10, 20], [1, 90, "a", 20, 30]]


@pytest.mark.parametrize(
    ("image", "message"),
    [
        (Image(2, [1], 9, [1, 0, None]), "table accounts, key [1]: expected version 9, found version 10"),
        (Image(2, [1], 11, None), "table accounts, key [1]: expected version 11, found version 10"),
        (Image(2, [7], 10, [7, 0, None]), "table accounts, key [7]: expected version 10, found no version"),
        (Image(2, None, 0, [1, 0, None]), "table accounts, key [1]: expected no version, found version 10"),
        (Image(2, [1], 10, [2, 0, None]), "table accounts, key [1]: expected version 10"),
        (Image(2, [1], 10, [1, -1, None]), "CHECK constraint failed"),
        (Image(2, [1], 10, [1, "x", None]), "cannot store TEXT"),
        (Image(2, [1], 10, [1, 0]), "table accounts, key [1]"),
        (Image(2, [1], 10, []), "table accounts, key [1]"),
        (Image(2, [1, 2], 10, None), "table accounts, key [1, 2]"),
        (Image(8, [1], 10, None), "table 8"),
    ],
)
def test_an_image_that_does_not_find_its_version_stops_the_replica(
    engine: SqliteEngine, image: Image, message: str
) -> None:
    assert message in stop_reason(engine, Image(2, [2], 10, [2, 1, None]), image)


@pytest.mark.parametrize("at", [9, 10])
def test_a_timestamp_that_does_not_rise_stops_the_replica(engine: SqliteEngine, at: int) -> None:
    assert f"timestamp {at} is not above" in stop_reason(engine, Image(2, [1], 10, [1, 0, None]), at=at)


@pytest.mark.parametrize("count", [1, 40])
def test_a_row_does_not_come_back_before_its_last_version_ended(count: int) -> None:
    engine = with_accounts(SqliteEngine(None), (1, 100))
    apply(engine, [Image(2, [1], 10, None)], 20)
    engine.begin()
    with pytest.raises(ReplicaStopped, match="history reaches past 19"):
        engine.install([Image(2, None, 0, [id + 1, 0, None]) for id in range(count)], 19)
    engine.rollback()
    apply(engine, [Image(2, None, 0, [1, 0, None])], 20)
    assert [rows_at(engine, ts) for ts in (19, 20)] == [[[1, 100, None]], [[1, 0, None]]]
    engine.close()


def test_the_same_images_twice_stop_the_replica(engine: SqliteEngine) -> None:
    image = Image(2, [1], 10, [1, 0, None])
    assert "key [1]" in stop_reason(engine, image, image)


def test_rows_may_exchange_their_keys(engine: SqliteEngine) -> None:
    apply(engine, [Image(2, [1], 10, [2, 100, None]), Image(2, [2], 10, [1, 200, None])], 20)
    assert rows_now(engine) == [[1, 200, None, 20], [2, 100, None, 20]]
    assert history(engine) == [[1, 100, None, 10, 20], [2, 200, None, 10, 20]]


def test_a_deleted_key_may_be_taken_in_the_same_call(engine: SqliteEngine) -> None:
    apply(engine, [Image(2, None, 0, [1, 3, "new"]), Image(2, [1], 10, [9, 4, "moved"]), Image(2, [2], 10, None)], 20)
    assert rows_now(engine) == [[1, 3, "new", 20], [9, 4, "moved", 20]]


# -- slots and local transactions


def test_slots_must_be_consecutive(engine: SqliteEngine) -> None:
    for slot in (1, 2, 4):
        engine.begin()
        with pytest.raises(ReplicaStopped, match=f"slot {slot} cannot follow the applied slot 2"):
            engine.advance(slot, 1)
        engine.rollback()
    engine.begin()
    engine.advance(3, 1)
    engine.advance(4, 1)
    assert engine.applied == 2
    engine.commit()
    assert engine.applied == 4


def test_a_rollback_restores_rows_records_slot_and_tables(engine: SqliteEngine) -> None:
    engine.begin()
    engine.define(putting(NOTES), 0)
    engine.install([Image(2, [1], 10, None), Image(3, None, 0, [1])], 20)
    engine.put_prepared([(b"p", b"1")])
    engine.put_outcomes([(b"o", b"1")], False)
    engine.advance(3, 1)
    assert engine.table(3) == NOTES
    engine.rollback()
    assert (engine.applied, engine.table(3), engine.tables()) == (2, None, [ACCOUNTS])
    assert (list(engine.prepared()), engine.outcome(b"o", False)) == ([], None)
    assert rows_now(engine) == [[1, 100, None, 10], [2, 200, None, 10]]
    engine.begin()
    engine.define(putting(NOTES), 0)
    engine.advance(3, 1)
    engine.commit()
    assert engine.tables() == [ACCOUNTS, NOTES]


def test_defining_a_dropped_table_stops_the_replica(engine: SqliteEngine) -> None:
    engine.begin()
    engine.define(dropping(2, 3), 20)
    with pytest.raises(ReplicaStopped, match="table 2, which is dropped"):
        engine.define(putting(ACCOUNTS), 30)
    engine.rollback()


def test_records_are_kept_replaced_and_dropped(engine: SqliteEngine) -> None:
    engine.begin()
    for txn, record in ((b"\x02", b"b"), (b"\x01", b"a"), (b"\x02", b"c")):
        engine.put_prepared([(txn, record)])
        engine.put_outcomes([(txn, record)], False)
    assert list(engine.prepared()) == [(b"\x01", b"a"), (b"\x02", b"c")]
    engine.drop_prepared([b"\x01", b"\x09"])
    engine.commit()
    assert list(engine.prepared()) == [(b"\x02", b"c")]
    assert [engine.outcome(txn, False) for txn in (b"\x01", b"\x02", b"\x03")] == [b"a", b"c", None]


# -- snapshots


def test_a_snapshot_shows_what_was_committed_at_or_below_its_timestamp(engine: SqliteEngine) -> None:
    commits(engine, 20, writes("UPDATE t2_1 SET balance = 50 WHERE id = 1"), writes("DELETE FROM t2_1 WHERE id = 2"))
    commits(engine, 30, writes("UPDATE t2_1 SET id = 2 WHERE id = 1"))
    assert [rows_at(engine, ts) for ts in (9, 10, 19, 20, 29, 30, 99)] == [
        [],
        *[[[1, 100, None], [2, 200, None]]] * 2,
        *[[[1, 50, None]]] * 2,
        *[[[2, 50, None]]] * 2,
    ]


def test_a_snapshot_read_reports_the_error_of_its_statement(engine: SqliteEngine) -> None:
    with pytest.raises(StoreError) as raised:
        engine.read(reads("", 1, 2, snapshot_sql=ROWS_AT, statement=3), 10)
    assert (raised.value.info.sqlstate, raised.value.info.statement) == ("42P02", 3)
    with pytest.raises(StoreError) as raised:
        engine.read(reads("", snapshot_sql="DELETE FROM t2_1 WHERE _ts <= ?1"), 10)
    assert raised.value.info.sqlstate == "42501"


def test_a_read_of_no_table_takes_no_timestamp(engine: SqliteEngine) -> None:
    assert engine.read(Fragment(0, "", [7], [], [], False, "SELECT ?1 + 1"), 10).rows == [[8]]


def test_a_read_sees_nothing_of_the_evaluations_on_its_connection(tmp_path: Path) -> None:
    engine = with_accounts(SqliteEngine(tmp_path / "s1.db"), (1, 100))
    assert engine.evaluate([], [Image(2, None, 0, [2, 0, None])]).error is None
    assert rows_at(engine, UNCOMMITTED) == [[1, 100, None]]
    engine.close()
    assert sorted(path.name for path in tmp_path.iterdir()) == ["s1.db"]


def test_a_read_cannot_run_a_write_that_an_evaluation_has_prepared(engine: SqliteEngine) -> None:
    sql = "DELETE FROM t2_1 WHERE id < ?1"
    assert engine.evaluate([Fragment(0, sql, [50], [(2, 1)], [], True)]).error is None
    with pytest.raises(StoreError):
        engine.read(reads("", snapshot_sql=sql), 50)


# -- files


def test_a_file_opened_again_holds_everything(tmp_path: Path) -> None:
    engine = with_accounts(SqliteEngine(tmp_path / "s1.db"), (1, 100))
    engine.begin()
    engine.put_prepared([(b"p", b"1")])
    engine.put_outcomes([(b"o", b"2")], False)
    engine.commit()
    engine.close()
    engine = SqliteEngine(tmp_path / "s1.db")
    assert (engine.applied, engine.tables(), list(engine.prepared())) == (2, [ACCOUNTS], [(b"p", b"1")])
    assert (engine.outcome(b"o", False), rows_now(engine)) == (b"2", [[1, 100, None, 10]])
    engine.close()


def test_a_file_that_is_not_the_engines_is_refused(tmp_path: Path) -> None:
    (tmp_path / "text").write_text("this is no database at all, whatever its name says" * 100)
    with pytest.raises(StoreDamaged, match="not a database"):
        SqliteEngine(tmp_path / "text")
    with_accounts(SqliteEngine(tmp_path / "s1.db")).close()
    connection = apsw.Connection(str(tmp_path / "s1.db"))
    connection.execute("UPDATE engine_state SET format = 99")
    connection.close()
    with pytest.raises(Corrupt, match="format"):
        SqliteEngine(tmp_path / "s1.db")


def test_a_commit_fails_if_the_files_applied_slot_has_changed(tmp_path: Path) -> None:
    engine = with_accounts(SqliteEngine(tmp_path / "s1.db"), (1, 100))
    connection = apsw.Connection(str(tmp_path / "s1.db"))
    connection.execute("UPDATE engine_state SET applied = 1")
    connection.close()
    engine.begin()
    engine.advance(3, 1)
    with pytest.raises(ReplicaStopped, match="not at the applied slot 2"):
        engine.commit()
    engine.rollback()
    engine.close()


CHILD = """
import os, pathlib, sys
from nodes.storage.sqlite.engine import SqliteEngine
from tests.nodes.storage.bank import with_accounts
from tests.nodes.storage.bank import apply_slots
engine = with_accounts(SqliteEngine(pathlib.Path(sys.argv[1])), (1, 2))
apply_slots(engine)
engine.begin()
engine.put_outcomes([(b"never", b"committed")], False)
os._exit(9)
"""


def test_after_a_crash_that_lost_the_last_commits_a_prefix_is_left_and_is_replayed(tmp_path: Path) -> None:
    crashed = tmp_path / "crashed.db"
    root = Path(__file__).parents[3]
    assert subprocess.run([sys.executable, "-c", CHILD, str(crashed)], cwd=root, check=False).returncode == 9
    whole = crashed.with_name("crashed.db-wal").read_bytes()
    whole_engine = with_accounts(SqliteEngine(None), (1, 2))
    apply_slots(whole_engine)
    prefixes = []
    for number, cut in enumerate((len(whole), len(whole) - 1, len(whole) // 2, len(whole) // 3, 0)):
        path = tmp_path / f"cut{number}.db"
        shutil.copy(crashed, path)
        path.with_name(path.name + "-wal").write_bytes(whole[:cut])
        engine = SqliteEngine(path)
        prefixes.append(engine.applied)
        if engine.applied < 2:
            engine.close()
            continue
        expected = (
            [] if engine.applied == 2 else [[slot, slot, None, slot * 10] for slot in range(3, engine.applied + 1)]
        )
        assert rows_now(engine)[1:] == expected
        assert rows_now(engine)[0][1] == engine.applied
        assert engine.outcome(b"never", False) is None
        apply_slots(engine)
        assert (rows_now(engine), history(engine)) == (rows_now(whole_engine), history(whole_engine))
        engine.close()
    whole_engine.close()
    assert prefixes[0] == SLOTS
    assert prefixes == sorted(prefixes, reverse=True)
    assert 2 < prefixes[2] < SLOTS
