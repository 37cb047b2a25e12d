"""A shard hides, commits and undoes the schema changes that a transaction has spilled.

These scripts need no cluster. They are here because mutants.toml names them.
See docs/architecture/sql.md#schema-changes.
"""

from __future__ import annotations

import random
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest
from msgspec.structs import replace

from nodes.core.engine import StoreBlocked
from nodes.core.locks import Mode
from nodes.core.txn.messages import Finish, Outcome, StepResponse, Voted
from nodes.sql.fragments import Fragment
from nodes.sql.images import Image
from nodes.sql.locks import Lock
from nodes.sql.schema import Change, ColumnDef, TableDef
from nodes.storage.sqlite.engine import SqliteEngine
from nodes.storage.sqlite.rewind import rewind_shard
from nodes.storage.sqlite.view import StoreView
from tests.nodes.core.txn.fakes import execute, select, update
from tests.nodes.core.txn.spilling_shard import BEFORE, TABLE, TXN, YOUNGER, SpillingShard, assert_undone
from tests.nodes.storage.bank import ACCOUNTS, apply, define, is_intact, reads, rows_at, with_accounts, writes
from tests.sim.checks.catalogs import has_uncommitted
from tests.sim.env.stores import SimStores
from txstore.protocol.versions import VersionScan

NEW = replace(ACCOUNTS, id=9, name="new", version=9)


def with_columns(version: int, **defaults: int) -> TableDef:
    added = [ColumnDef(name, "INT", has_default=True, default=value) for name, value in defaults.items()]
    return replace(ACCOUNTS, version=version, columns=(*ACCOUNTS.columns, *added))


# -- a shard's leader

WIDER = with_columns(9, a=5)


def migrating(engine: Any = None) -> SpillingShard:
    """In three steps, TXN has changed a row, added a column and created a table."""
    shard = SpillingShard(engine)
    locks = [Lock(2, b"", "X"), Lock(9, b"", "X")]
    shard.step(1, update(1, 1))
    shard.step(2, Fragment(0, "", [], [(2, 1)], locks, True, ddl=Change(9, (WIDER, NEW)), spills_ddl=True))
    assert [each.ddl is not None for each in shard.step(3, replace(select(1), tables=[(2, 9)]))] == [False, True]
    assert shard.host.take_sent(StepResponse)[-1].rows[0].rows == [[1, 101]]
    assert (shard.engine.tables(), shard.engine.tables_at(99)) == ([WIDER, NEW], [ACCOUNTS])
    return shard


def restarted(shard: SpillingShard) -> SpillingShard:
    shard.machine.flush()
    shard.engine._load()
    return shard.successor()


def test_a_new_leader_locks_the_entries_until_it_has_undone_the_change() -> None:
    shard = restarted(migrating())
    assert [shard.locks.spilled_mode(TXN, table) for table in (TABLE, (9, b""))] == [Mode.X, Mode.X]
    assert_undone(shard)
    assert shard.engine.tables() == [ACCOUNTS]
    assert not has_uncommitted(shard.engine)


@pytest.mark.parametrize("commits", [False, True])
def test_a_prepared_change_survives_a_restart(commits: bool) -> None:
    shard = migrating()
    shard.step(4, finish=Finish.PREPARE)
    shard = restarted(shard)
    shard.advance(3)
    assert shard.drain() == []
    shard.receive(Outcome(TXN, commits, 50 * commits, "c1"))
    shard.drain()
    assert shard.engine.check_version(2, 1, 50) != commits
    shard.undo()
    assert [shard.engine.tables_at(ts) for ts in (49, 50)] == [[ACCOUNTS], [WIDER, NEW] if commits else [ACCOUNTS]]
    assert [rows_at(shard.engine, ts)[0][1] for ts in (49, 50)] == [100, 100 + commits]
    assert not has_uncommitted(shard.engine)


def test_a_rollback_on_a_full_disk_waits_for_room_and_keeps_its_locks() -> None:
    with closing(SimStores(random.Random(0))) as stores:
        engine: Any = stores.open("s1")
        shard = migrating(with_accounts(engine, (1, 100), (2, 200)))
        stores.has_space = lambda: False
        shard.receive(Outcome(TXN, False, 0, "c1"), execute(YOUNGER, select(1)))
        try:
            shard.advance(5)
            shard.drain()
        except StoreBlocked as error:
            raise AssertionError("the process would exit") from error
        assert shard.locks.is_waiting(YOUNGER)
        stores.has_space = lambda: True
        shard.advance(21)
        shard.drain()
        assert shard.host.take_sent(Voted)[0].rows[0].rows == [[1, 100]]
        assert (engine.tables(), shard.locks.held_by(TXN)) == ([ACCOUNTS], {})


# -- a store


class Migration:
    """Spills into a store with two accounts, at timestamps from 21 on."""

    def __init__(self, path: Path | None = None) -> None:
        self.engine = with_accounts(SqliteEngine(path), (1, 100), (2, 200))
        self.count = 0
        self.ts = 20

    def _apply(self, method: Any, *arguments: Any) -> None:
        self.engine.begin()
        method(TXN, *arguments)
        self.engine.commit()

    def spill(self, batch: Change | list[Image]) -> None:
        self.count, self.ts = self.count + 1, self.ts + 1
        method = self.engine.spill_ddl if isinstance(batch, Change) else self.engine.spill
        self._apply(method, self.count, batch, self.ts)

    def play(self, script: str) -> None:
        """`add` adds a column with the default 5, and `update` writes the first account."""
        for word in script.split():
            if word == "add":
                names = [f"c{at}" for at in range(3, len(self.engine.tables()[0].columns) + 1)]
                self.spill(Change(self.ts, (with_columns(self.ts, **dict.fromkeys(names, 5)),)))
            elif word == "update":
                self.spill(self.engine.evaluate([writes("UPDATE t2_1 SET balance = balance + 1 WHERE id = 1")]).images)
            elif word == "undo":
                self._apply(self.engine.undo_spill, self.count)
                self.count -= 1
            else:
                assert word == "commit"
                self._apply(self.engine.publish_spills, 50)


def assert_takes_a_column(engine: SqliteEngine, *views: StoreView) -> None:
    """The column must not show the values of one that was undone."""
    kept = {each.name: 5 for each in engine.tables()[0].columns[3:]}
    define(engine, Change(60, (with_columns(60, **kept, fresh=8),)), 60)
    fragment = replace(writes("UPDATE t2_1 SET fresh = fresh + 1"), tables=[(2, 60)], locks=[Lock(2, b"", "X")])
    for each in (engine, *views):
        images = each.evaluate([fragment], []).images
        assert [image.row for image in images] == [[*row, *kept.values(), 9] for row in BEFORE]
    apply(engine, images, 70)
    both = reads("SELECT fresh FROM t2_1 UNION ALL SELECT fresh FROM t2_1__history")
    assert engine.evaluate([both]).rows[0].rows == [[9], [9], [8], [8]]
    assert is_intact(engine)


@pytest.mark.parametrize(
    ("script", "gaps"),
    [
        ("add undo", ()),
        ("update add undo undo", ()),
        ("add update undo undo", (3,)),
        ("add add update undo undo commit", (4,)),
        ("add add update undo undo undo", (3, 3)),
        ("add update undo undo add undo", (3,)),
        ("add update undo undo add add update undo undo commit", (3, 4)),
    ],
)
def test_an_undone_column_leaves_a_gap_only_if_rows_have_it(script: str, gaps: tuple[int, ...]) -> None:
    with TemporaryDirectory() as directory:
        migration = Migration(path := Path(directory, "store"))
        with closing(migration.engine) as engine, closing(StoreView(path)) as view:
            change = [writes("UPDATE t2_1 SET balance = 0")]
            for word in script.split():
                migration.play(word)
                assert view.evaluate(change, []).images == engine.evaluate(change).images != []
            assert_takes_a_column(engine, view)
            assert engine.tables()[0].gaps == gaps


@pytest.mark.parametrize("earlier", ["", "add update undo undo"])
@pytest.mark.parametrize("end", ["", "commit"])
def test_a_rewind_removes_a_change_that_is_open_or_commits_later(earlier: str, end: str) -> None:
    migration = Migration()
    migration.play(f"{earlier} update add update add")
    migration.spill(Change(40, (NEW,), (2,)))
    migration.spill([Image(9, None, 0, [1, 1, None])])
    migration.play(end)
    rewind_shard(engine := migration.engine, 49, 40)
    assert [replace(each, gaps=()) for each in engine.tables()] == [ACCOUNTS]
    assert (engine.spilled(), has_uncommitted(engine)) == ({}, False)
    assert_takes_a_column(engine)


def test_a_rewind_keeps_a_change_that_has_committed_by_then() -> None:
    migration = Migration()
    migration.play("add update undo undo add update add commit")
    engine = migration.engine
    tables = migration.engine.tables()
    define(engine, Change(60, (with_columns(60, c3=5, c4=5, lost=8),)), 60)
    rewind_shard(engine, 50, 60)
    assert engine.tables() == tables
    assert [rows_at(engine, ts)[0][1] for ts in (49, 50)] == [100, 101]


@pytest.mark.parametrize("after", [0, 5])
def test_a_backup_gets_no_column_that_is_not_committed(after: int) -> None:
    migration = Migration()
    page = Fragment(0, "", [], [], [], False, versions=VersionScan("s1", after, 40, [2]))
    before = migration.engine.read(page, 40)
    assert "200" in repr(before)
    for script in ("add update", "undo undo"):
        migration.play(script)
        assert migration.engine.read(page, 40) == before
