"""Defines prepared statements, and portals: statements with their parameters and their progress."""

from __future__ import annotations

import time

from nodes.gateway.sessions.store.result_sets import CELL_BYTES, ResultSet
from nodes.pgwire import types
from nodes.pgwire.commands import SqlCommand
from nodes.pgwire.errors import sql_error
from nodes.pgwire.messages import Row
from txstore.protocol.requests import Column, StatementContext, TimeSettings

TEXT = 0
BINARY = 1


class PreparedStatement:
    """`command` is None for an empty text. `oids` are the types of the parameters, or 0 while one is unknown. Once the
    statement `is_described`, the client relies on its `columns`."""

    def __init__(
        self, command: SqlCommand | None, oids: list[int], is_from_sql: bool = False, source: str = ""
    ) -> None:
        self.command = command
        self.oids = oids
        self.is_from_sql = is_from_sql  # PREPARE has made it
        self.source = source  # the PREPARE or DECLARE that has made it
        self.is_described = False
        self.columns: list[Column] | None = None
        self.memory: object = None  # counts its columns for the user
        self.created_at = time.monotonic_ns()

    @property
    def query(self) -> SqlCommand:
        assert self.command is not None, "an empty statement does not run"
        return self.command

    def infer(self, inferred: list[int]) -> None:
        """Completes the description with the types that the store has found for the parameters."""
        oids = [*inferred, *[types.TEXT] * len(self.oids)]
        self.oids = [oid or found for oid, found in zip(self.oids, oids, strict=False)]
        self.is_described = True

    @property
    def size(self) -> int:
        return (0 if self.command is None else self.command.size) + 40 * len(self.oids) + len(self.source)


class Portal:
    """`formats` is as in Bind. `rows` is None until the statement has run. A portal that `is_holdable` outlives its
    transaction, once that has committed. If it `is_autocommit`, no other statement follows before the end of a block
    that BEGIN did not open."""

    def __init__(
        self, statement: PreparedStatement, params: Row, is_holdable: bool = False, is_autocommit: bool = False
    ) -> None:
        self.statement = statement
        self.params = params
        self.is_holdable = is_holdable
        self.is_autocommit = is_autocommit
        self.formats: list[int] = []
        self.rows: ResultSet | None = None
        self.created_at = time.monotonic_ns()
        self.is_uncommitted = True  # its transaction is still open
        self.write_count = 0  # that of the session when its rows were last known to be current
        self.declared_under: tuple[StatementContext, TimeSettings] | None = None  # if its rows have digests

    @property
    def result(self) -> ResultSet:
        assert self.rows is not None, "its statement has run"
        return self.rows

    @property
    def size(self) -> int:
        bound = sum([CELL_BYTES + len(each or "") for each in self.params]) + 40 * len(self.formats)
        return self.statement.size + bound + (0 if self.rows is None else self.rows.size)

    @property
    def may_fail_after_running(self) -> bool:
        """Returns whether the rows may not fit what the client has asked for, or was told."""
        return self.statement.is_described or len(self.formats) > 1 or any(self.formats)


def formats_for(codes: list[int], count: int) -> list[int]:
    """Bind gives no format for text, one for all values, or one for each."""
    if not codes:
        return [TEXT] * count
    if len(codes) not in (1, count):
        raise sql_error("08P01", f"bind message has {len(codes)} formats for {count} values")
    if not {TEXT, BINARY}.issuperset(codes):
        raise sql_error("22023", f"unsupported format code: {max(codes)}")
    return codes if len(codes) == count else [codes[0]] * count


def oids_in(formats: list[int], oids: list[int]) -> list[int]:
    """Returns the ids for `ValueTypes`."""
    return [oid if format else types.TEXT for format, oid in zip(formats, oids, strict=True)]
