"""Opens and fills minimal stores for the tests of store files."""

from __future__ import annotations

from pathlib import Path

from nodes.storage.sqlite.store import SqliteStore
from nodes.storage.stores import SqliteStores

TABLE = "CREATE TABLE note (at INTEGER PRIMARY KEY) STRICT;"


def opened(directory: Path) -> SqliteStores:
    return SqliteStores(directory, lambda group, path: SqliteStore(path, TABLE))


def fill(store: SqliteStore, slot: int) -> None:
    store.begin()
    store.advance(slot, 1)
    store.commit()
