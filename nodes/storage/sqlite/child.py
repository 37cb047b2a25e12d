"""Lets the store of a new shard follow its parent until the split (docs/architecture/cluster.md#splits).

A split divides the hash slots of a shard, the *parent*, between two *children*. split.py copies a child's rows. The
parent goes on committing meanwhile, so its later changes are applied to the copy too, as far as they concern these
slots.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from nodes.core.engine import CHILD_BASE_SLOT
from nodes.sql import keys
from nodes.sql.images import Image
from nodes.sql.schema import TableDef
from nodes.storage.sqlite.engine import SqliteEngine


def key_filter(table: TableDef, slots: range) -> Callable[[Sequence[Any]], bool]:
    """Returns a function that says whether a primary key belongs to one of the hash slots. It hashes only the shard
    key, which is a part of the primary key.
    """
    encode = keys.encoder(tuple([table.columns[position].type for position in table.shard_by]))
    places_in_key = [table.primary_key.index(position) for position in table.shard_by]
    return lambda key: keys.slot_of(encode([key[position] for position in places_in_key])) in slots


class ChildEngine(SqliteEngine):
    """An engine that takes a parent's changes, and keeps only the rows of its own hash slots.

    It opens the result of `CopySlots` (split.py). Until `rebase`, its applied slot is a position in the parent's log.
    """

    def __init__(self, path: Path | None, slots: range) -> None:
        super().__init__(path)
        self._slots = slots

    def install(self, images: Sequence[Image], commit_ts: int) -> None:
        super().install(self._own(images), commit_ts)

    def spill(self, txn: bytes, number: int, images: Sequence[Image], ts: int) -> None:
        """Installs this child's part of a large transaction's uncommitted writes (spills.py). It records the spill even
        if that part is empty, because the parent's log may undo it later.
        """
        # This takes all images, because undoing even an empty part needs the table to exist in SQLite.
        self._step(lambda: self._tables.before_install(images))
        own = self._own(images)
        super().install(own, ts)
        self._hide(images[0].table, txn, number, own, ts)

    def _own(self, images: Sequence[Image]) -> list[Image]:
        """Returns the row images (images.py) as this child must install them. It leaves out those of the other child's
        rows. If an UPDATE moves a row's key from one child to the other, the first gets a delete, and the second an
        insert.
        """
        layouts = self._tables.layouts
        own = list[Image]()
        filters = {id: key_filter(layouts[id].table, self._slots) for id in {image.table for image in images}}
        for image in images:
            is_own = filters[image.table]
            key_of = layouts[image.table].key_of
            row = image.row if image.row is not None and is_own(key_of(image.row)) else None
            if image.old_key is not None and is_own(image.old_key):
                own.append(Image(image.table, image.old_key, image.old_ts, row, is_reinsert=image.is_reinsert))
            elif row is not None:
                own.append(Image(image.table, None, 0, row))
        return own

    def rebase(self) -> None:
        """Makes this the state with which the child's own log begins. Only `close` or `copy` may follow."""
        self._apply("UPDATE engine_state SET applied = ?, epoch = 0", (CHILD_BASE_SLOT,))
