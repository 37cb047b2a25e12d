"""The catalog as this node knows it: the tables that its replica of `s0` holds.

Its version is that of the newest DDL; a statement carries the versions it was planned with, and a shard refuses
another one. *Left out*: the slot map (fixed by the founding until slots can move), and learners of `s0`.
"""

from __future__ import annotations

from collections.abc import Callable

from nodes.core.engine import Engine
from nodes.sql.plan import SYSTEM_TABLES
from nodes.sql.schema import TableDef


class Catalog:
    """`read_from` an engine of `s0`, `refresh` after it applied something; `when` waits for a version."""

    def __init__(self) -> None:
        self._engine: Engine | None = None
        self._users: tuple[int, dict[str, TableDef]] = (-1, {})
        self._waiting: list[tuple[int, Callable[[], None]]] = []
        self.version = 0

    def read_from(self, engine: Engine) -> None:
        self._engine = engine
        self.refresh()

    def refresh(self) -> None:
        assert self._engine is not None, "a node holds a replica of s0"
        self.version = self._engine.catalog_version
        ready = [then for version, then in self._waiting if version <= self.version]
        self._waiting = [(version, then) for version, then in self._waiting if version > self.version]
        for then in ready:
            then()

    def when(self, version: int, then: Callable[[], None]) -> None:
        """Call `then` as soon as this node has that version (at once, if it has)."""
        if version <= self.version:
            then()
        else:
            self._waiting.append((version, then))

    def table(self, name: str) -> TableDef | None:
        return None if self._engine is None else self._engine.table_named(name)

    def table_of(self, table: int) -> TableDef | None:
        """By its id."""
        return None if self._engine is None else self._engine.table(table)

    @property
    def kept_from(self) -> int:
        """Which tables there were is known from this timestamp on."""
        return 0 if self._engine is None else self._engine.marks.horizon

    def dropped_since(self, ts: int) -> list[TableDef]:
        """The tables that were there at `ts` and are dropped now, as far as that is kept."""
        return [] if self._engine is None else self._engine.dropped_since(ts)

    @property
    def users(self) -> dict[str, TableDef]:
        """The tables that users made, in bytewise order of their names. They are sorted when somebody asks for them."""
        if self._engine is not None and self._users[0] != self.version:
            own = {table.id for table in SYSTEM_TABLES}
            tables = [table for table in self._engine.tables() if table.id not in own]
            self._users = (self.version, {table.name: table for table in sorted(tables, key=lambda table: table.name)})
        return self._users[1]
