"""Defines prepared statements and portals, the two objects of PostgreSQL's extended protocol.

Parse or PREPARE makes a prepared statement. Bind makes a *portal* of it: the statement with its parameters, and later
with its rows. A cursor is a portal too, and so is each statement of a simple query while it runs.
"""

from __future__ import annotations

import time
from enum import IntEnum

from nodes.gateway.execution.executor import StatementRun
from nodes.gateway.sessions.store.result_sets import CELL_BYTES, ResultSet
from nodes.gateway.sessions.store.unfetched import UnfetchedRows
from nodes.pgwire import types
from nodes.pgwire.commands import SqlCommand
from nodes.pgwire.encodings import Encoding
from nodes.pgwire.errors import sql_error
from nodes.pgwire.messages import Row
from txstore.protocol.classifier import CommandKind
from txstore.protocol.requests import Column, StatementContext, TimeSettings


class FormatCode(IntEnum):
    """The protocol's code for the format of a value. The codes that a client sends stay plain integers."""

    TEXT = 0
    BINARY = 1


class PreparedStatement:
    """A statement that is ready to get its parameters, with what is known of their types and of its result.

    `command` is None for an empty text. `oids` are the types of the parameters, or 0 while one is unknown. Once the
    statement `is_described`, the client relies on its `columns`, which are None if it returns no rows.
    """

    def __init__(
        self, command: SqlCommand | None, oids: list[int], is_from_sql: bool = False, source: str = ""
    ) -> None:
        self.command = command
        self.oids = oids
        self.is_from_sql = is_from_sql  # PREPARE has made it
        self.source = source  # the text of the PREPARE or DECLARE that has made it
        self.comment = ""  # see txstore/protocol/sqlcommenter.py
        self.is_described = False
        self.columns: list[Column] | None = None
        self.memory: object = None  # while this object exists, the columns count against the user's memory
        self.created_at = time.monotonic_ns()

    @property
    def query(self) -> SqlCommand:
        """Returns the `command`, which must exist."""
        assert self.command is not None, "an empty statement does not run"
        return self.command

    def infer(self, inferred: list[int]) -> None:
        """Completes the description with the types that the store has found for the parameters."""
        # A parameter that the client has declared without a type, and that the statement does not use, is text.
        oids = [*inferred, *[types.TEXT] * len(self.oids)]
        self.oids = [declared or fallback for declared, fallback in zip(self.oids, oids, strict=False)]
        self.is_described = True

    @property
    def size(self) -> int:
        """Returns its memory in bytes, roughly."""
        command_bytes = 0 if self.command is None else self.command.size
        return command_bytes + 40 * len(self.oids) + len(self.source) + len(self.comment)


class Portal:
    """A prepared statement with the values of its parameters, and with its rows once it has run.

    `formats` are the format codes of the result, as in Bind. `rows` is None until the statement has run. A portal that
    `is_holdable` outlives its transaction, once that has committed.

    `is_autocommit` says that no other statement follows before the Sync, or the end of the Query. Unless a transaction
    has already begun, the statement may then commit by itself, as a one-shot request.
    """

    def __init__(
        self, statement: PreparedStatement, params: Row, is_holdable: bool = False, is_autocommit: bool = False
    ) -> None:
        self.statement = statement
        self.params = params
        self.is_holdable = is_holdable
        self.is_autocommit = is_autocommit
        self.formats: list[int] = []
        self.planned: StatementRun | None = None  # by the short path, until it runs
        self.rows: ResultSet | None = None
        self.created_at = time.monotonic_ns()
        self.is_uncommitted = True  # its transaction is still open
        self.unfetched: UnfetchedRows | None = None  # if it matters that its rows are computed ahead of time
        # These three serve a cursor with FOR UPDATE (statements/cursors.py explains its digests). The first is
        # `Transactions.write_count` when its rows were last known to be current. If its rows have digests, the second
        # has the settings at its DECLARE, and the third reads only the digests.
        self.write_count = 0
        self.declared_under: tuple[StatementContext, TimeSettings] | None = None
        self.digest_query: SqlCommand | None = None

    @property
    def result(self) -> ResultSet:
        """Returns the `rows`, which must exist."""
        assert self.rows is not None, "its statement has run"
        return self.rows

    @property
    def size(self) -> int:
        """Returns its memory in bytes, roughly, including that of its statement and its rows."""
        bind_bytes = sum([CELL_BYTES + len(param or "") for param in self.params]) + 40 * len(self.formats)
        return self.statement.size + bind_bytes + (0 if self.rows is None else self.rows.size)

    def must_send_before_commit(self, encoding: Encoding, max_rows: int = 0) -> bool:
        """Returns whether it is a write whose rows may fail to be sent, so that it must not commit before.

        They may not fit the client's encoding or `max_rows`. Their columns may differ from those that were described,
        or not fit the number of formats, or have no binary format.
        """
        command = self.statement.query
        if command.kind != CommandKind.WRITE or not command.returns_rows:
            return False
        may_not_fit = self.statement.is_described or len(self.formats) > 1 or any(self.formats)
        return may_not_fit or max_rows > 0 or not encoding.is_unicode


def formats_for(codes: list[int], count: int) -> list[int]:
    """Returns the format of each of `count` values. Raises BadRequest.

    Bind has no `codes` if all values are text, or else one for all values, or one for each.
    """
    if not codes:
        return [FormatCode.TEXT] * count
    if len(codes) not in (1, count):
        raise sql_error("08P01", f"bind message has {len(codes)} formats for {count} values")
    if not {FormatCode.TEXT, FormatCode.BINARY}.issuperset(codes):
        raise sql_error("22023", f"unsupported format code: {max(codes)}")
    return codes if len(codes) == count else [codes[0]] * count


def oids_in(formats: list[int], oids: list[int]) -> list[int]:
    """Returns the oids with which `ValueTypes` converts values in these formats.

    A binary value keeps its own oid. A text value gets that of TEXT, whose binary form is just the text.
    """
    return [oid if format else types.TEXT for format, oid in zip(formats, oids, strict=True)]
