"""Packs rows for their way from the shards to PostgreSQL.

A shard packs all rows of a fragment into one JSON text, so that no event loop has to touch a single row. That text is
an array of rows, such as `[[1,"a"],[2,null]]`. A BYTEA is written in hex, and a float as a string where JSON lacks it.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from operator import itemgetter
from typing import Any

import msgspec

from nodes.sql import sizes
from nodes.sql.schema import BYTEA, ColumnDef, TableDef
from nodes.sql.values import doubles, types
from txstore.protocol.requests import Value

Row = list[Value]
PackedRows = list[bytes]
"""Each item holds some rows of the same table. A row may be in several items."""

_NARROW_ROW_BYTES = 16
_MAX_COUNTED_BYTES = 64 << 10
_decode = msgspec.json.Decoder(list[list[Any]]).decode


def pack_sql(table: TableDef, projection: tuple[int, ...], max_bytes: int) -> str:
    """Returns the engine's aggregate that packs rows, and fails beyond about `max_bytes`. If `projection` has
    positions, the other columns are NULL, except for the key."""
    columns = {
        position: column
        for position, column in enumerate(table.columns)
        if not projection or position in projection or position in table.primary_key
    }
    values = ", ".join(
        [_packed(columns[position]) if position in columns else "NULL" for position in range(len(table.columns))]
    )
    return f"json_group_array(json_array({values})) FILTER (WHERE {sizes.byte_limit_sql(columns.values(), max_bytes)})"


def last_key(table: TableDef, packed: str) -> str:
    """Returns the engine's expression that packs the last of the `packed` rows again, with nothing but its key. The
    next page of a scan begins after that key.
    """
    values = [
        f"{packed} -> '$[#-1][{position}]'" if position in table.primary_key else "NULL"
        for position in range(len(table.columns))
    ]
    return f"CAST(json_array(json_array({', '.join(values)})) AS BLOB)"


def pack_row_sql(table: TableDef) -> str:
    """Returns the engine's expression that packs one row with all its columns."""
    return f"json_array({', '.join([_packed(column) for column in table.columns])})"


def _packed(column: ColumnDef) -> str:
    name = column.sql
    if column.type == BYTEA:
        return f"CASE WHEN {name} IS NOT NULL THEN hex({name}) END"
    if column.type in types.FLOATS:  # JSON has neither -0 nor infinity
        return f"CASE WHEN abs({name}) IN (0, 9e999) THEN pg_double_to_text({name}) ELSE {name} END"
    return name


def unpack(table: TableDef, packed: Iterable[bytes]) -> list[Row]:
    """Decodes packed rows to the engine's form. Returns each row once, sorted by `in_key_order`."""
    rows = [row for piece in packed for row in _decode(piece)]
    for position, column in enumerate(table.columns):
        if column.type == BYTEA or column.type in types.FLOATS:
            for row in rows:
                if (value := row[position]) is not None:
                    row[position] = bytes.fromhex(value) if column.type == BYTEA else doubles.stored(float(value))
    return in_key_order(table, rows)


def in_key_order(table: TableDef, rows: list[Row]) -> list[Row]:
    """Returns each row once, sorted by primary key. Of two with the same key, the later one counts.

    A key with a float may mix numbers with the text 'NaN'. Such keys are sorted by their `repr`, which gives a fixed
    order, but not that of their values.
    """
    if len(rows) < 2:
        return rows
    key_of = itemgetter(*table.primary_key)
    by_key = {key_of(row): row for row in rows}
    has_floats = any(table.columns[position].type in types.FLOATS for position in table.primary_key)  # NaN is a text
    return [by_key[key] for key in sorted(by_key, key=repr if has_floats else None)]


def max_count(packed: Iterable[bytes]) -> int:
    """Returns at least the number of rows, without decoding them. It counts the separators `],[`, which a text may
    contain too.
    """
    return sum([piece.count(b"],[") + 1 for piece in packed])


def cost(packed: Sequence[bytes]) -> int:
    """Estimates the work of handling these rows, in bytes, as the `size` of a computation (steps.py).

    Python spends its time for each row, while C decodes the bytes of long values quickly. So a row counts as
    _NARROW_ROW_BYTES plus an eighth of its size, but never as more than its size. Beyond _MAX_COUNTED_BYTES, the rows
    are not counted, and the plain size is returned.
    """
    size = sum(map(len, packed))
    return size if size > _MAX_COUNTED_BYTES else min(size, _NARROW_ROW_BYTES * max_count(packed) + size // 8)


def pack(rows: Sequence[Row]) -> bytes:
    """Packs rows in the engine's form as a shard would."""
    return msgspec.json.encode([[_as_json(value) for value in row] for row in rows])


def _as_json(value: Value) -> Value:
    if isinstance(value, bytes):
        return value.hex()
    return repr(value) if isinstance(value, float) else value


def key_of(table: TableDef, row: Row) -> tuple[Value, ...]:
    return tuple([row[position] for position in table.primary_key])
