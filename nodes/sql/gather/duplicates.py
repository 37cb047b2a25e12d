"""Words the DETAIL of a duplicate key, from which libraries such as Sequelize learn which field is taken.

As in PostgreSQL, only a role that may read the key gets it (`Roles.may_see_key`). The planner decides that, and the
shard or the check that finds the duplicate calls `detail_of`.

The entries of an index do not keep the value of a NUMERIC, nor that of a text which is compared without its case or its
accents. So the gateway sends these values along with the entries (`shown_values`).

*Left out*: such keys in a deferrable index, or in one with an expression. Their errors have no DETAIL.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

from nodes.sql import keys
from nodes.sql.gather import indexes
from nodes.sql.gather.rows import Row
from nodes.sql.schema import IndexDef, IndexKey, TableDef
from nodes.sql.values.text_format import format_rows
from txstore.errors import truncate_message
from txstore.protocol.quoting import quote
from txstore.protocol.requests import Value

# An index stores an enum or the like as its text. PostgreSQL prints a user's own cast with more parentheses.
_STORED_AS_TEXT = re.compile(r"\((.*)\)::text", re.S)


def detail_of(entry: TableDef, key: Sequence[Value], shown_values: dict[bytes, str] | None = None) -> dict[str, str]:
    """Returns what an error's `detail` says about this primary key of a table or of an index's entry."""
    if isinstance(entry.detail, IndexDef):
        index_keys = entry.detail.keys
        names = [_key_name(index_key) for index_key in index_keys]
        if not loses_values(entry):
            types = [index_key.type for index_key in index_keys]
            shown = _joined([_stored_value(type, part) for type, part in zip(types, key, strict=False)], types)
        elif shown_values and (encoded := b"".join(key[: len(index_keys)])) in shown_values:
            shown = shown_values[encoded]
        else:
            return {}
    else:
        columns = [entry.columns[position] for position in entry.primary_key]
        names = [_column_name(entry, column.name) for column in columns]
        shown = _joined(list(key), [column.type for column in columns])
    return {"more": truncate_message(f"Key ({', '.join(names)})=({shown}) already exists.")}


def loses_values(entry: TableDef) -> bool:
    """Returns whether this is a unique index from whose entries the values of its keys cannot be read."""
    index = entry.detail
    if not isinstance(index, IndexDef) or not index.is_unique:
        return False
    return any(key.folding or key.type not in keys.TYPES for key in index.keys)


def shown_values(
    index: TableDef, entries: list[Row], table: TableDef, rows: dict[tuple[Value, ...], Row]
) -> dict[bytes, str] | None:
    """Returns the values of these entries as a DETAIL shows them, by their encoded keys, or None if a key of the index
    is an expression. `rows` has the new rows of the `table` by their primary keys.
    """
    by_name = {name: position for position in table.visible for name in _spellings(table.columns[position].name)}
    names = [_key_name(key) for key in indexes.detail_of(index).keys]
    if not all(name in by_name for name in names):
        return None
    positions = [by_name[name] for name in names]
    types = [table.columns[position].type for position in positions]
    shown = {}
    for entry in entries:
        row = rows.get(indexes.row_key(index, entry))
        if row is None:
            return None
        shown[b"".join(entry[: len(names)])] = truncate_message(_joined([row[at] for at in positions], types))
    return shown


def _spellings(name: str) -> list[str]:
    """Returns the ways in which PostgreSQL may write a column's name. Without quotes, none looks like an expression."""
    return [quote(name), name] if name.isidentifier() else [quote(name)]


def _joined(values: list[Value], types: list[str]) -> str:
    (texts,) = format_rows([values], types, "")
    return ", ".join(["null" if text is None else text for text in texts])


def _key_name(key: IndexKey) -> str:
    match = _STORED_AS_TEXT.fullmatch(key.expression)
    return key.expression if match is None else match[1]


def _column_name(table: TableDef, name: str) -> str:
    """Returns the name as PostgreSQL has written it in the table's script: in quotes only if it needs them."""
    return quote(name) if f"{quote(name)} " in table.script else name


def _stored_value(type: str, part: bytes) -> Value:
    return None if part == indexes.NULL else keys.decode((type,), part[len(indexes.VALUE) :])[0]
