"""Makes the store of a new shard from that of the shard which splits (docs/architecture/21-splits.md).

A worker process copies the rows of the child's slots with their history, and all definitions. `ChildEngine` then takes
the parent's later changes, and ignores those of other slots. Outcomes and members stay with the parent.
"""

from __future__ import annotations

import os
from contextlib import closing
from pathlib import Path
from typing import Any, ClassVar

import apsw
import msgspec
from msgspec.structs import replace

from nodes.sql.schema import TableDef, quote
from nodes.storage.sqlite import spills
from nodes.storage.sqlite.child import key_filter
from nodes.storage.sqlite.connection import PAGE_BYTES, require_checksums, set_page_format
from nodes.storage.sqlite.engine import SqliteEngine
from nodes.storage.sqlite.errors import STORAGE_ERRORS, storage_error
from nodes.storage.sqlite.layout import Layout, layout_of

_LEFT_EMPTY = ("engine_prepared", "engine_outcome", "engine_home_outcome")
_SCHEMA = "SELECT type, name, sql FROM parent.sqlite_schema WHERE sql NOT NULL AND name <> 'group_members'"


class CopySlots(msgspec.Struct, array_like=True, tag="copy slots"):
    """Writes a new file at `path` with the slots from `start` to before `stop`. For a store in memory, it returns that
    file's content instead."""

    result_type: ClassVar[Any] = bytes

    path: str
    start: int
    stop: int

    def run(self, evaluator: Any) -> bytes:
        try:
            return self._in_memory(evaluator) if evaluator.path is None else self._to_file(evaluator.path)
        except STORAGE_ERRORS as error:
            raise storage_error(error, evaluator.path) from error

    def _in_memory(self, parent: SqliteEngine) -> bytes:
        content = parent.copy()
        with closing(apsw.Connection(":memory:")) as db:
            db.execute("ATTACH ':memory:' AS parent")
            db.deserialize("parent", content.read(0, content.size))
            _copy(db, range(self.start, self.stop))
            return db.serialize("main")

    def _to_file(self, parent: Path) -> bytes:
        Path(self.path).unlink(missing_ok=True)  # a task may be started again
        os.close(os.open(self.path, os.O_CREAT | os.O_EXCL, 0o600))
        with closing(apsw.Connection(self.path, flags=apsw.SQLITE_OPEN_READWRITE | apsw.SQLITE_OPEN_URI)) as db:
            set_page_format(db, PAGE_BYTES)
            db.pragma("journal_mode", "off")
            db.pragma("user_version", 1)  # only pages written after the first one get checksums
            db.execute("ATTACH ? AS parent", (f"{parent.absolute().as_uri()}?mode=ro",))
            require_checksums(db, "parent")
            _copy(db, range(self.start, self.stop))
            db.pragma("journal_mode", "wal", schema="main")
        return b""


def _copy(db: apsw.Connection, slots: range) -> None:
    """Reads the parent in one local transaction. The tables get their constraints last, so no row is checked again."""
    db.execute("BEGIN")
    schema = list(db.execute(_SCHEMA))
    stored = list(db.execute("SELECT id, definition FROM parent.engine_tables WHERE laid_out"))
    tables = {id: layout_of(definition).table for id, definition in stored}
    owners = {name: each for each in tables.values() for name in (each.physical, f"{each.physical}__history")}
    for _, name, sql in schema:
        db.execute(_unconstrained(owners[name]) if name in owners and name == owners[name].physical else sql)
    filters = {id: key_filter(table, slots) for id, table in tables.items()}
    db.create_scalar_function("is_kept", lambda *values: filters[values[0]](values[1:]))
    for name in [name for kind, name, _ in schema if kind == "table" and name not in _LEFT_EMPTY]:
        condition = _condition(owners[name]) if name in owners else "true"
        db.execute(f"INSERT INTO main.{quote(name)} SELECT * FROM parent.{quote(name)} WHERE {condition}")
    spills.adapt_to_copy(db, filters)
    db.execute("PRAGMA writable_schema = ON")
    rowids = dict(list(db.execute("SELECT name, rowid FROM main.sqlite_schema")))
    for _, name, sql in schema:
        db.execute("UPDATE main.sqlite_schema SET sql = ? WHERE rowid = ?", (sql, rowids[name]))
    db.execute("COMMIT")


def _unconstrained(table: TableDef) -> str:
    columns = tuple([replace(each, not_null=False) for each in table.columns])
    return Layout(replace(table, columns=columns, checks=())).create


def _condition(table: TableDef) -> str:
    return f"is_kept({table.id}, {', '.join([table.columns[at].sql for at in table.primary_key])})"
