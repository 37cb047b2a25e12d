"""Decodes the messages of PostgreSQL's plugin pgoutput, in version 1 of its protocol.

It follows the chapter "Logical Replication Message Formats" of PostgreSQL's manual. That version sends only committed
transactions, whole and in the order of their commits.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from struct import Struct
from typing import NamedTuple

from monitoring.server.moving.changes import Change, Row, Table, Truncate
from monitoring.server.moving.errors import MoveError, SchemaChanged

EPOCH_S = 946_684_800  # PostgreSQL counts microseconds from the year 2000

_INT16 = Struct("!H")
_INT32 = Struct("!I")
_BEGIN = Struct("!xQq")
_COMMIT = Struct("!xx8xQ")
_TYPE_BYTES = 8  # a column's type and its modifier
_TEXT = ord("t")
_NULL = ord("n")
_UNCHANGED = ord("u")
_NEW_ROW = ord("N")
_FULL_IDENTITY = ord("f")
_KEY_FLAG = 1


class Begin(NamedTuple):
    """Starts a transaction whose commit is at `commit_lsn`. `committed_at` is in seconds since 1970."""

    commit_lsn: int
    committed_at: float


class Commit(NamedTuple):
    """Ends a transaction. A stream that starts at `end_lsn` begins with the next one."""

    end_lsn: int


class _Relation(NamedTuple):
    """Says how the rows of a `table` are sent. `names` has a name for each value, or None if the move omits it."""

    table: Table
    names: list[str | None]


class Decoder:
    """Turns the messages of one stream into changes of the `tables`.

    `generated` has the names of the generated columns by the tables' oids. PostgreSQL 18 sends their values too.
    """

    def __init__(self, tables: Iterable[Table], generated: Mapping[int, list[str]]) -> None:
        self._tables = {table.oid: table for table in tables}
        self._generated = generated
        self._relations: dict[int, _Relation] = {}

    def decode(self, message: bytes) -> Begin | Change | Truncate | Commit | None:
        """Returns None for a message that only describes later ones. Raises SchemaChanged."""
        match message[:1]:
            case b"I":
                relation = self._relation_at(message, 1)
                return Change(relation.table, None, _read_row(message, 6, relation)[0])
            case b"U":
                return self._update(message)
            case b"D":
                relation = self._relation_at(message, 1)
                return Change(relation.table, _identity(relation.table, _read_row(message, 6, relation)[0]), None)
            case b"B":
                commit_lsn, committed_at_us = _BEGIN.unpack_from(message)
                return Begin(commit_lsn, EPOCH_S + committed_at_us / 1e6)
            case b"C":
                return Commit(*_COMMIT.unpack_from(message))
            case b"T":
                offsets = range(6, len(message), _INT32.size)
                return Truncate(tuple(self._relation_at(message, offset).table for offset in offsets))
            case b"R":
                self._describe(message)
                return None
            case b"O" | b"Y":  # these name a transaction's origin and a column's type
                return None
        raise MoveError(f"the source has sent a message of the unknown kind {message[:1]!r}: please report this")

    def _relation_at(self, message: bytes, offset: int) -> _Relation:
        return self._relations[_INT32.unpack_from(message, offset)[0]]

    def _update(self, message: bytes) -> Change:
        relation = self._relation_at(message, 1)
        first, offset = _read_row(message, 6, relation)
        old = _identity(relation.table, first)
        if message[5] == _NEW_ROW:  # the key has not changed
            return Change(relation.table, old, first)
        new, _ = _read_row(message, offset + 1, relation)
        # The new row lacks an unchanged TOAST value even if it is a part of the identity.
        return Change(relation.table, old, old | new)

    def _describe(self, message: bytes) -> None:
        (oid,) = _INT32.unpack_from(message, 1)
        schema, offset = _read_name(message, 5)
        name, offset = _read_name(message, offset)
        has_full_identity = message[offset] == _FULL_IDENTITY
        (count,) = _INT16.unpack_from(message, offset + 1)
        offset += 1 + _INT16.size
        columns = []
        identity = set()
        for _ in range(count):
            flags = message[offset]
            column, offset = _read_name(message, offset + 1)
            offset += _TYPE_BYTES
            columns.append(column)
            if flags & _KEY_FLAG:
                identity.add(column)

        table = self._tables.get(oid)
        if table is None:
            raise _changed(f"{schema}.{name}", "was not a part of the move")
        # Added columns come last. schema_watch.py stops the move while they exist, and it can go on once they are gone.
        stored = [column for column in columns if column not in self._generated.get(oid, [])]
        if tuple(stored[: len(table.columns)]) != table.columns:
            raise _changed(str(table), f"had the columns ({', '.join(stored)}) and not ({', '.join(table.columns)})")
        if not has_full_identity and not (table.key and identity.issuperset(table.key)):
            raise _changed(str(table), "had another replica identity")
        self._relations[oid] = _Relation(table, [column if column in table.columns else None for column in columns])


def _changed(table: str, difference: str) -> SchemaChanged:
    return SchemaChanged(
        f"the source's schema has changed: rows of {table} were written while it {difference}. "
        "The move cannot go on: run `txstore move abandon`, and start again"
    )


def _identity(table: Table, row: Row) -> Row:
    try:
        return {column: row[column] for column in table.key or table.columns}
    except KeyError:
        raise MoveError(
            f"the source has not logged the long key of a row of {table}: "
            "install its latest minor release, run `txstore move abandon`, and start again"
        ) from None


def _read_name(message: bytes, offset: int) -> tuple[str, int]:
    end = message.index(0, offset)
    return message[offset:end].decode(), end + 1


def _read_row(message: bytes, offset: int, relation: _Relation) -> tuple[Row, int]:
    """Returns the row that starts at `offset`, without unchanged TOAST values, and the offset after it."""
    row: Row = {}
    offset += _INT16.size
    for name in relation.names:
        kind = message[offset]
        offset += 1
        if kind == _TEXT:
            start = offset + _INT32.size
            offset = start + _INT32.unpack_from(message, offset)[0]
            if name is not None:
                row[name] = message[start:offset].decode()
        elif kind == _NULL:
            if name is not None:
                row[name] = None
        elif kind != _UNCHANGED:
            raise MoveError(f"the source has sent a value of the unknown kind {chr(kind)!r}: please report this")
    return row, offset
