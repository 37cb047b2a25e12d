"""Lets the store of a new shard follow its parent until the split (docs/architecture/21-splits.md)."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from nodes.core.engine import CHILD_BASE_SLOT
from nodes.sql import keys
from nodes.sql.schema import Image, TableDef
from nodes.storage.sqlite import spills
from nodes.storage.sqlite.engine import SqliteEngine


def key_filter(table: TableDef, slots: range) -> Callable[[Sequence[Any]], bool]:
    """Returns a function that says whether a primary key belongs to one of the slots."""
    encode = keys.encoder(tuple([table.columns[at].type for at in table.shard_by]))
    positions = [table.primary_key.index(at) for at in table.shard_by]
    return lambda key: keys.slot_of(encode([key[at] for at in positions])) in slots


class ChildEngine(SqliteEngine):
    """Opens the result of `CopySlots`. Its applied slot is one of the parent's log, until `rebase`."""

    def __init__(self, path: Path | None, slots: range) -> None:
        super().__init__(path)
        self._slots = slots

    def install(self, images: Sequence[Image], commit_ts: int) -> None:
        super().install(self._own(images), commit_ts)

    def spill(self, txn: bytes, number: int, images: Sequence[Image], ts: int) -> None:
        """Records even a spill that has no row for these slots, because it may be undone."""
        self._step(lambda: self._tables.before_install(images))
        own = self._own(images)
        layout = self._tables.layouts[images[0].table]
        super().install(own, ts)
        self._step(lambda: spills.hide(self._main, layout, txn, number, own, ts))

    def _own(self, images: Sequence[Image]) -> list[Image]:
        """A row whose new key belongs to the other child is deleted in one, and inserted in the other."""
        layouts = self._tables.layouts
        found = list[Image]()
        filters = {id: key_filter(layouts[id].table, self._slots) for id in {each.table for each in images}}
        for image in images:
            is_own = filters[image.table]
            key_of = layouts[image.table].key_of
            row = image.row if image.row is not None and is_own(key_of(image.row)) else None
            if image.old_key is not None and is_own(image.old_key):
                found.append(Image(image.table, image.old_key, image.old_ts, row))
            elif row is not None:
                found.append(Image(image.table, None, 0, row))
        return found

    def rebase(self) -> None:
        """Makes this the state with which the child's own log begins. Only `close` or `copy` may follow."""
        self._apply("UPDATE engine_state SET applied = ?, epoch = 0", (CHILD_BASE_SLOT,))
