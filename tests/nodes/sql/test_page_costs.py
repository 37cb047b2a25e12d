"""A page of a scan takes the same work wherever it begins, so that a whole scan takes linear time."""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import msgspec
import pytest

from nodes.sql.gather import read_fragments
from nodes.sql.gather.read_context import ReadContext
from nodes.sql.gather.row_filters import RowFilter
from nodes.sql.images import Image
from nodes.sql.schema import ColumnDef, TableDef
from nodes.sql.shard_map import ShardMap
from nodes.storage.sqlite.engine import SqliteEngine
from nodes.storage.sqlite.view import StoreView
from tests.nodes.storage.bank import ACCOUNTS, apply, define
from tests.support.schema_changes import putting

ROWS = 4_000
PAGE_ROWS = 10
MAX_STEPS = 2_000  # of SQLite's virtual machine; a walk over half of the rows takes several times as many
COLUMNS = (ColumnDef("a", "INT", not_null=True), ColumnDef("b", "INT", not_null=True), ColumnDef("n", "INT"))
LINES: TableDef = msgspec.structs.replace(ACCOUNTS, columns=COLUMNS, primary_key=(0, 1), shard_by=(0,), checks=())


@pytest.fixture(scope="module")
def view(tmp_path_factory: pytest.TempPathFactory) -> Iterator[StoreView]:
    """All rows have a = 1. They got n = 0 at the timestamp 10, and n = 1 at 20."""
    path = tmp_path_factory.mktemp("store") / "s1.db"
    with closing(SqliteEngine(path)) as engine:
        define(engine, putting(LINES), 1)
        apply(engine, [Image(LINES.id, None, 0, [1, b, 0]) for b in range(ROWS)], 10)
        apply(engine, [Image(LINES.id, [1, b], 10, [1, b, 1]) for b in range(ROWS)], 20)
        with closing(StoreView(path)) as opened:
            yield opened


@pytest.mark.parametrize("has_own_write", [False, True])
@pytest.mark.parametrize(("ts", "n"), [(15, 0), (25, 1)])
@pytest.mark.parametrize(
    ("prefix", "bound", "count"),
    [
        ((), None, PAGE_ROWS),
        ((), ('"a"', ">", 0), PAGE_ROWS),
        ((1,), None, PAGE_ROWS),
        ((1,), ('"b"', ">=", 5), PAGE_ROWS),
        ((1,), ('"b"', "<", ROWS // 2 + 4), 3),
    ],
)
def test_a_page_reads_neither_the_rows_before_it_nor_those_after_it(
    view: StoreView, prefix: tuple[int, ...], bound: Any, count: int, ts: int, n: int, has_own_write: bool
) -> None:
    row_filter = RowFilter(limit=PAGE_ROWS, after={"s1": [1, ROWS // 2]})
    if bound is not None:
        row_filter.ranges = [bound]
        row_filter.conjuncts = [f"{bound[0]} {bound[1]} ?1"]
        row_filter.params = [bound[2]]
    (page,) = read_fragments.read(ReadContext(0, ShardMap(1)), LINES, [prefix], row_filter)["s1"]
    page = msgspec.structs.replace(page, sql=page.snapshot_sql, read_ts=ts, reader=b"txn")
    staged = [Image(LINES.id, None, 0, [1, -1, 7])] if has_own_write else []
    hundreds: list[None] = []
    view._connection.db.set_progress_handler(lambda: bool(hundreds.append(None)), 100)
    ((_, packed, _),) = view.evaluate([page], staged).rows[0].rows
    assert msgspec.json.decode(packed) == [[1, ROWS // 2 + 1 + at, n] for at in range(count)]
    assert 100 * len(hundreds) < MAX_STEPS


@pytest.mark.parametrize("seed", range(4))
def test_the_pages_together_are_the_snapshot(seed: int) -> None:
    """Rows are inserted, updated and deleted at the timestamps 2 to 8. The last two spill, and one is discarded."""
    rng = random.Random(seed)
    rows: dict[tuple[int, int], tuple[int, int]] = {}  # the timestamp and n of each key
    snapshots: dict[int, list[list[int]]] = {}
    with closing(SqliteEngine(None)) as engine:
        define(engine, putting(LINES), 1)
        for ts in range(2, 9):
            images = []
            for key in rng.sample([(a, b) for a in range(4) for b in range(12)], 30):
                old = rows.pop(key, None)
                row = None if old and rng.random() < 0.3 else [*key, rng.randrange(3)]
                images.append(Image(LINES.id, old and list(key), old[0] if old else 0, row))
                rows |= {key: (ts, row[2])} if row else {}
            if ts < 7:
                apply(engine, images, ts)
                snapshots[ts] = sorted([*key, n] for key, (_, n) in rows.items())
            else:
                engine.begin()
                engine.spill(b"txn", ts - 6, images, ts)
                engine.commit()
        engine.begin()
        engine.discard_spills(b"txn", 1)
        engine.commit()
        for ts, snapshot in (snapshots | {9: snapshots[6]}).items():
            for prefixes in [()], [(1,)], [(0,), (3,)]:
                wanted = [row for row in snapshot if row[2] and row[1] < 9 and {(), (row[0],)} & set(prefixes)]
                found: list[list[int]] = []
                for _ in range(len(wanted) // 3 + 1):
                    row_filter = RowFilter(
                        conjuncts=['"n" <> 0'], limit=3, after={"s1": found[-1][:2] if found else []}
                    )
                    row_filter.add_range('"b"', "<", 9)
                    (page,) = read_fragments.read(ReadContext(0, ShardMap(1)), LINES, prefixes, row_filter)["s1"]
                    found += msgspec.json.decode(engine.read(page, ts).rows[0][1])
                assert found == wanted
