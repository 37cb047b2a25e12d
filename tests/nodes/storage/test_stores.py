"""Tests which file is a group's store after a complete or an interrupted copy, and what happens on a full disk."""

from __future__ import annotations

import os
import resource
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from unittest.mock import Mock, patch

import apsw
import pytest

from nodes.core.engine import StoreBlocked
from nodes.storage.sqlite.connection import PAGE_BYTES, set_page_format
from nodes.storage.sqlite.engine import SqliteEngine
from nodes.storage.sqlite.store import MAX_WAL_BYTES, SqliteStore
from nodes.storage.stores import SqliteStores

TABLE = "CREATE TABLE note (at INTEGER PRIMARY KEY) STRICT;"


def open_stores(directory: Path) -> SqliteStores:
    return SqliteStores(directory, lambda group, path: SqliteStore(path, TABLE))


def fill(store: SqliteStore, slot: int) -> None:
    store.begin()
    store.advance(slot, 1)
    store.commit()


def names(directory: Path) -> list[str]:
    return sorted(path.name for path in directory.iterdir() if not path.name.endswith(("-wal", "-shm")))


def receive(stores: SqliteStores, group: str, content: bytes, limit: int = 1 << 30) -> None:
    incoming = stores.incoming(group)
    incoming.write(0, content[:limit])
    if limit >= len(content):
        incoming.seal()
        old = stores._open[-1]
        incoming.install()
        stores.retire(group, old)


@pytest.fixture
def content(tmp_path: Path) -> bytes:
    """Returns the bytes of a store at slot 2, as another replica would send them."""
    store = SqliteStore(tmp_path / "elsewhere", TABLE)
    fill(store, 1)
    fill(store, 2)
    copy = store.copy()
    content = copy.read(0, copy.size)
    copy.close()
    store.close()
    return content


def test_a_copy_replaces_the_store_and_the_old_file_is_deleted(tmp_path: Path, content: bytes) -> None:
    directory = tmp_path / "engines"
    stores = open_stores(directory)
    assert stores.open("s1").applied == 0
    receive(stores, "s1", content)
    assert names(directory) == ["s1.2.db"]
    stores.close()
    reopened = open_stores(directory)
    assert reopened.open("s1").applied == 2
    reopened.close()


def test_an_unfinished_copy_is_discarded(tmp_path: Path, content: bytes) -> None:
    directory = tmp_path / "engines"
    stores = open_stores(directory)
    store = stores.open("s1")
    fill(store, 1)  # type: ignore[arg-type]
    receive(stores, "s1", content, limit=5000)
    assert names(directory) == ["s1.1.db", "s1.incoming"]
    stores.close()
    reopened = open_stores(directory)
    assert names(directory) == ["s1.1.db"]
    assert reopened.open("s1").applied == 1
    reopened.close()


def test_the_new_store_is_used_after_a_crash_right_after_the_rename(tmp_path: Path, content: bytes) -> None:
    directory = tmp_path / "engines"
    stores = open_stores(directory)
    fill(stores.open("s1"), 1)  # type: ignore[arg-type]
    incoming = stores.incoming("s1")
    incoming.write(0, content)
    incoming.seal()
    incoming.install()
    assert names(directory) == ["s1.1.db", "s1.2.db"]  # the process ends here
    reopened = open_stores(directory)
    assert names(directory) == ["s1.2.db"]
    assert reopened.open("s1").applied == 2
    reopened.close()
    stores.close()


def test_unrelated_files_are_left_alone(tmp_path: Path) -> None:
    directory = tmp_path / "engines"
    directory.mkdir()
    for name in ("notes.txt", "s1.db", "s1.1.db.copy-3", "s2.incoming"):
        (directory / name).write_text("x")
    open_stores(directory).close()
    assert names(directory) == ["notes.txt", "s1.db"]


def test_the_empty_store_of_a_failed_restart_does_not_replace_the_damaged_one(tmp_path: Path) -> None:
    stores = open_stores(tmp_path)
    fill(stores.open("s1"), 1)  # type: ignore[arg-type]
    stores.quarantine("s1")
    damaged = (tmp_path / "s1.damaged").read_bytes()
    stores.open("s1")
    stores.quarantine("s1")
    assert names(tmp_path) == ["s1.damaged"]
    assert (tmp_path / "s1.damaged").read_bytes() == damaged
    stores.close()


def test_a_damaged_store_is_kept_until_a_sound_one_arrives(tmp_path: Path, content: bytes) -> None:
    directory = tmp_path / "engines"
    stores = open_stores(directory)
    fill(stores.open("s1"), 1)  # type: ignore[arg-type]
    stores.quarantine("s1")
    assert stores.open("s1").applied == 0
    assert names(directory) == ["s1.2.db", "s1.damaged"]
    stores.close()
    reopened = open_stores(directory)
    assert reopened.open("s1").applied == 0
    assert names(directory) == ["s1.2.db", "s1.damaged"]
    receive(reopened, "s1", content)
    assert names(directory) == ["s1.3.db"]
    reopened.close()


@contextmanager
def no_file_grows_over(size: int) -> Iterator[None]:
    """Limits this process's file sizes. The system cuts a write short at the limit."""
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (size, before[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)


@contextmanager
def no_more_files(spare: int) -> Iterator[None]:
    """Lets this process open only `spare` more files."""
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    free = [os.open("/dev/null", os.O_RDONLY) for _ in range(spare)]
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(free) + 1, before[1]))
    for fd in free:
        os.close(fd)
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, before)


def test_a_store_that_cannot_grow_is_blocked_and_accepts_a_retry(tmp_path: Path) -> None:
    store = SqliteStore(tmp_path / "s1.db", "CREATE TABLE note (at INTEGER PRIMARY KEY) STRICT;")
    fill(store, 1)
    with no_file_grows_over((tmp_path / "s1.db-wal").stat().st_size):
        with pytest.raises(StoreBlocked):
            fill(store, 2)
        store.rollback()
        assert (store.applied, bool(store.write_error)) == (1, True)
    fill(store, 2)
    assert (store.applied, store.write_error) == (2, "")
    store.close()


@pytest.mark.parametrize("syncs", [True, False])
def test_a_commit_checkpoints_only_a_wal_that_no_sync_has_emptied(tmp_path: Path, syncs: bool) -> None:
    with closing(SqliteStore(tmp_path / "s1.db", "CREATE TABLE note (text BLOB) STRICT;")) as store:
        checkpoints = 0
        for _ in range(MAX_WAL_BYTES // (4 << 20) + 2):
            size = (tmp_path / "s1.db").stat().st_size
            store.begin()
            store._apply("INSERT INTO note VALUES (zeroblob(4 << 20))")
            store.commit()
            checkpoints += (tmp_path / "s1.db").stat().st_size > size
            if syncs and store.wants_sync:
                store.sync()
        assert checkpoints == (0 if syncs else 1)


def test_a_long_write_reports_its_progress(tmp_path: Path) -> None:
    with closing(SqliteStore(tmp_path / "s1.db", TABLE)) as store:
        callback = Mock()
        store.report_progress(callback)
        store.begin()
        store._apply_many("INSERT INTO note VALUES (?)", [(number,) for number in range(10_000)])
        store.commit()
    assert callback.call_count > 10


def test_a_copy_that_would_fill_the_disk_is_not_begun(tmp_path: Path) -> None:
    store = SqliteStore(tmp_path / "s1.db", TABLE)
    fill(store, 1)
    assert store.has_room_for_copy()
    with patch("shutil.disk_usage", return_value=Mock(free=store.used_bytes())):
        assert not store.has_room_for_copy()
        with pytest.raises(StoreBlocked, match="no room for a copy"):
            store.copy()
    store.close()
    assert names(tmp_path) == ["s1.db"]


def test_an_incoming_copy_fails_on_a_full_disk(tmp_path: Path) -> None:
    incoming = open_stores(tmp_path).incoming("s1")
    with no_file_grows_over(50_000), pytest.raises(OSError, match="File too large"):
        incoming.write(0, bytes(100_000))
    incoming.discard()
    assert list(tmp_path.iterdir()) == []


def test_a_copy_that_cannot_be_opened_for_now_leaves_the_store_as_it_is(tmp_path: Path) -> None:
    """SQLite needs more than one descriptor, and there is just one."""
    stores = open_stores(tmp_path)
    fill(stores.open("s1"), 1)
    incoming = stores.incoming("s1")
    incoming.write(0, b"whatever it holds")
    incoming.seal()
    with no_more_files(1), pytest.raises(StoreBlocked):
        incoming.install()
    incoming.discard()
    stores.close()
    stores = open_stores(tmp_path)
    assert stores.open("s1").applied == 1
    assert {path.name for path in tmp_path.iterdir()} <= {"s1.1.db", "s1.1.db-wal", "s1.1.db-shm"}
    stores.close()


def test_a_later_replica_gets_an_empty_store_at_a_path_that_no_worker_has_open(tmp_path: Path) -> None:
    stores = open_stores(tmp_path)
    old = stores.open("s1")
    fill(old, 1)
    stores.drop("s1", old)
    new = stores.open("s1")
    assert (new.applied, names(tmp_path)) == (0, ["s1.2.db"])
    stores.close()


@pytest.mark.parametrize("is_old_file", [False, True])
def test_the_room_of_deleted_records_is_counted_and_a_new_file_gives_it_back(tmp_path: Path, is_old_file: bool) -> None:
    path = tmp_path / "s1.db"
    if is_old_file:
        with closing(apsw.Connection(str(path))) as db:
            set_page_format(db, PAGE_BYTES)
            db.pragma("journal_mode", "wal")
    engine = SqliteEngine(path)
    txns = [bytes([number]) for number in range(100)]
    engine.begin()
    engine.put_prepared([(txn, bytes(50_000)) for txn in txns])
    engine.commit()
    engine.begin()
    engine.drop_prepared(txns[1:])
    engine.commit()
    assert engine.unused_bytes() > 4 << 20
    engine.shrink()
    assert (engine.unused_bytes() > 4 << 20, path.stat().st_size > 1 << 20) == (is_old_file, is_old_file)
    engine.close()
    engine = SqliteEngine(path)
    assert list(engine.prepared()) == [(txns[0], bytes(50_000))]
    engine.close()
