"""Defines the tables of a move and the changes of their rows, which both sides share.

Values are PostgreSQL's texts: in UTF-8 and UTC, with ISO dates, the IntervalStyle "postgres", bytes in hexadecimal, and
the shortest exact floats. An *LSN* is a position in the source's write-ahead log.
"""

from __future__ import annotations

from typing import NamedTuple

import msgspec
from psycopg.sql import Identifier

Row = dict[str, str | None]  # by the names of the columns


class Table(msgspec.Struct, frozen=True, cache_hash=True):
    """A table that is moved. It has the `oid` at the source, and the same names on both sides.

    `columns` are in the table's order, without the generated ones. The columns of the `key` are NOT NULL and unique
    after each change of a row. If the table has no such columns, the key is empty, and all values identify a row.
    """

    oid: int
    schema: str
    name: str
    columns: tuple[str, ...]
    key: tuple[str, ...]

    @property
    def sql_name(self) -> str:
        return Identifier(self.schema, self.name).as_string()

    def __str__(self) -> str:
        return f"{self.schema}.{self.name}"


class Change(NamedTuple):
    """One change of a row at the source.

    `old` is None for an insert. Otherwise it has the row's previous key, or all its values if the table has no key.
    `new` is None for a delete. In an update, it may lack columns that have not changed, as TOAST values do.
    """

    table: Table
    old: Row | None
    new: Row | None


class Truncate(NamedTuple):
    """Says that the `tables` have lost all their rows."""

    tables: tuple[Table, ...]


class SequenceValue(NamedTuple):
    """The state of a sequence, as `setval` takes it."""

    schema: str
    name: str
    last_value: int
    is_called: bool
