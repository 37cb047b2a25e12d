"""If a byte of a store changes on disk, every read of that page fails and never returns a wrong row."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from unittest.mock import patch

import pytest

from nodes.storage.sqlite import connection
from nodes.storage.sqlite.connection import PAGE_BYTES
from nodes.storage.sqlite.decisions import SqliteDecisions
from nodes.storage.sqlite.engine import SqliteEngine
from nodes.storage.sqlite.view import StoreView
from tests.nodes.storage.bank import apply, commits, reads, rows_now, with_accounts, writes
from tests.nodes.storage.damage import MARKER, create_store, flip
from txstore.errors import StoreDamaged

HEADER_BYTES = 100
READ = reads("SELECT note FROM t2_1 WHERE id = 5", snapshot_sql="SELECT note FROM t2_1 WHERE id = 5 AND _ts <= ?")


def copy_store(path: Path) -> None:
    engine = SqliteEngine(path)
    try:
        engine.copy()
    finally:
        engine.close()


def apply_update(engine: SqliteEngine) -> None:
    """Applies images that another replica evaluated."""
    intact = with_accounts(SqliteEngine(None), *((number, 100) for number in range(200)))
    commits(intact, 20, writes("UPDATE t2_1 SET note = ? WHERE id = 5", MARKER))
    images = intact.evaluate([writes("UPDATE t2_1 SET balance = 1 WHERE id = 5")]).images
    intact.close()
    apply(engine, images, 30)


def read_by_worker(engine: SqliteEngine) -> None:
    assert engine.path is not None
    view = StoreView(engine.path)
    try:
        view.evaluate([writes("UPDATE t2_1 SET balance = 1")])
    finally:
        view.close()


@pytest.mark.parametrize(
    "use",
    [
        lambda engine: engine.evaluate([writes("UPDATE t2_1 SET balance = 1 WHERE id = 5")]),
        lambda engine: engine.read(READ, 25),
        apply_update,
        read_by_worker,
        lambda engine: engine.copy(),
    ],
    ids=["evaluated", "read", "applied", "in a worker", "copied"],
)
def test_every_read_of_a_damaged_page_fails(tmp_path: Path, use: Callable[[SqliteEngine], object]) -> None:
    path = tmp_path / "s1.1.db"
    create_store(path)
    engine = SqliteEngine(path)
    flip(path)
    with pytest.raises(StoreDamaged, match="a page does not match its checksum"):
        use(engine)
    engine.rollback()
    engine.close()


def test_no_byte_of_a_file_can_change_unseen(tmp_path: Path) -> None:
    """Damages each header byte, and one byte of each page at varying offsets. A full copy must detect each."""
    path = tmp_path / "s1.1.db"
    create_store(path)
    intact = path.read_bytes()
    assert len(intact) > 5 * PAGE_BYTES
    offsets = [start + (start * 997 // PAGE_BYTES) % PAGE_BYTES for start in range(0, len(intact), PAGE_BYTES)]
    for at in (*range(HEADER_BYTES), *offsets):
        path.write_bytes(intact)
        flip(path, at)
        with pytest.raises(StoreDamaged):
            copy_store(path)


def test_a_coordinators_lookups_detect_damage_too(tmp_path: Path) -> None:
    path = tmp_path / "c1.1.db"
    store = SqliteDecisions(path)
    store.begin()
    store.put([(b"%05d" % number, MARKER.encode()) for number in range(500)], [], [], store.watermarks())
    store.commit()
    store.close()
    store = SqliteDecisions(path)
    flip(path)
    with pytest.raises(StoreDamaged):
        [store.decision(b"%05d" % number) for number in range(500)]
    store.close()


def test_a_copy_has_checksums_of_its_own_whatever_was_in_the_write_ahead_log(tmp_path: Path) -> None:
    create_store(tmp_path / "s1.1.db")
    engine = SqliteEngine(tmp_path / "s1.1.db")
    commits(engine, 30, writes("UPDATE t2_1 SET balance = 2"))
    copy = engine.copy()
    (tmp_path / "s1.2.db").write_bytes(copy.read(0, copy.size))
    copy.close()
    other = SqliteEngine(tmp_path / "s1.2.db")
    assert rows_now(other) == rows_now(engine)
    other.close()
    engine.close()
    copy_store(tmp_path / "s1.2.db")
    flip(tmp_path / "s1.2.db")
    with pytest.raises(StoreDamaged):
        copy_store(tmp_path / "s1.2.db")


@pytest.mark.parametrize("page_bytes", [4_096, PAGE_BYTES], ids=["as in 0.4.0", "as today"])
def test_a_store_keeps_the_size_of_its_pages_and_so_does_its_copy(tmp_path: Path, page_bytes: int) -> None:
    with patch.object(connection, "PAGE_BYTES", page_bytes):
        create_store(tmp_path / "s1.1.db")
    with closing(SqliteEngine(tmp_path / "s1.1.db")) as engine:
        commits(engine, 30, writes("UPDATE t2_1 SET note = ?", "long" * 100))
        with closing(engine.copy()) as copy:
            content = copy.read(0, copy.size)
        (tmp_path / "s1.2.db").write_bytes(content)
        with closing(SqliteEngine(tmp_path / "s1.2.db")) as other:
            assert rows_now(other) == rows_now(engine)
    assert int.from_bytes(content[16:18], "big") == page_bytes
    copy_store(tmp_path / "s1.2.db")


def test_rows_of_a_kilobyte_take_little_more_than_their_size(tmp_path: Path) -> None:
    count = 1_000
    note = "x" * 1_100
    with closing(with_accounts(SqliteEngine(tmp_path / "s1.1.db"))) as engine:
        empty_bytes = engine.used_bytes()
        insert = "INSERT INTO t2_1 (id, balance, note) SELECT value, 0, ? FROM json_each(?)"
        commits(engine, 20, writes(insert, note, str(list(range(count)))))
        assert engine.used_bytes() - empty_bytes < 1.3 * count * len(note)
