"""Keeps a node's stores in one directory, as files named `GROUP.N.db`. The highest N of each group is current.

A copy from another replica is written to `GROUP.incoming`, and renamed to the next N. The replaced store is closed and
deleted separately, because a read may still be using it. A damaged store is renamed to `GROUP.damaged`. It is kept
until a sound copy has arrived, because it may hold the last copy of some row. The store of a shard that a split creates
is built as `PARENT.split-N`, and is then installed like a copy.

*Invariants*: after any crash, the highest N is a complete store, and an older one is never opened again. A process
never gives a new store the number of one that was in use, because worker processes identify stores by their paths.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from pathlib import Path

from nodes.core.engine import Store, StoreBlocked
from nodes.storage.files import FileSystem
from nodes.storage.sqlite.child import ChildEngine

_NAME = re.compile(r"(?P<group>[cs]\d+)\.(?P<number>\d+)\.db")
# This matches every file that belongs to a store or to an unfinished copy, but not a damaged store.
_STORE_FILE = re.compile(r"[cs]\d+\.(\d+\.db(-wal|-shm|\.copy-\d+)?|incoming|split-\d+(-wal|-shm)?)")


class SqliteStores:
    """Opens, replaces and deletes the stores of a node. `StoreManager` (nodes/core/engine.py) documents the methods.

    `open_file(group, path)` opens the group's kind of store.
    """

    def __init__(self, directory: Path, open_file: Callable[[str, Path], Store]) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self._directory = directory
        self._open_file = open_file
        self._numbers: dict[str, int] = {}  # the current N of each group
        self._open: list[Store] = []
        self._children = 0  # counts the files for splits, so that each has its own name
        self._remove_leftovers()

    def _remove_leftovers(self) -> None:
        """Finds the current store of each group, and deletes replaced stores and unfinished copies."""
        newest: dict[str, int] = {}
        stores = [(match, path) for path in self._directory.iterdir() if (match := _NAME.fullmatch(path.name))]
        for match, _ in stores:
            newest[match["group"]] = max(newest.get(match["group"], 0), int(match["number"]))
        current_names = {self._path(group, number).name for group, number in newest.items()}
        for path in self._directory.iterdir():
            is_current = path.name.removesuffix("-wal").removesuffix("-shm") in current_names
            if _STORE_FILE.fullmatch(path.name) and not is_current:
                path.unlink()
        self._numbers = newest

    def open(self, group: str) -> Store:
        store = self._open_file(group, self.path_for(group))
        self._open.append(store)
        return store

    def path_for(self, group: str) -> Path:
        """Returns the file that the next `open` of the group will use."""
        return self._path(group, self._numbers.setdefault(group, 1))

    def incoming(self, group: str) -> IncomingFile:
        return IncomingFile(self, group, self._directory / f"{group}.incoming")

    def child(self, parent: str, group: str, slots: range) -> ChildFile:
        self._children += 1
        return ChildFile(self, group, str(self._directory / f"{parent}.split-{self._children}"), slots)

    def install(self, group: str, file: Path) -> Store:
        """Makes `file` the group's store. After StoreBlocked or OSError, the group keeps its old store."""
        old_number = self._numbers.get(group, 0)
        path = self._path(group, old_number + 1)
        directory_fd = os.open(self._directory, os.O_RDONLY | os.O_DIRECTORY)
        try:
            file.rename(path)
            os.fsync(directory_fd)
            self._numbers[group] = old_number + 1
            return self.open(group)
        except StoreBlocked, OSError:
            self._numbers[group] = old_number
            for leftover in (path, Path(f"{path}-wal"), Path(f"{path}-shm")):
                leftover.unlink(missing_ok=True)
            raise
        finally:
            os.close(directory_fd)

    def quarantine(self, group: str) -> None:
        """Closes the group's damaged store and renames it to `GROUP.damaged`. If that file exists already, the larger
        of the two is kept.
        """
        path = self._path(group, self._numbers[group])
        for store in [store for store in self._open if store.path == path]:
            self._open.remove(store)
            store.close()
        if path.exists():
            damaged = self._damaged(group)
            if damaged.exists() and damaged.stat().st_size >= path.stat().st_size:
                path.unlink()  # a restart that has failed leaves an empty store, which must not replace the data
            else:
                path.rename(damaged)
            self._numbers[group] += 1

    def retire(self, group: str, store: Store) -> None:
        self._open.remove(store)
        store.close()
        self._damaged(group).unlink(missing_ok=True)
        for path in self._directory.glob(f"{group}.*.db*"):
            match = _NAME.match(path.name)
            if match and int(match["number"]) < self._numbers[group]:
                path.unlink(missing_ok=True)

    def drop(self, group: str, store: Store | None) -> None:
        if store in self._open:
            self._open.remove(store)
            store.close()
        for path in self._directory.glob(f"{group}.*"):
            path.unlink(missing_ok=True)
        if group in self._numbers:
            self._numbers[group] += 1
            FileSystem().sync_directory(self._directory)  # a later replica must not find this store after a crash

    def close(self) -> None:
        for store in self._open:
            store.close()

    def _damaged(self, group: str) -> Path:
        return self._directory / f"{group}.damaged"

    def _path(self, group: str, number: int) -> Path:
        return self._directory / f"{group}.{number}.db"


class IncomingFile:
    """Receives a copy of another replica's store, as an `IncomingSnapshot` (nodes/core/engine.py). It replaces any
    unfinished copy for the same group.
    """

    def __init__(self, stores: SqliteStores, group: str, path: Path) -> None:
        self._stores = stores
        self._group = group
        self._path = path
        path.unlink(missing_ok=True)
        self._fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)

    def write(self, offset: int, data: bytes) -> None:
        FileSystem().write(self._fd, data, offset)

    def seal(self) -> None:
        os.fsync(self._fd)
        os.close(self._fd)
        self._fd = -1

    def install(self) -> Store:
        return self._stores.install(self._group, self._path)

    def discard(self) -> None:
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1
        self._path.unlink(missing_ok=True)


class ChildFile:
    """Holds the file in which a split builds a new shard's store, as a `ChildStore` (nodes/core/engine.py). `slots` are
    the hash slots that the new shard takes over.
    """

    def __init__(self, stores: SqliteStores, group: str, path: str, slots: range) -> None:
        self.path = path
        self.slots = slots
        self._stores = stores
        self._group = group
        self._engine: ChildEngine | None = None

    def open(self, content: bytes) -> ChildEngine:
        """Opens the file that `CopySlots` (sqlite/split.py) has written. `content` is that task's result, which is
        empty unless the stores are in memory.
        """
        self._engine = ChildEngine(Path(self.path), self.slots)
        return self._engine

    def seal(self) -> None:
        assert self._engine is not None, "a child's store is copied before it is sealed"
        self._engine.rebase()
        self._engine.close()
        if Path(f"{self.path}-wal").exists():  # closing does not report a failed checkpoint
            raise StoreBlocked(f"{self.path} could not be written")
        with Path(self.path).open("rb") as file:
            os.fsync(file.fileno())

    def install(self) -> Store:
        return self._stores.install(self._group, Path(self.path))

    def discard(self) -> None:
        if self._engine is not None:
            self._engine.close()
        for suffix in ("", "-wal", "-shm"):
            Path(self.path + suffix).unlink(missing_ok=True)
