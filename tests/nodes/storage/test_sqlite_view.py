"""A worker's view of a store gives the same rows, images and errors as the store's engine, after any history."""

from __future__ import annotations

import random
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path

import pytest
from msgspec.structs import replace

from nodes.core.engine import Evaluation
from nodes.sql import sizes
from nodes.sql.ddl.planner import catalog_fragments
from nodes.sql.fragments import FeedPart, FeedScan, Fragment
from nodes.sql.images import Image
from nodes.sql.schema import SYSTEM_TABLE, ColumnDef
from nodes.storage.sqlite.engine import SqliteEngine
from nodes.storage.sqlite.view import StoreView
from tests.nodes.storage.bank import ACCOUNTS, ROWS_AT, apply, reads, rows_at, with_accounts, without_estimates, writes
from tests.sim.workloads.random_sql import SqlGenerator, draw_table
from tests.support.embedded_postgres import Schema
from tests.support.schema_changes import putting
from txstore.errors import StoreError

pytestmark = pytest.mark.slow

TABLES = 25
TRANSACTIONS = 25
WIDER = replace(ACCOUNTS, version=2, columns=(*ACCOUNTS.columns, ColumnDef("more", "INT", before=(5,))))


class EngineAndView:
    """Combines an engine, a view of its file, and a generator of statements for one random table."""

    def __init__(self, rng: random.Random, path: Path) -> None:
        table = draw_table(rng, "drawn", 1)
        self.schema = Schema(table.sql)
        self.generator = SqlGenerator(rng, [table])
        self.engine = self.schema.define_in(SqliteEngine(path))
        self.view = StoreView(path)
        self.ts = 1

    def fragments(self, statements: Sequence[str]) -> list[Fragment]:
        return [self.schema.bind(sql, number=number).fragments[1] for number, sql in enumerate(statements)]

    def evaluate(self, fragments: list[Fragment], pending: list[Image]) -> Evaluation:
        expected = self.engine.evaluate(fragments, pending)
        actual = self.view.evaluate(fragments, pending)
        assert summary(actual) == summary(expected), [fragment.sql for fragment in fragments]
        return expected

    def commit(self, images: list[Image]) -> None:
        self.ts += 1
        apply(self.engine, images, self.ts)

    def close(self) -> None:
        self.view.close()
        self.engine.close()


def summary(found: Evaluation) -> str:
    if found.error is not None:
        return repr(found.error)
    images = sorted(found.images, key=lambda image: repr((image.old_key, image.row)))
    return repr((without_estimates(found.rows), images))


@pytest.mark.fuzz
@pytest.mark.parametrize(
    "offset", [*range(4), *(pytest.param(each, marks=pytest.mark.long) for each in range(4, TABLES))]
)
def test_the_view_evaluates_transactions_like_the_engine(seed: int, offset: int, tmp_path: Path) -> None:
    rng = random.Random(seed + offset)
    pair = EngineAndView(rng, tmp_path / "s1.db")
    (rows,) = pair.generator.rows()
    pair.commit(pair.evaluate(pair.fragments([rows.sql]), []).images)
    queries: list[str] = []  # statements are repeated, as in real programs, to exercise SQLite's statement cache
    for _ in range(TRANSACTIONS):
        pending: list[Image] = []
        for step in pair.generator.transactions(2):
            texts = [statement.sql for statement in step]
            queries += [text for text in texts if text.startswith("SELECT")]
            fragments = pair.fragments(texts + rng.sample(queries, min(len(queries), 2)))
            found = pair.evaluate(fragments, pending)
            if found.error is None:
                pending = found.images
            if not any(fragment.writes or fragment.rows for fragment in fragments):
                compare_snapshots(pair, fragments)
        if rng.random() < 0.7:
            pair.commit(pending)
    pair.close()


def compare_snapshots(pair: EngineAndView, fragments: list[Fragment]) -> None:
    for fragment in fragments:
        for ts in (pair.ts, pair.ts - 1):
            answers = []
            for evaluator in (pair.engine, pair.view):
                try:
                    answers.append(repr(without_estimates([evaluator.read(fragment, ts)])))
                except StoreError as error:
                    answers.append(repr(error.info))
            assert answers[0] == answers[1], fragment.snapshot_sql


def test_the_view_tries_a_definition_on_a_table_without_rows(tmp_path: Path) -> None:
    """The catalog's shard tries the definition and changes its own rows in one evaluation."""
    pair = EngineAndView(random.Random(1), tmp_path / "s0.db")
    pair.engine.begin()
    pair.engine.define(putting(SYSTEM_TABLE), 2)
    pair.engine.advance(2, 1)
    pair.engine.commit()
    planned = pair.schema.plan_change("ALTER TABLE drawn ADD COLUMN more INT").planned
    found = pair.evaluate(catalog_fragments(planned.catalog_version, planned.change, [pair.schema.table("drawn")]), [])
    assert (found.error, len(found.images)) == (None, 1)
    pair.close()


def test_a_cached_statement_sees_the_transactions_own_writes(tmp_path: Path) -> None:
    """A statement that SQLite prepared before the in-memory table existed would read the store's table."""
    engine = with_accounts(SqliteEngine(tmp_path / "s1.db"), (1, 100), (2, 200))
    view = StoreView(tmp_path / "s1.db")
    query = reads("SELECT balance FROM t2_1 ORDER BY id")
    assert view.evaluate([query]).rows[0].rows == [[100], [200]]
    written = view.evaluate([query, writes("UPDATE t2_1 SET balance = 7 WHERE id = 1"), query])
    assert written.rows[2].rows == [[7], [200]]
    assert view.evaluate([query], written.images).rows[0].rows == [[7], [200]]
    assert view.evaluate([query]).rows[0].rows == [[100], [200]]
    view.close()
    engine.close()


def test_the_view_sees_later_commits_of_the_store(tmp_path: Path) -> None:
    engine = with_accounts(SqliteEngine(tmp_path / "s1.db"), (1, 100), (2, 200))
    view = StoreView(tmp_path / "s1.db")
    doubled = writes("UPDATE t2_1 SET balance = balance * 2 RETURNING balance")
    for expected in ([[200], [400]], [[400], [800]]):
        found = view.evaluate([doubled])
        assert found.rows[0].rows == expected
        apply(engine, found.images, engine.applied * 10 + 10)
    assert view.read(reads("", snapshot_sql="SELECT sum(balance) FROM t2_1 WHERE _ts <= ?1"), 99).rows == [[1200]]
    assert rows_at(engine, 10) == [[1, 100, None], [2, 200, None]]
    view.close()
    engine.close()


def test_a_search_with_a_limit_stops_early_although_the_table_has_earlier_images(tmp_path: Path) -> None:
    engine = with_accounts(SqliteEngine(tmp_path / "s1.db"), *[(account, 1) for account in range(20_000)])
    view = StoreView(tmp_path / "s1.db")
    hundreds_of_steps = []
    pending = engine.evaluate([writes("DELETE FROM t2_1 WHERE id < 400 AND id % 2")]).images
    view._connection.db.set_progress_handler(lambda: bool(hundreds_of_steps.append(1)), 100)
    page = reads("SELECT max(id), sum(balance) FROM (SELECT * FROM t2_1 WHERE id > ?1 ORDER BY id LIMIT 500)", 0)
    assert view.evaluate([page], pending).rows[0].rows == [[700, 500]]
    assert len(hundreds_of_steps) < 500
    view.close()
    engine.close()


@pytest.mark.parametrize("is_point", [False, True])
@pytest.mark.parametrize(
    ("tail", "expected"),
    [("ORDER BY id LIMIT 2", [[1], [2]]), ("ORDER BY id DESC LIMIT 1", [[4]]), ("ORDER BY id LIMIT 3", "22012")],
)
def test_a_condition_fails_only_on_a_row_that_the_search_reaches(
    tmp_path: Path, tail: str, expected: object, is_point: bool
) -> None:
    """The balance 0 is in an overwritten version of account 2, and in account 3."""
    engine = with_accounts(SqliteEngine(tmp_path / "s1.db"), (1, 1), (2, 0), (3, 0), (4, 1))
    view = StoreView(tmp_path / "s1.db")
    pending = engine.evaluate([writes("UPDATE t2_1 SET balance = 1 WHERE id = 2")]).images
    query = reads(f"SELECT id FROM t2_1 WHERE id IN (1, 2, 3, 4) AND pg_divide(2, balance) > 0 {tail}")
    query.condition = (query.sql.index(" WHERE"), query.sql.index(" ORDER"))
    query.point = is_point
    for evaluator in (engine, view, view):
        found = evaluator.evaluate([query], pending)
        assert (found.error.sqlstate if found.error else found.rows[0].rows) == expected
    view.close()
    engine.close()


def test_both_count_the_rows_that_a_write_has_scanned(tmp_path: Path) -> None:
    engine = with_accounts(SqliteEngine(tmp_path / "s1.db"), *[(account, account) for account in range(3_000)])
    view = StoreView(tmp_path / "s1.db")
    delete = writes("DELETE FROM t2_1 WHERE balance = 7")
    delete.condition = (delete.sql.index(" WHERE"), len(delete.sql))  # as in a planned statement
    for evaluator in (engine, view):
        (answer,) = evaluator.evaluate([delete]).rows
        assert answer.row_count == 1
        assert answer.scanned == 3_000
    view.close()
    engine.close()


def test_the_view_hides_spills_from_snapshots_only(tmp_path: Path) -> None:
    engine = with_accounts(SqliteEngine(tmp_path / "s1.db"), (1, 100))
    view = StoreView(tmp_path / "s1.db")
    query = reads("SELECT balance FROM t2_1", snapshot_sql=ROWS_AT)
    assert view.read(query, 30).rows == [[1, 100, None]]
    engine.begin()
    engine.spill(b"txn", 1, [Image(2, [1], 10, [1, 5, None])], 20)
    engine.commit()
    assert (view.read(query, 30).rows, view.evaluate([query]).rows[0].rows) == ([[1, 100, None]], [[5]])
    view.close()
    engine.close()


def test_a_later_commit_does_not_change_the_deletes_of_a_spilled_transaction(tmp_path: Path) -> None:
    engine = with_accounts(SqliteEngine(tmp_path / "s1.db"), (1, 100))
    deletes = reads("")
    deletes.since = FeedScan(10, [], "t2_1", ["id"], ["id", "balance"], 100, 1_000, FeedPart.DELETES, [0])
    engine.begin()
    engine.spill(b"txn", 1, [Image(2, [1], 10, None), Image(2, None, 0, [2, 5, None])], 20)
    engine.publish_spills(b"txn", 30)
    engine.commit()
    page = engine.read(deletes, 30).rows
    ((changes, _),) = page
    assert [change[:4] for change in changes] == [[30, [1], [1, 100], None]]
    apply(engine, [Image(2, [2], 20, None)], 40)
    assert engine.read(deletes, 30).rows == page
    engine.close()


@pytest.mark.parametrize("is_discarded", [False, True])
@pytest.mark.parametrize(("committed", "spilled"), [("wide", "narrow"), ("wide", "gone"), ("narrow", "wide")])
def test_a_new_default_must_fit_the_rows_that_no_rollback_has_taken_back(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, committed: str, spilled: str, is_discarded: bool
) -> None:
    """The spill is the altering transaction's own, or one that still waits for its purge."""
    monkeypatch.setattr(sizes, "MAX_ROW_BYTES", 400)
    monkeypatch.setattr(sizes, "SAFE_BYTES", 100)
    rows = {"wide": [1, 100, "x" * 384], "narrow": [1, 100, "x"], "gone": None}
    with closing(with_accounts(SqliteEngine(tmp_path / "s1.db"), (1, 100))) as engine:
        apply(engine, [Image(2, [1], 10, rows[committed])], 15)
        engine.begin()
        engine.spill(b"txn", 1, [Image(2, [1], 15, rows[spilled])], 20)
        if is_discarded:
            engine.discard_spills(b"txn", 0)
        engine.commit()
        alter = Fragment(0, "", [], [(2, 1)], [], writes=True, ddl=putting(WIDER))
        with closing(StoreView(tmp_path / "s1.db")) as view:
            error = view.evaluate([alter]).error
    remaining = committed if is_discarded else spilled
    assert (error and error.message[:14]) == ("row is too big" if remaining == "wide" else None)
