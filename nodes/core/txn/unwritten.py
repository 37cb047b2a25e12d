"""Buffers the changes that a shard's replica has applied but not yet written to its store (decision 008).

*Invariant*: a statement that uses only full keys, none of them in `rows`, gets the same result with or without a flush.
Its planned locks name every row that it reads and all nodes above them (nodes/sql/binding.py), and a transaction that
changed a row held X on one of those nodes.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from nodes.core.engine import Engine
from nodes.core.locks import Node, X
from nodes.core.membership import Configuration
from nodes.core.txn.entries import Spill, Unspill
from nodes.sql.schema import Ddl, Fragment, Image

MAX_IMAGES = 1_000


class Unwritten:
    """`prepared` and `outcomes` hold encoded records. `ended` lists the ids whose stored prepare must be deleted.
    `revealed` has the commit timestamps of transactions with spills."""

    __slots__ = (
        "_changes", "_images", "ended", "has_ddl", "members", "moves_marks", "outcomes", "prepared", "revealed", "rows",
    )  # fmt: skip

    def __init__(self) -> None:
        self.prepared: dict[bytes, bytes] = {}
        self.ended: list[bytes] = []
        self.outcomes: dict[bytes, tuple[bytes, bool]] = {}  # id -> (record, whether this shard is the home)
        self.revealed: dict[bytes, int] = {}
        self.members: Configuration | None = None
        self.rows: set[Node] = set()
        self.has_ddl = False  # only the engine knows the tables, so DDL must be written before anything follows
        self.moves_marks = False
        self._changes: list[tuple[Ddl | None, Sequence[Image], int] | Spill | Unspill] = []
        self._images = 0

    def change(
        self, ddl: Ddl | None, images: Sequence[Image], locks: Sequence[tuple[int, bytes, int]], commit_ts: int
    ) -> None:
        """Adds the changes of a commit that held these locks."""
        self._changes.append((ddl, images, commit_ts))
        self._images += len(images)
        self.rows.update([(table, key) for table, key, mode in locks if mode == X])
        self.has_ddl |= ddl is not None

    def spill(self, entry: Spill | Unspill, tables: Iterable[int]) -> None:
        """Adds an entry that changes one of these tables. It fills the buffer, because many more will follow."""
        self._changes.append(entry)
        self._images += MAX_IMAGES
        self.rows.update([(table, b"") for table in tables])

    @property
    def is_full(self) -> bool:
        """Returns whether writing even more rows at once would block the event loop too long."""
        return self._images >= MAX_IMAGES

    def concerns(self, fragments: Sequence[Fragment]) -> bool:
        """Returns whether the fragments might read an unwritten change. Snapshots also read the marks."""
        if self.moves_marks:
            return True
        rows = self.rows
        for fragment in fragments if rows else ():
            if not fragment.point or fragment.rows is not None:
                return True
            for lock in fragment.locks:
                if (lock.table, lock.key) in rows:
                    return True
        return False

    def write(self, engine: Engine) -> None:
        """Writes the changes, between the engine's `begin` and `commit`."""
        engine.drop_prepared(self.ended)
        engine.put_prepared(self.prepared.items())
        for change in self._changes:
            if isinstance(change, Spill):
                engine.spill(change.txn, change.number, change.images, change.ts)
            elif isinstance(change, Unspill):
                engine.unspill(change.txn, change.number)
            else:
                _commit(engine, *change)
        for txn, commit_ts in self.revealed.items():
            engine.reveal(txn, commit_ts)
        for at_home in (False, True):
            records = [(txn, record) for txn, (record, home) in self.outcomes.items() if home == at_home]
            engine.put_outcomes(records, at_home)
        if self.members is not None:
            engine.set_members(*self.members)


def _commit(engine: Engine, ddl: Ddl | None, images: Sequence[Image], commit_ts: int) -> None:
    if ddl is not None:
        engine.define(ddl, commit_ts)
    if images:
        engine.install(images, commit_ts)
