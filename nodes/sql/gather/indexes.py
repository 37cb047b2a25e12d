"""Lays out an index as a table of its own, which is sharded by its first key.

So an index needs no rules of its own: its entries are replicated, locked and read at a snapshot like all rows.

    k0 … kn   the keys, as bytes that sort like the values, with NULL last
    tie       the key of the indexed row, or b"" if no other row may have the same keys
    p0 … pm   the key of the indexed row

The primary key is (k0 … kn, tie). So the engine itself refuses a duplicate in a unique index.

An *inverted* index (GIN) also has one entry for each row, but that is on the shard of its row:

    p0 … pm   the key of the indexed row
    digest    a hash of the tokens
    tokens    the tokens of all keys (tokens.py)

Its primary key is (p0 … pm, digest), so an entry never changes. Each replica derives its postings from the entries
(nodes/storage/sqlite/postings.py).

A user's routine may give other results later, so the keys that it has computed are never computed again. The entry is
deleted by its *pointer* (p0 … pm) instead, which each shard can search (changes.py, nodes/storage/sqlite/layout.py).
"""

from __future__ import annotations

from collections.abc import Sequence
from hashlib import blake2b
from typing import Any

from msgspec.structs import replace

from nodes.sql import keys
from nodes.sql.gather import tokens
from nodes.sql.gather.rows import Row
from nodes.sql.schema import BYTEA, TEXT, ColumnDef, ConstraintTiming, IndexDef, TableDef
from nodes.sql.values import collations, types
from txstore.protocol.requests import Value

# Each key begins with one of these bytes, so that NULL sorts after all values.
VALUE = b"\1"
NULL = b"\2"
POINTER = b"\3"  # no entry has this one; see `pointer_lock`
DIGEST_BYTES = 12


def laid_out(index: TableDef, table: TableDef) -> TableDef:
    """Returns an index of this table with the columns and the keys by which it is stored, as the module's docstring
    lists them.
    """
    index_keys = detail_of(index).keys
    pointer = [
        ColumnDef(f"p{number}", table.columns[column].type, True) for number, column in enumerate(table.primary_key)
    ]
    if index_keys[0].tokens is None:
        names = [*(f"k{number}" for number in range(len(index_keys))), "tie"]
        columns = (*(ColumnDef(name, BYTEA, True) for name in names), *pointer)
        return replace(index, columns=columns, primary_key=tuple(range(len(names))))
    columns = (*pointer, ColumnDef("digest", BYTEA, True), ColumnDef("tokens", TEXT, True))
    shard_by = tuple([table.primary_key.index(column) for column in table.shard_by])
    return replace(index, columns=columns, primary_key=tuple(range(len(pointer) + 1)), shard_by=shard_by)


def detail_of(index: TableDef) -> IndexDef:
    assert isinstance(index.detail, IndexDef), "the entry is an index"
    return index.detail


def encode(type: str, compared: Value) -> bytes:
    """Encodes one key of an entry. The value must already be in its comparable form (`types.comparable`), which is a
    text for the types that keys.py lacks.
    """
    return NULL if compared is None else VALUE + keys.encode((type if type in keys.TYPES else TEXT,), (compared,))


def display_values(index: IndexDef, parts: Sequence[bytes]) -> list[Value]:
    """Returns the client's values of the first keys of an entry. A key that does not keep its value is shown as "?"."""

    def value(type: str, part: bytes) -> Value:
        if part == NULL:
            return None
        return (
            types.to_client(type, *keys.decode((type,), part[1:])) if index.is_lossless and type in keys.TYPES else "?"
        )

    return [value(key.type, part) for key, part in zip(index.keys, parts, strict=False)]


def entry(index: TableDef, values: Sequence[Value], row_key: Sequence[Value]) -> Row:
    """Returns the entry for the row with this key, whose index keys have these values."""
    detail = detail_of(index)
    if index.is_inverted:
        return entry_with_parts(index, [tokens.of_row(detail.keys, values).encode()], row_key)
    parts = [
        encode(key.type, collations.fold(key.folding, value) if key.folding else types.comparable(key.type, value))
        for key, value in zip(detail.keys, values, strict=True)
    ]
    return entry_with_parts(index, parts, row_key)


def entry_with_parts(index: TableDef, parts: Sequence[bytes], row_key: Sequence[Value]) -> Row:
    """Returns the entry for the row with this key, whose index keys are already encoded as `parts`."""
    if index.is_inverted:
        return [*row_key, blake2b(parts[0], digest_size=DIGEST_BYTES).digest(), parts[0].decode()]
    detail = detail_of(index)
    # Without a tie, the engine refuses a second entry with these keys. That would be wrong if different values can have
    # the same keys, or if the check is deferrable.
    is_enforced = is_unique(detail, parts) and detail.is_lossless and detail.timing == ConstraintTiming.IMMEDIATE
    key_suffix = (
        b"" if is_enforced else keys.encode([column.type for column in index.columns[len(parts) + 1 :]], row_key)
    )
    return [*parts, key_suffix, *row_key]


def parts_of(index: TableDef, index_entry: Row) -> list[bytes]:
    """Returns the `parts` from which `entry_with_parts` makes this entry."""
    return [index_entry[-1].encode()] if index.is_inverted else index_entry[: len(index.primary_key) - 1]


def has_tie(index: TableDef, index_entry: Sequence[Value]) -> bool:
    """Returns whether the entry's key includes that of its row, so that other rows may have the same values."""
    return index.is_inverted or bool(index_entry[len(detail_of(index).keys)])


def is_unique(index: IndexDef, parts: Sequence[bytes]) -> bool:
    """Returns whether at most one row may have these keys."""
    return index.is_unique and (index.nulls_are_equal or NULL not in parts)


def row_key(index: TableDef, index_entry: Row) -> tuple[Value, ...]:
    """Returns the primary key of the row to which an entry of the index points."""
    return tuple(_pointer_in(index, index_entry))


def key_columns(index: TableDef) -> list[int]:
    """Returns the positions of the columns that FOR KEY SHARE protects because of this index: all of a unique one that
    is neither partial nor on an expression.
    """
    detail = detail_of(index)
    columns = [key.column for key in detail.keys]
    is_key = detail.is_unique and not (detail.is_exclusion or detail.condition) and -1 not in columns
    return columns if is_key else []


def pointer_columns(index: TableDef) -> list[ColumnDef]:
    return _pointer_in(index, list(index.columns))


def _pointer_in(index: TableDef, items: list[Any]) -> list[Any]:
    return items[:-2] if index.is_inverted else items[len(index.primary_key) :]


def pointer_lock(index: TableDef, pointer: Sequence[Value]) -> bytes:
    """Returns the key prefix that stands for a row's entry in the locks of a shard, whatever its keys are."""
    encoded = keys.encode([column.type for column in pointer_columns(index)], pointer)
    return keys.encode([BYTEA], [POINTER + encoded])
