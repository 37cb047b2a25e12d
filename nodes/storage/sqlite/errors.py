"""Translates SQLite's errors into PostgreSQL's messages and SQLSTATEs.

A statement's mistake becomes an ErrorInfo. A failure of the file or the machine stops the replica, unless it
is temporary (`StoreBlocked`). SQLite's messages have the *physical* names of tables and constraints, such as `t7_1`. A
table's `Layout` (layout.py) translates them back into the user's names.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import apsw

from nodes.core.engine import StoreBlocked
from nodes.sql.fragments import Fragment
from nodes.sql.gather import duplicates, indexes
from nodes.sql.schema import BIGINT, INT, EntryKind, TableDef
from nodes.sql.values.types import display_name
from nodes.storage.sqlite.layout import CheckKind, Layout
from txstore.errors import (
    UNIQUE_VIOLATION,
    BadRequest,
    ConstraintViolation,
    DiskFull,
    ErrorInfo,
    ReplicaStopped,
    StoreDamaged,
    StoreError,
    TooLarge,
)
from txstore.protocol.limits import MAX_ROW_BYTES
from txstore.protocol.namespaces import local_name
from txstore.protocol.requests import Value

# SQL that a client sent can raise these: SQLite's errors, our functions' StoreErrors, and values that do not bind.
STATEMENT_ERRORS = (apsw.Error, StoreError, ValueError, TypeError, OverflowError)

# These come from the file or the machine. They are subclasses of apsw.Error, so catch them before STATEMENT_ERRORS.
# Only view.py and merge.py blame a statement for one of them: NoMemError, because a worker limits SQLite's memory.
STORAGE_ERRORS = (
    apsw.IOError, apsw.FullError, apsw.CorruptError, apsw.NotADBError, apsw.CantOpenError, apsw.NoMemError,
    apsw.ReadOnlyError, apsw.BusyError, apsw.LockedError, apsw.ProtocolError, apsw.PermissionsError,
    apsw.ConnectionClosedError,
)  # fmt: skip

# These are temporary. They end when disk space or a file descriptor is available again.
_BLOCKED = (
    apsw.FullError, apsw.CantOpenError, apsw.ReadOnlyError, apsw.PermissionsError, apsw.NoMemError, apsw.BusyError,
)  # fmt: skip
_BLOCKED_IO = (
    apsw.SQLITE_IOERR_WRITE, apsw.SQLITE_IOERR_TRUNCATE, apsw.SQLITE_IOERR_NOMEM,
    apsw.SQLITE_IOERR_SHMOPEN, apsw.SQLITE_IOERR_SHMSIZE, apsw.SQLITE_IOERR_SHMMAP,
)  # fmt: skip

# These read errors mean that the file is damaged.
_DAMAGE = {
    apsw.SQLITE_IOERR_DATA: "a page does not match its checksum",
    apsw.SQLITE_IOERR_READ: "the disk cannot read a page",
    apsw.SQLITE_IOERR_SHORT_READ: "the file ends too early",
    apsw.SQLITE_IOERR_CORRUPTFS: "the file system is damaged",
}

_IDENTIFIER_BYTES = 63  # the longest name in PostgreSQL


def is_blocked(error: Exception) -> bool:
    """Returns whether the error is temporary. Such an error has changed nothing."""
    return isinstance(error, _BLOCKED) or getattr(error, "extendedresult", 0) in _BLOCKED_IO


def storage_error(error: Exception, path: Path | None = None) -> StoreBlocked | ReplicaStopped:
    """Returns the error to raise for a SQLite error that a user's statement did not cause: StoreBlocked if it is
    temporary, StoreDamaged if the file is damaged, and otherwise ReplicaStopped.
    """
    if isinstance(error, ReplicaStopped):
        return error
    if is_blocked(error):
        message = f"the file {path or 'of a store'} cannot be written or opened now ({error}); nothing happened"
        kind = DiskFull if isinstance(error, apsw.FullError) else StoreBlocked
        return StoreBlocked(message, code=kind.code, sqlstate=kind.sqlstate)
    damage = _DAMAGE.get(getattr(error, "extendedresult", 0))
    if damage or isinstance(error, apsw.CorruptError | apsw.NotADBError):
        return StoreDamaged(f"its store is damaged: {damage or error}")
    return ReplicaStopped(f"SQLite failed: {error}")


def describe(error: Exception, layouts: Mapping[str, Layout], statement: int) -> ErrorInfo:
    """Returns the client's view of an `error` in the statement with the number `statement`. `layouts` is keyed by
    physical name.
    """
    info = _translate(error, layouts).info
    info.statement = statement
    return info


def may_name_duplicate(fragment: Fragment) -> bool:
    """Returns whether a ConstraintError of this fragment should go through `insertion_error`."""
    return fragment.is_insert or fragment.shows_rows_from >= 0


def insertion_error(
    error: apsw.ConstraintError,
    layout: Layout,
    fragment: Fragment,
    params: Sequence[Value],
    query: Callable[[str, Any], object],
    catalog: Callable[[], list[TableDef]],
) -> StoreError:
    """Returns the error of an INSERT that has failed with `params`, with the key of a duplicate if that may be shown.

    SQLite does not say which row it has refused. That is the first one whose key is stored, or is that of an earlier
    row. `query` runs SQL with its parameters, and returns its rows. `catalog` returns the live definitions.
    """
    table = layout.table
    violation = _constraint(error, {table.physical: layout})
    if violation.info.sqlstate != UNIQUE_VIOLATION:
        return violation
    if table.kind == EntryKind.INDEX and indexes.has_tie(table, params):
        # Such entries are equal only if their rows have the same primary key, which another shard may report later.
        indexed = next((entry for entry in catalog() if entry.name == table.depends_on[0]), table)
        violation = _duplicate(indexed)
        if fragment.shows_row_key and indexed is not table:
            violation.info.detail |= duplicates.detail_of(indexed, indexes.row_key(table, list(params)))
        return violation
    if fragment.shows_rows_from < 0:
        return violation
    params = params[fragment.shows_rows_from :]
    condition = " AND ".join([f"{table.columns[position].sql} = ?" for position in table.primary_key])
    earlier_keys = set()
    for start in range(0, len(params), len(table.columns)):
        key = tuple([params[start + position] for position in table.primary_key])
        if key in earlier_keys or query(f"SELECT 1 FROM {table.physical} WHERE {condition}", key):
            violation.info.detail |= duplicates.detail_of(table, key, fragment.shown_values)
            break
        earlier_keys.add(key)
    return violation


def _translate(error: Exception, layouts: Mapping[str, Layout]) -> StoreError:
    if isinstance(error, StoreError):
        return error
    if isinstance(error, apsw.ConstraintError):
        return _constraint(error, layouts)
    if isinstance(error, apsw.TooBigError):
        return TooLarge(f"a value is over the size limit; a row has at most {MAX_ROW_BYTES} bytes")
    if isinstance(error, apsw.AuthError):
        return BadRequest("permission denied", sqlstate="42501")
    if isinstance(error, OverflowError):
        return BadRequest("bigint out of range", sqlstate="22003")
    if isinstance(error, apsw.BindingsError):
        return BadRequest("wrong number of parameters", sqlstate="42P02")
    if isinstance(error, UnicodeError):
        return BadRequest('invalid byte sequence for encoding "UTF8"', sqlstate="22021")
    if isinstance(error, apsw.SQLError) and str(error) == "integer overflow":
        return BadRequest("bigint out of range", sqlstate="22003")
    if isinstance(error, apsw.SQLError) and str(error).endswith("already exists"):
        return BadRequest("relation already exists", sqlstate="42P07")
    if isinstance(error, TypeError):
        return BadRequest(f"a parameter has no SQL type: {error}", sqlstate="22P02")
    return StoreError(f"the engine refused a planned statement: {error}", sqlstate="XX000")


def _constraint(error: apsw.ConstraintError, layouts: Mapping[str, Layout]) -> StoreError:
    """Returns PostgreSQL's error for a violated constraint, which only SQLite's message identifies.

    The messages have these forms:

        UNIQUE constraint failed: t7_1.id
        NOT NULL constraint failed: t7_1.x
        CHECK constraint failed: t7_1/2
        cannot store REAL value in INTEGER column t7_1.x
    """
    message = str(error)
    target = message.partition(" column " if message.startswith("cannot store") else ": ")[2]
    layout = layouts.get(target.partition("/")[0].partition(".")[0])
    if layout is None:
        return StoreError(f"an unknown constraint failed: {message}", sqlstate="XX000")
    table = layout.table
    column = next((defined.name for defined in table.columns if defined.physical == target.partition(".")[2]), "")
    if message.startswith("UNIQUE"):
        return _duplicate(table)
    if message.startswith("NOT NULL"):
        message = f'null value in column "{column}" of relation "{table.local_name}" violates not-null constraint'
        return _violation(table, "23502", message, column=column)
    if message.startswith("CHECK"):
        return _check(layout, target)
    value_type = message.split()[2]  # the word after "cannot store"
    return _wrong_type(table, column, value_type)


def _duplicate(table: TableDef) -> ConstraintViolation:
    name = table.key_name or _primary_key_name(table.name)
    return _violation(
        table, UNIQUE_VIOLATION, f'duplicate key value violates unique constraint "{name}"', constraint=name
    )


def _check(layout: Layout, physical: str) -> StoreError:
    """Returns the error for the CHECK constraint with this physical name, which is a user's or enforces a type."""
    kind, name = layout.constraints[physical]
    table = layout.table
    if kind == CheckKind.USER:
        message = f'new row for relation "{table.local_name}" violates check constraint "{name}"'
        return _violation(table, "23514", message, constraint=name)
    if kind in (CheckKind.BOOL, CheckKind.REAL):
        return _wrong_type(table, name, "INTEGER")
    return BadRequest("integer out of range", sqlstate="22003")


def _wrong_type(table: TableDef, column: str, stored: str) -> BadRequest:
    """Returns the error for a value that does not fit its column. `stored` is SQLite's type of the value."""
    expected = next((display_name(defined.type) for defined in table.columns if defined.name == column), "")
    # A REAL in an integer column always means an overflow, because SQLite turns integers over 64 bits into REAL.
    if stored == "REAL" and expected in (display_name(INT), display_name(BIGINT)):
        return BadRequest(f"{expected} out of range", sqlstate="22003")
    actual = {"INTEGER": "integer", "TEXT": "text", "REAL": "double precision", "BLOB": "bytea"}.get(stored, stored)
    message = f'column "{column}" is of type {expected} but expression is of type {actual}'
    return BadRequest(message, sqlstate="42804")


def _violation(table: TableDef, sqlstate: str, message: str, **detail: str) -> ConstraintViolation:
    """Returns a violation whose detail names the table. For an index, that is the indexed table."""
    return ConstraintViolation(
        message,
        sqlstate=sqlstate,
        detail={"table": local_name(table.depends_on[0] if table.kind == EntryKind.INDEX else table.name), **detail},
    )


def _primary_key_name(table: str) -> str:
    """Returns PostgreSQL's name for a primary key: the table's name, shortened to fit, plus `_pkey`."""
    return table.encode()[: _IDENTIFIER_BYTES - len("_pkey")].decode(errors="ignore") + "_pkey"
