"""On a full disk, a store reports the problem, keeps its data, and continues once there is room."""

from __future__ import annotations

import os
import resource
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from nodes.core.engine import StoreBlocked
from nodes.storage.sqlite.store import SqliteStore
from tests.storage.small_stores import fill, opened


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
        assert (store.applied, bool(store.trouble)) == (1, True)
    fill(store, 2)
    assert (store.applied, store.trouble) == (2, "")
    store.close()


def test_an_incoming_copy_fails_on_a_full_disk(tmp_path: Path) -> None:
    incoming = opened(tmp_path).incoming("s1")
    with no_file_grows_over(50_000), pytest.raises(OSError, match="File too large"):
        incoming.write(0, bytes(100_000))
    incoming.discard()
    assert list(tmp_path.iterdir()) == []


def test_a_copy_that_cannot_be_opened_for_now_leaves_the_store_as_it_is(tmp_path: Path) -> None:
    """SQLite needs more than one descriptor, and there is just one."""
    stores = opened(tmp_path)
    fill(stores.open("s1"), 1)
    incoming = stores.incoming("s1")
    incoming.write(0, b"whatever it holds")
    incoming.seal()
    with no_more_files(1), pytest.raises(StoreBlocked):
        incoming.install()
    incoming.discard()
    stores.close()
    stores = opened(tmp_path)
    assert stores.open("s1").applied == 1
    assert {path.name for path in tmp_path.iterdir()} <= {"s1.1.db", "s1.1.db-wal", "s1.1.db-shm"}
    stores.close()
