"""Limits what a user's statement may access on a SQLite connection, and how long it may run.

A closed sandbox allows reading `t{id}_{shape}` tables and their histories, and writing the current tables that the
fragment names. It denies everything else, such as ATTACH, PRAGMA, DDL and transaction control. SQLite authorizes a
statement only when it prepares it. That suffices as long as users and the engine never share a prepared statement, so
users' statements carry the flag USER_TEXT.

*Left out*: allowed functions, which the planner checks, and memory limits.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

import apsw

from nodes.sql.patience import Patience

USER_TEXT = apsw.SQLITE_PREPARE_PERSISTENT
STEPS_BETWEEN_LOOKS = 500  # SQLite's virtual machine runs several million steps per second

NOTHING: Sequence[tuple[int, int]] = ()

_CURRENT = re.compile(r"t(\d+)_\d+")
_READABLE = re.compile(r"t\d+_\d+(__history|__seen)?")  # the last one exists only in a helper's memory
_RESERVED = re.compile(r"(sqlite|engine|pragma)_", re.IGNORECASE)
_WRITES = frozenset((apsw.SQLITE_INSERT, apsw.SQLITE_UPDATE, apsw.SQLITE_DELETE))
_HARMLESS = frozenset((apsw.SQLITE_SELECT, apsw.SQLITE_RECURSIVE, apsw.SQLITE_FUNCTION))


class Sandbox:
    """Acts as a connection's authorizer, and interrupts a statement when `patience` runs out."""

    __slots__ = ("_writable", "closed", "patience")

    def __init__(self, connection: apsw.Connection, patience: Patience) -> None:
        self.patience = patience
        self._writable = NOTHING
        self.closed = False
        connection.set_progress_handler(patience.is_over, STEPS_BETWEEN_LOOKS)
        connection.authorizer = self._authorize

    def close(self, writable: Sequence[tuple[int, int]]) -> None:
        """Restricts the next statements. They may write only the `writable` tables, given as (id, version)."""
        self._writable = writable
        self.closed = True

    def open(self) -> None:
        """Lifts the restrictions for the engine's own statements."""
        self.closed = False

    def _authorize(
        self, action: int, first: str | None, second: str | None, database: str | None, inner: str | None
    ) -> int:
        if not self.closed or action in _HARMLESS:
            return apsw.SQLITE_OK
        if action == apsw.SQLITE_READ and _readable(first or "", second or ""):
            return apsw.SQLITE_OK
        if action in _WRITES and database == "main" and second != "_ts" and self._may_write(first or ""):
            return apsw.SQLITE_OK
        return apsw.SQLITE_DENY

    def _may_write(self, name: str) -> bool:
        current = _CURRENT.fullmatch(name)
        return current is not None and any(int(current[1]) == table for table, _ in self._writable)


def _readable(table: str, column: str) -> bool:
    """SQLite reports the column "" for a source whose columns are not read, and for common table expressions."""
    return _READABLE.fullmatch(table) is not None or (column == "" and _RESERVED.match(table) is None)
