"""Converts the catalog's entries and their rows to the form that backups hold (txstore/protocol/versions.py).

A backup consists of versions: what a definition or a row has become at a timestamp. Its values are texts.
"""

from __future__ import annotations

from typing import Any

import msgspec

from nodes.sql import sequences
from nodes.sql.ddl.scripts import with_loadable_script
from nodes.sql.gather import indexes
from nodes.sql.schema import BOOLEAN, DatabaseDef, EntryKind, IndexDef, SequenceState, TableDef
from nodes.sql.values import doubles, types
from txstore.protocol.requests import SchemaObject
from txstore.protocol.versions import DefinitionVersion, RowVersion, StoredColumn


def schema_object(stored: TableDef) -> SchemaObject:
    """Describes an entry for clients and backups, with a script that PostgreSQL can run."""
    entry = with_loadable_script(stored)
    kind = "primary key" if isinstance(entry.detail, IndexDef) and entry.detail.is_primary else entry.kind
    has_shard_key = entry.kind == EntryKind.TABLE and not entry.has_hidden_key
    shard_by = [entry.columns[position].name for position in entry.shard_by] if has_shard_key else []
    needs = list(entry.depends_on)
    namespace = entry.detail.namespace if isinstance(entry.detail, DatabaseDef) else ""
    return SchemaObject(
        entry.id,
        entry.name,
        kind,
        entry.version,
        entry.sql_name,
        entry.script,
        needs,
        shard_by,
        namespace,
        entry.privileges,
        entry.is_old or entry.has_old_keys,
    )


def definition_version(entry: TableDef, ts: int, is_dropped: bool) -> DefinitionVersion:
    """Returns the record which says that the entry has got this definition, or was dropped, at the timestamp `ts`."""
    columns = _stored_columns(entry)
    return DefinitionVersion(ts, schema_object(entry), columns, bool(entry.job_id), is_dropped, entry.ancestor)


def _stored_columns(entry: TableDef) -> list[StoredColumn]:
    """Lists the columns of the entry's rows that a backup holds, each with its text for rows that lack it."""
    if entry.kind == EntryKind.SEQUENCE:
        last_value, is_called = _sequence_texts(sequences.initial(entry))
        return [StoredColumn("last_value", 0, last_value), StoredColumn("is_called", 1, is_called)]
    if entry.kind == EntryKind.INDEX:
        # A backup holds the rows of an index only if a routine of a user may have computed its keys.
        may_call_routine = entry.calls_routine or entry.detail is None  # a copy's staged index has no `detail`
        has_rows = len(entry.primary_key) > 1  # its keys and the tie (gather/indexes.py)
        return [StoredColumn("keys", 1, None)] if may_call_routine and has_rows and not entry.has_old_keys else []
    return [
        StoredColumn(
            column.name,
            position,
            None if column.missing_value is None else _printer(column.type)(column.missing_value),
            entry.ancestry_of(position).identity,
        )
        for position, column in enumerate(entry.columns)
        if entry.kind == EntryKind.TABLE and not column.is_hidden
    ]


class RowConverter:
    """Converts the rows of one table, index or sequence."""

    def __init__(self, entry: TableDef) -> None:
        self._entry = entry
        self._printers = [_printer(column.type) for column in entry.columns]

    def version(self, ts: int, key: list[Any], row: list[Any] | None, is_reinsert: bool | None = False) -> RowVersion:
        """Returns the version that the row with this primary key has got at `ts`. `row` is None for a deletion."""
        return RowVersion(self._entry.id, identity(key), ts, None if row is None else self._texts(row), is_reinsert)

    def texts_at(self, row: list[Any], positions: list[int]) -> list[str | None]:
        """Returns the texts that a version of a table's row has at these positions."""
        return [None if row[at] is None else self._printers[at](row[at]) for at in positions]

    def _texts(self, row: list[Any]) -> list[str | None]:
        if self._entry.kind == EntryKind.SEQUENCE:
            return _sequence_texts(sequences.from_row(row[1:]))
        if self._entry.kind == EntryKind.INDEX:
            # An index entry becomes the key of the indexed row, followed by its own encoded keys (gather/indexes.py).
            parts = indexes.parts_of(self._entry, row)
            return [identity(list(indexes.row_key(self._entry, row))).hex(), *[part.hex() for part in parts]]
        return [None if value is None else write(value) for write, value in zip(self._printers, row, strict=True)]


def identity(key: list[Any]) -> bytes:
    """Returns the bytes that identify the row with this key in a backup."""
    return msgspec.msgpack.encode([value if value != 0 else 0 for value in key])  # -0.0 and 0.0 are the same key


def _sequence_texts(state: SequenceState) -> list[str | None]:
    return [str(state.last_value), str(int(state.is_called))]


def _printer(type: str) -> types.Converter:
    """Returns the function that gives a value its text for a backup.

    Equal values must get the same text, because a restore compares the texts that it reads back.
    """
    if type in types.FLOATS:
        return lambda value: str(float(value))
    return (lambda value: str(int(value))) if type == BOOLEAN else types.printer(type)


def parser(type: str) -> types.Converter:
    """Returns the function that gives a text of a backup its value again."""
    if type in types.FLOATS:
        return lambda text: doubles.stored(float(text))
    return int if type == BOOLEAN else types.parser(type)
