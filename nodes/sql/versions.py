"""Converts the catalog's entries and their rows to the form that backups hold (txstore/protocol/versions.py)."""

from __future__ import annotations

from typing import Any

import msgspec

from nodes.sql import sequences
from nodes.sql.ddl.scripts import with_loadable_script
from nodes.sql.gather import indexes
from nodes.sql.schema import BOOLEAN, INDEX, SEQUENCE, TABLE, DatabaseDef, IndexDef, SequenceState, TableDef
from nodes.sql.values import doubles, types
from txstore.protocol.requests import SchemaObject
from txstore.protocol.versions import DefinitionVersion, RowVersion, StoredColumn


def schema_object(stored: TableDef) -> SchemaObject:
    entry = with_loadable_script(stored)
    kind = "primary key" if isinstance(entry.detail, IndexDef) and entry.detail.is_primary else entry.kind
    has_shard_key = entry.kind == TABLE and not entry.has_hidden_key
    shard_by = [entry.columns[at].name for at in entry.shard_by] if has_shard_key else []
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
    )


def definition_version(entry: TableDef, ts: int, is_dropped: bool) -> DefinitionVersion:
    return DefinitionVersion(ts, schema_object(entry), _stored_columns(entry), bool(entry.job_id), is_dropped)


def _stored_columns(entry: TableDef) -> list[StoredColumn]:
    if entry.kind == SEQUENCE:
        last_value, is_called = _sequence_texts(sequences.initial(entry))
        return [StoredColumn("last_value", 0, last_value), StoredColumn("is_called", 1, is_called)]
    if entry.kind == INDEX:
        may_call_routine = entry.calls_routine or entry.detail is None  # the staged index of a copy does not tell
        has_rows = len(entry.primary_key) > 1
        return [StoredColumn("keys", 1, None)] if may_call_routine and has_rows else []
    return [
        StoredColumn(each.name, at, None if each.missing_value is None else _printer(each.type)(each.missing_value))
        for at, each in enumerate(entry.columns)
        if entry.kind == TABLE and not each.is_hidden
    ]


class RowConverter:
    """Converts the rows of one table, index or sequence."""

    def __init__(self, entry: TableDef) -> None:
        self._entry = entry
        self._printers = [_printer(each.type) for each in entry.columns]

    def version(self, ts: int, key: list[Any], row: list[Any] | None) -> RowVersion:
        return RowVersion(self._entry.id, _identity(key), ts, None if row is None else self._texts(row))

    def _texts(self, row: list[Any]) -> list[str | None]:
        if self._entry.kind == SEQUENCE:
            return _sequence_texts(sequences.from_row(row[1:]))
        if self._entry.kind == INDEX:
            parts = row[: len(self._entry.primary_key) - 1]
            return [_identity(list(indexes.row_key(self._entry, row))).hex(), *[part.hex() for part in parts]]
        return [None if each is None else write(each) for write, each in zip(self._printers, row, strict=True)]


def _identity(key: list[Any]) -> bytes:
    return msgspec.msgpack.encode([each if each != 0 else 0 for each in key])  # the key -0 is the key 0


def _sequence_texts(state: SequenceState) -> list[str | None]:
    return [str(state.last_value), str(int(state.is_called))]


def _printer(type: str) -> types.Converter:
    """Equal values must get the same text, because a restore compares the texts that it reads back."""
    if type in types.FLOATS:
        return lambda value: str(float(value))
    return (lambda value: str(int(value))) if type == BOOLEAN else types.printer(type)


def parser(type: str) -> types.Converter:
    """Returns the function that gives a text of a backup its value again."""
    if type in types.FLOATS:
        return lambda text: doubles.stored(float(text))
    return int if type == BOOLEAN else types.parser(type)
