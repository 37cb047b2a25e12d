"""A shard's file is divided between its children."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest

from nodes.core.engine import CHILD_BASE_SLOT
from nodes.sql import keys
from nodes.sql.images import Image
from nodes.sql.schema import BIGINT, SHARD_SLOTS, TEXT, Change, ColumnDef, TableDef
from nodes.sql.shard_map import ShardMap
from nodes.storage.sqlite.engine import SqliteEngine
from nodes.storage.sqlite.split import CopySlots
from nodes.storage.stores import SqliteStores
from txstore.errors import StoreDamaged

COLUMNS = (ColumnDef("id", BIGINT), ColumnDef("tenant", TEXT), ColumnDef("body", TEXT, not_null=True))
TABLE = TableDef(2, "t", 2, 1, COLUMNS, primary_key=(0, 1), shard_by=(1,))
SLOTS = range(SHARD_SLOTS // 2)
TENANTS = [f"tenant {number}" for number in range(1_000)]
OWN = [each for each in TENANTS if keys.shard_slot([TEXT], [each]) in SLOTS]
OTHER = next(each for each in TENANTS if each not in OWN)


@contextmanager
def applying(engine: Any) -> Iterator[None]:
    engine.begin()
    yield
    engine.advance(engine.applied + 1, 3)
    engine.commit()


@pytest.fixture
def stores(tmp_path: Path) -> Iterator[SqliteStores]:
    with closing(SqliteStores(tmp_path, lambda group, path: SqliteEngine(path))) as opened:
        yield opened


@pytest.fixture
def parent(stores: SqliteStores) -> Any:
    engine: Any = stores.open("s1")
    with applying(engine):
        engine.define(Change(2, (TABLE,)), 5)
        engine.install([Image(2, None, 0, [1, each, "x" * 500]) for each in TENANTS], 10)
        engine.put_outcomes([(b"ended", b"record")], True)
        engine.spill(b"open", 1, [Image(2, [1, each], 10, [1, each, "spilled"]) for each in (OWN[0], OTHER)], 20)
    engine.sync()
    return engine


def test_a_child_has_only_its_slots_and_follows_the_parent(stores: SqliteStores, parent: Any, tmp_path: Path) -> None:
    child = stores.child("s1", "s2", SLOTS)
    engine = child.open(CopySlots(child.path, SLOTS.start, SLOTS.stop).run(parent))
    with applying(engine):
        engine.spill(b"open", 2, [Image(2, None, 0, [5, OTHER, ""])], 21)
        engine.undo_spill(b"open", 2)
        engine.undo_spill(b"open", 1)
        engine.install([Image(2, [1, OWN[1]], 10, [2, OTHER, ""]), Image(2, [1, OTHER], 10, [2, OWN[1], "came"])], 30)
    child.seal()
    store: Any = child.install()
    child.discard()

    expected = {(1, each, "x" * 500) for each in OWN if each != OWN[1]} | {(2, OWN[1], "came")}
    assert set(store._main.read("SELECT id, tenant, body FROM t2_1")) == expected
    assert store._main.read("SELECT tenant, _end FROM t2_1__history") == [(OWN[1], 30)]
    assert (store.applied, store.epoch, store.newest_outcome(), store.spilled()) == (CHILD_BASE_SLOT, 0, b"", {})
    for sql in ("SELECT name, sql FROM sqlite_schema", "PRAGMA integrity_check"):
        assert store._main.read(sql) == parent._main.read(sql)
    assert store.path.stat().st_size < 0.7 * parent.path.stat().st_size
    assert not list(tmp_path.glob("*split*"))


def test_a_child_gives_back_the_room_of_deleted_rows(stores: SqliteStores, parent: Any) -> None:
    child = stores.child("s1", "s2", SLOTS)
    child.open(CopySlots(child.path, SLOTS.start, SLOTS.stop).run(parent))
    child.seal()
    store: Any = child.install()
    size = store.path.stat().st_size
    store._main.execute("DELETE FROM t2_1")
    store.shrink()
    assert store.path.stat().st_size < size / 2
    assert store._main.read("PRAGMA integrity_check") == [("ok",)]


def test_damage_does_not_pass_to_a_child(stores: SqliteStores, parent: Any, tmp_path: Path) -> None:
    parent.close()
    parent.path.write_bytes(parent.path.read_bytes().replace(b"xxxx", b"xyxx", 1))
    with pytest.raises(StoreDamaged):
        CopySlots(stores.child("s1", "s2", SLOTS).path, SLOTS.start, SLOTS.stop).run(parent)
    SqliteStores(tmp_path, lambda group, path: SqliteEngine(path))
    assert not list(tmp_path.glob("*split*"))


@pytest.mark.parametrize("initial", [1, 6, 7, 500])
def test_every_map_has_each_slot_once(initial: int) -> None:
    shards = ShardMap(initial)
    while len(shards.slots_of(shard := shards.shard_of(700))) > 1:
        shards = shards.after_split(shard)
        assert shards == ShardMap(initial).after_split(shard)
        assert [slot for each in shards.live for slot in shards.slots_of(each)] == list(range(SHARD_SLOTS))
    assert shards.slots_of(shard) == range(700, 701)
