"""Keeps the uncommitted rows of an interactive transaction on a shard's leader, by key and with an undo log.

A *step* is one Execute of the transaction at this shard, and an *image* describes one changed row (`Image`).
The store does not have these rows, so a step's evaluation first installs the earlier images. It needs only those that
its planned locks name, and going back to a savepoint touches only the rows that have changed since. So the cost of a
step by key does not grow with the steps before it (docs/architecture/transactions.md#interactive-transactions).

*Invariants*: a key has at most one image, and no image changes its key. So images can be installed in any order.
A fragment uses no row of a table outside of its planned locks, unless it has only intention locks there. It then gets
all images of that table.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Sequence

from nodes.core.engine import Engine
from nodes.core.locks import Resource
from nodes.core.txn.entries import encode
from nodes.sql import keys
from nodes.sql.fragments import Fragment
from nodes.sql.images import Image
from nodes.sql.schema import Change, TableDef

MAX_COMPARED_SAVEPOINTS = 4  # see `_release`


class Write:
    """Holds a row image with its `size` in bytes, and its `path` in the lock tree: the encoded prefixes of its key, and
    last the key itself.
    """

    __slots__ = ("image", "path", "size")

    def __init__(self, image: Image, path: list[bytes]) -> None:
        self.image = image
        self.path = path
        self.size = len(encode(image))


class TableWrites:
    """Holds the writes of one table, by key and by each key prefix.

    `size` is the sum of their sizes, and `old_bytes` the sum of `Image.old_bytes`.
    """

    __slots__ = ("by_key", "by_prefix", "old_bytes", "size")

    def __init__(self) -> None:
        self.by_key: dict[bytes, Write] = {}
        self.by_prefix: dict[bytes, dict[bytes, Write]] = {}
        self.size = 0
        self.old_bytes = 0

    def under(self, node: bytes) -> Iterable[Write]:
        """Returns the writes at or below a node of the lock tree."""
        if not node:
            return self.by_key.values()
        if node in self.by_prefix:
            return self.by_prefix[node].values()
        return [self.by_key[node]] if node in self.by_key else []

    def add(self, write: Write) -> None:
        key = write.path[-1]
        self.by_key[key] = write
        for prefix in write.path[:-1]:
            self.by_prefix.setdefault(prefix, {})[key] = write
        self.size += write.size
        self.old_bytes += write.image.old_bytes

    def pop(self, key: bytes) -> Write | None:
        write = self.by_key.pop(key, None)
        if write is None:
            return None
        for prefix in write.path[:-1]:
            del self.by_prefix[prefix][key]
            if not self.by_prefix[prefix]:
                del self.by_prefix[prefix]
        self.size -= write.size
        self.old_bytes -= write.image.old_bytes
        return write


class Savepoint:
    """Marks the end of a step, to which the transaction can go back.

    The transaction's changes were then its first `spills` in the store, its images, and `ddl`. `undo` has the writes of
    that time (None: no write) for the keys that changed before the next savepoint. `size_before` counts the bytes in
    the undo logs of all earlier ones, or is -1 until that is needed.
    """

    __slots__ = ("ddl", "size_before", "spills", "step", "undo")

    def __init__(self, step: int, spills: int, ddl: Change | None) -> None:
        self.step = step
        self.spills = spills
        self.ddl = ddl
        self.size_before = -1
        self.undo: dict[Resource, Write | None] = {}


class WriteSet:
    """Holds the row images of one transaction on one shard, and its savepoints.

    `tables` has only the tables with images, and `size` counts their bytes. `saved_size` counts those of the earlier
    images that the savepoints keep, except for the few newest savepoints.
    """

    def __init__(self) -> None:
        self.tables: dict[int, TableWrites] = {}
        self.size = 0
        self.saved_size = 0
        self._savepoints = [Savepoint(0, 0, None)]

    # -- images

    def images(self) -> list[Image]:
        return [write.image for table in self.tables.values() for write in table.by_key.values()]

    def visible_to(self, fragments: Sequence[Fragment]) -> list[Write]:
        """Returns the writes that the fragments may read, change or collide with."""
        visible: dict[Write, None] = {}
        for fragment in fragments:
            for table, _ in fragment.tables:
                if fragment.sql and table in self.tables:
                    for node in fragment.locked_keys(table):
                        for write in self.tables[table].under(node):
                            visible[write] = None
        return list(visible)

    def replace(self, restored: Sequence[Write], images: Sequence[Image], engine: Engine) -> None:
        """Replaces the `restored` writes by the `images` of an evaluation that ran on top of them."""
        for write in restored:
            self._change(write.image.table, write.path[-1], None)
        by_table: dict[int, list[Image]] = {}
        for image in images:
            by_table.setdefault(image.table, []).append(image)
        for table_id, table_images in by_table.items():
            table = engine.table(table_id)
            assert table is not None, "an image names a table that this shard does not have"
            self._add_all(table, table_images)

    def _add_all(self, table: TableDef, images: list[Image]) -> None:
        positions = table.primary_key
        path_of = keys.path_encoder(tuple([table.columns[position].type for position in positions]))
        for image in images:
            old_key = image.old_key
            new_key = None if image.row is None else [image.row[position] for position in positions]
            if old_key is None or new_key is None or old_key == new_key:
                self._add(image, path_of(old_key or new_key or []))
            else:  # no image may change its key, so this one becomes a delete and an insert
                self._add(Image(table.id, old_key, image.old_ts, None, image.old_bytes), path_of(old_key))
                self._add(Image(table.id, None, 0, image.row), path_of(new_key))

    def _add(self, image: Image, path: list[bytes]) -> None:
        table = self.tables.get(image.table)
        existing = None if table is None else table.by_key.get(path[-1])
        if existing is not None:  # one row has left this key, and another has taken it
            delete, insert = (image, existing.image) if image.row is None else (existing.image, image)
            assert delete.row is None, "a step has written a key outside of its planned locks"
            assert insert.old_key is None, "a step has written a key outside of its planned locks"
            image = Image(image.table, delete.old_key, delete.old_ts, insert.row, delete.old_bytes, is_reinsert=True)
        self._change(image.table, path[-1], Write(image, path))

    def take_for_spill(self, tables: Sequence[int]) -> list[list[Write]]:
        """Removes the writes of these tables from the state of the `base`, and returns them by table. Earlier
        savepoints keep theirs.
        """
        # While the base is off the list, the removals go into the undo log of the savepoint before it.
        base = self._savepoints.pop()
        taken = [list(self.tables[table].by_key.values()) for table in tables]
        for writes in taken:
            for write in writes:
                self._change(write.image.table, write.path[-1], None)
        self._savepoints.append(base)
        return taken

    def _change(self, table: int, key: bytes, write: Write | None) -> None:
        """Sets or, for None, removes the write of a key, and notes the previous one in the undo log of the `base`."""
        undo = self.base.undo
        resource = (table, key)
        previous = self._swap(table, key, write)
        if undo.setdefault(resource, previous) is write:
            # The key is as it was at the base. The log must not grow with each row that is inserted and then spilled.
            del undo[resource]

    def _swap(self, table_id: int, key: bytes, write: Write | None) -> Write | None:
        """Works like `_change` without the undo log, and returns the previous write."""
        table = self.tables.get(table_id)
        if table is None:
            table = self.tables[table_id] = TableWrites()
        self.size -= table.size
        previous = table.pop(key)
        if write is not None:
            table.add(write)
        self.size += table.size
        if not table.by_key:
            del self.tables[table_id]
        return previous

    # -- savepoints

    @property
    def base(self) -> Savepoint:
        """Returns the savepoint that the running step builds on."""
        return self._savepoints[-1]

    def has_savepoint(self, step: int) -> bool:
        return any(savepoint.step == step for savepoint in reversed(self._savepoints))

    def end_step(self, step: int, spills: int, ddl: Change | None) -> None:
        """Makes the state after a successful step a savepoint."""
        self._savepoints.append(Savepoint(step, spills, ddl))

    def undo_step(self) -> None:
        """Goes back to the `base`."""
        undo = self.base.undo
        for (table, key), write in undo.items():
            self._swap(table, key, write)
        undo.clear()

    def begin_step(self, base_step: int, kept_steps: Container[int], kept_until: int = 0) -> None:
        """Goes back to the end of `base_step`, and forgets the savepoints between the step `kept_until` and that one,
        unless they are among `kept_steps`.
        """
        self.undo_step()
        while self.base.step > base_step:
            self._savepoints.pop()
            self.undo_step()
        last_kept = len(self._savepoints) - 1
        while self._savepoints[last_kept].step > kept_until:
            last_kept -= 1
        self.saved_size = self._size_before(last_kept) if last_kept else 0
        kept = [self._savepoints[last_kept]]
        for savepoint in self._savepoints[last_kept + 1 :]:
            if savepoint.step == base_step or savepoint.step in kept_steps:
                kept.append(savepoint)
            else:
                self._release(savepoint, kept[-1])
        self._savepoints[last_kept:] = kept

    def _size_before(self, position: int) -> int:
        savepoints = self._savepoints
        known = position
        while known and savepoints[known].size_before < 0:
            known -= 1
        size = savepoints[known].size_before if known else 0
        for at in range(known, position):
            size += sum([write.size for write in savepoints[at].undo.values() if write is not None])
            savepoints[at + 1].size_before = size
        return size

    def _release(self, savepoint: Savepoint, earlier: Savepoint) -> None:
        """Merges the undo log of a `savepoint` that is forgotten into that of the `earlier` one, whose own entries win.

        A key that had no write at the earlier savepoint, and has none now, needs no entry. That is only certain if no
        later savepoint has changed it, which is checked only if these are few.
        """
        newest = self._savepoints[-MAX_COMPARED_SAVEPOINTS:]
        later = newest[newest.index(savepoint) + 1 :] if savepoint in newest else None
        for resource, write in savepoint.undo.items():
            if earlier.undo.setdefault(resource, write) is None and later is not None:
                table = self.tables.get(resource[0])
                is_written = table is not None and resource[1] in table.by_key
                if not is_written and not any(resource in newer.undo for newer in later):
                    del earlier.undo[resource]
