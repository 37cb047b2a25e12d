"""Words the DETAIL of a duplicate key, from which libraries such as Sequelize learn which field is taken.

As in PostgreSQL, only a role that may read the key gets it (`Roles.may_see_key`). The planner decides that, and the
shard or the check that finds the duplicate calls `detail_of`.

*Left out*: keys that do not keep their values, which are NUMERIC in an index, and texts that are compared without
their case or their accents. Their errors have no DETAIL.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

from nodes.sql import keys
from nodes.sql.gather import indexes
from nodes.sql.schema import IndexDef, IndexKey, TableDef, quote
from nodes.sql.values.text_format import format_rows
from txstore.errors import truncate_message
from txstore.protocol.requests import Value

# An index stores an enum or the like as its text. PostgreSQL prints a user's own cast with more parentheses.
_STORED_AS_TEXT = re.compile(r"\((.*)\)::text", re.S)


def detail_of(entry: TableDef, key: Sequence[Value]) -> dict[str, str]:
    """Returns what an error's `detail` says about this primary key of a table or of an index's entry."""
    if isinstance(entry.detail, IndexDef):
        index_keys = entry.detail.keys
        if any(index_key.folding or index_key.type not in keys.TYPES for index_key in index_keys):
            return {}
        names = [_key_name(index_key) for index_key in index_keys]
        types = [index_key.type for index_key in index_keys]
        values = [_stored_value(type, part) for type, part in zip(types, key, strict=False)]
    else:
        columns = [entry.columns[position] for position in entry.primary_key]
        names = [_column_name(entry, column.name) for column in columns]
        types = [column.type for column in columns]
        values = list(key)
    (texts,) = format_rows([values], types, "")
    shown = ", ".join(["null" if text is None else text for text in texts])
    return {"more": truncate_message(f"Key ({', '.join(names)})=({shown}) already exists.")}


def _key_name(key: IndexKey) -> str:
    match = _STORED_AS_TEXT.fullmatch(key.expression)
    return key.expression if match is None else match[1]


def _column_name(table: TableDef, name: str) -> str:
    """Returns the name as PostgreSQL has written it in the table's script: in quotes only if it needs them."""
    return quote(name) if f"{quote(name)} " in table.script else name


def _stored_value(type: str, part: bytes) -> Value:
    return None if part == indexes.NULL else keys.decode((type,), part[len(indexes.VALUE) :])[0]
