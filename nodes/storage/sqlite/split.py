"""Makes the store of a new shard from that of the shard which splits (docs/architecture/cluster.md#splits).

The new shard, the *child*, takes over some hash slots of its *parent*. A worker process copies the rows of these slots
with their history, and all definitions. `ChildEngine` (child.py) then takes the parent's later changes, and ignores
those of other slots. Prepared transactions, outcomes and members stay with the parent.
"""

from __future__ import annotations

import os
from contextlib import closing
from pathlib import Path
from typing import Any, ClassVar

import apsw
import msgspec
from msgspec.structs import replace

from nodes.sql.schema import TableDef
from nodes.storage.sqlite import postings, spills
from nodes.storage.sqlite.child import key_filter
from nodes.storage.sqlite.connection import PAGE_BYTES, allow_shrinking, require_checksums, set_page_format
from nodes.storage.sqlite.engine import SqliteEngine
from nodes.storage.sqlite.errors import STORAGE_ERRORS, storage_error
from nodes.storage.sqlite.layout import Layout, layout_of
from txstore.protocol.quoting import quote

_LEFT_EMPTY = ("engine_prepared", "engine_outcome", "engine_home_outcome")
_SCHEMA = "SELECT type, name, sql, tbl_name FROM parent.sqlite_schema WHERE sql NOT NULL AND name <> 'group_members'"


class CopySlots(msgspec.Struct, array_like=True, tag="copy slots"):
    """A task for a worker, which copies the hash slots from `start` to before `stop` into a new store at `path`.

    `run` gets the parent's store as its `evaluator`. For a parent in memory, it writes no file and returns the new
    store's content instead. Otherwise it returns b"".
    """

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
            allow_shrinking(db)
            # This writes the file's first page. Checksums are computed only after that page has announced them.
            db.pragma("user_version", 1)
            db.execute("ATTACH ? AS parent", (f"{parent.absolute().as_uri()}?mode=ro",))
            require_checksums(db, "parent")
            _copy(db, range(self.start, self.stop))
            db.pragma("journal_mode", "wal", schema="main")
        return b""


def _copy(db: apsw.Connection, slots: range) -> None:
    """Copies the rows of these slots from the attached database `parent` into the empty main one.

    It reads the parent in one local transaction. The tables get their constraints last, so no row is checked again.
    """
    db.execute("BEGIN")
    objects = list(db.execute(_SCHEMA))
    schema = [(kind, name, sql) for kind, name, sql, owner in objects if not postings.TABLE_NAME.fullmatch(owner)]
    stored = list(db.execute("SELECT id, definition FROM parent.engine_tables WHERE laid_out"))
    tables = {id: layout_of(definition).table for id, definition in stored}
    # Create all tables and indexes. The tables with users' current rows get no constraints yet.
    owners = {name: table for table in tables.values() for name in (table.physical, f"{table.physical}__history")}
    for _, name, sql in schema:
        db.execute(_unconstrained(owners[name]) if name in owners and name == owners[name].physical else sql)
    # Copy the rows. `is_kept` takes a table's id and a primary key.
    filters = {id: key_filter(table, slots) for id, table in tables.items()}
    db.create_scalar_function("is_kept", lambda *values: filters[values[0]](values[1:]))
    for name in [name for kind, name, _ in schema if kind == "table" and name not in _LEFT_EMPTY]:
        condition = _condition(owners[name]) if name in owners else "true"
        db.execute(f"INSERT INTO main.{quote(name)} SELECT * FROM parent.{quote(name)} WHERE {condition}")
    spills.adapt_to_copy(db, filters)
    for table in tables.values():
        if table.is_inverted:
            postings.Postings(table).rebuild(db)
    # Overwrite the definitions with the parent's, which have the constraints.
    db.execute("PRAGMA writable_schema = ON")
    rowids = dict(list(db.execute("SELECT name, rowid FROM main.sqlite_schema")))
    for _, name, sql in schema:
        db.execute("UPDATE main.sqlite_schema SET sql = ? WHERE rowid = ?", (sql, rowids[name]))
    db.execute("COMMIT")


def _unconstrained(table: TableDef) -> str:
    """Returns the table's CREATE TABLE without the user's NOT NULL and CHECK constraints."""
    columns = tuple([replace(column, not_null=False) for column in table.columns])
    return Layout(replace(table, columns=columns, checks=())).create


def _condition(table: TableDef) -> str:
    """Returns the SQL condition that a row of the table belongs to the child."""
    return f"is_kept({table.id}, {', '.join([table.columns[position].sql for position in table.primary_key])})"
