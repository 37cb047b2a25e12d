"""Converts the three forms of a schema change that only version 0.2.0 has written into a `PrepareTxn`.

The data of 0.4.0 and 0.5.0 may still have them, because a quiet shard keeps its last entries for ever, and a new
replica may apply them all. An entry is converted only after it has failed to decode, so no other code sees these forms.
"""

from __future__ import annotations

import msgspec

from nodes.sql.schema import Change, TableDef

PREPARE_TAG = 40
DDL_FIELD = 7  # the position of `PrepareTxn.ddl`, not counting the tag


class CreateTable(msgspec.Struct, array_like=True, tag=1):
    """Creates one table."""

    table: TableDef


class AddColumns(msgspec.Struct, array_like=True, tag=2):
    """Replaces a table's definition with `table`, whose last `added` columns are new."""

    table: TableDef
    added: int


class DropTable(msgspec.Struct, array_like=True, tag=3):
    """Drops one table, which leads to the catalog `version`."""

    table_id: int
    version: int


OldDdl = CreateTable | AddColumns | DropTable


def converted_prepare(data: bytes) -> bytes | None:
    """Returns an encoded `PrepareTxn` with a `Change` in place of its old form, or None if the data is another entry.

    Raises msgspec.ValidationError if it is no entry, or if its schema change has none of these forms.
    """
    entry = msgspec.msgpack.decode(data, type=list)
    fields = entry[1:]
    if len(fields) <= DDL_FIELD or entry[0] != PREPARE_TAG:
        return None
    old = msgspec.convert(fields[DDL_FIELD], OldDdl)
    if isinstance(old, DropTable):
        fields[DDL_FIELD] = Change(old.version, dropped=(old.table_id,))
    else:
        fields[DDL_FIELD] = Change(old.table.version, put=(old.table,))
    return msgspec.msgpack.encode([PREPARE_TAG, *fields])
