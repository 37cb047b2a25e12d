"""Defines prepared statements, and portals: statements with their parameters and their progress."""

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from txstore.protocol.requests import Column, StatementContext, TimeSettings
from txstore.server.pgwire.commands import SqlCommand
from txstore.server.pgwire.errors import sql_error
from txstore.server.pgwire.store.result_sets import CELL_BYTES, ResultSet
from txstore.server.pgwire.wire import messages, types
from txstore.server.pgwire.wire.binary import BinaryCodecs
from txstore.server.pgwire.wire.messages import Row

TEXT, BINARY = 0, 1


@dataclass
class PreparedStatement:
    """`command` is None for an empty text. `oids` are the types of the parameters, or 0 while one is unknown. Once the
    statement `is_described`, the client relies on its `columns`."""

    command: SqlCommand | None
    oids: list[int]
    is_described: bool = False
    columns: list[Column] | None = None
    is_from_sql: bool = False  # PREPARE has made it
    source: str = ""  # the PREPARE or DECLARE that has made it
    created_at: int = field(default_factory=time.monotonic_ns)

    def infer(self, inferred: list[int]) -> None:
        """Completes the description with the types that the store has found for the parameters."""
        oids = [*inferred, *[types.TEXT] * len(self.oids)]
        self.oids = [oid or found for oid, found in zip(self.oids, oids, strict=False)]
        self.is_described = True

    @property
    def size(self) -> int:
        return (0 if self.command is None else self.command.size) + 40 * len(self.oids) + len(self.source)


@dataclass
class Portal:
    """`formats` is as in Bind. `rows` is None until the statement has run. A portal that `is_holdable` outlives its
    transaction, once that has committed. If it `is_autocommit`, no other statement follows before the end of a block
    that BEGIN did not open."""

    statement: PreparedStatement
    params: list[str | None] = field(default_factory=list)
    formats: list[int] = field(default_factory=list)
    rows: ResultSet | None = None
    is_holdable: bool = False
    is_autocommit: bool = False
    created_at: int = field(default_factory=time.monotonic_ns)
    is_uncommitted: bool = True  # its transaction is still open
    write_count: int = 0  # that of the session when its rows were last known to be current
    declared_under: tuple[StatementContext, TimeSettings] | None = None  # if its rows have digests

    @property
    def size(self) -> int:
        bound = sum([CELL_BYTES + len(each or "") for each in self.params]) + 40 * len(self.formats)
        return self.statement.size + bound + (0 if self.rows is None else self.rows.size)

    @property
    def may_fail_after_running(self) -> bool:
        """Returns whether the rows may not fit what the client has asked for, or was told."""
        return self.statement.is_described or len(self.formats) > 1 or any(self.formats)


def formats_for(codes: Sequence[int], count: int) -> Sequence[int]:
    """Bind gives no format for text, one for all values, or one for each."""
    if len(codes) not in (0, 1, count):
        raise sql_error("08P01", f"bind message has {len(codes)} formats for {count} values")
    if not {TEXT, BINARY}.issuperset(codes):
        raise sql_error("22023", f"unsupported format code: {max(codes)}")
    return codes if len(codes) == count else [codes[0] if codes else TEXT] * count


def encoder(columns: Sequence[Column], formats: Sequence[int], codecs: BinaryCodecs) -> Callable[[Row], messages.Cells]:
    """Returns the function that converts a row to these formats."""
    if BINARY not in formats and codecs.encoding.is_unicode:
        return lambda row: [None if each is None else each.encode() for each in row]
    pairs = zip(columns, formats, strict=True)
    packers = [codecs.packer(types.oid_of(each) if format else types.TEXT) for each, format in pairs]
    return lambda row: [None if each is None else pack(each) for pack, each in zip(packers, row, strict=True)]
