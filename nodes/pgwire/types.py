"""Maps the store's names of types to PostgreSQL's object ids (oids), by which the protocol names a type.

psycopg lists the ids of the built-in types. The ids of users' own types, and of row types, come from the nodes with
each result.
"""

from enum import StrEnum
from functools import lru_cache
from typing import NamedTuple

from psycopg.postgres import types as pg_types

from txstore.protocol.requests import Column, Result

TEXT = 25
TEXTS = 1009  # text[]
VOID = 2278
RECORD = 2249
RECORDS = 2287  # record[]
MAX_DEPTH = 8  # of types within types, for the binary format
# This has the size in bytes of the built-in types with a fixed length, by oid, as RowDescription reports it.
SIZES = {
    16: 1, 18: 1, 19: 64, 20: 8, 21: 2, 23: 4, 26: 4, 700: 4, 701: 8, 1082: 4, 1083: 8, 1114: 8, 1184: 8, 1186: 16,
    1266: 12, 2950: 16,
}  # fmt: skip
# This maps the oid of each array type to that of its elements.
ELEMENTS = {info.array_oid: info.oid for info in pg_types if info.array_oid}
NAMES = {info.oid: info.name.strip('"') for info in pg_types}

_ALIASES = {"int": "int4"}
_UNLISTED = {"VOID": VOID, "ANYARRAY": 2277, "PG_SNAPSHOT": 5038, "PG_SNAPSHOT[]": 5039}  # psycopg lacks these


class TypeKind(StrEnum):
    """The kind of a `UserType`. Except for ARRAY, the values are the letters of `pg_type.typtype`."""

    ARRAY = "a"
    BASE = "b"  # only extensions have base types
    COMPOSITE = "c"
    DOMAIN = "d"
    ENUM = "e"
    MULTIRANGE = "m"
    PSEUDO = "p"
    RANGE = "r"


class UserType(NamedTuple):
    """The definition of a type that is not built in, as far as casts and the binary format need it.

    `sql` is its name in SQL. `parts` are the ids of an ARRAY's elements, of a COMPOSITE's fields, or of a DOMAIN's base
    type. Only the row type of a table or a view, and an array of that, `may_change` under the same id.
    """

    sql: str
    kind: TypeKind
    parts: list[int]
    may_change: bool


def oid_of(column: Column) -> int:
    return column.type_id or _oid_by_name(column.type)


def layout_id_of(column: Column, records: dict[int, UserType]) -> int:
    """Returns the id under which the binary format finds the layout of a column's values.

    That is the column's oid, except for anonymous records, which all share one. So each gets a negative id, under
    which this adds its definition to `records`.
    """
    if not column.fields:
        return oid_of(column)
    parts = [layout_id_of(field, records) for field in column.fields]
    records[-len(records) - 1] = UserType("record", TypeKind.COMPOSITE, parts, may_change=False)
    if column.type.endswith("[]"):
        element = -len(records)
        records[element - 1] = UserType("record[]", TypeKind.ARRAY, [element], may_change=False)
    return -len(records)


def of_parameters(described: Result) -> list[int]:
    """Returns the ids of the types that the store has found for a statement's parameters."""
    description = described.description
    assert description is not None, "the statement was described"
    return [description.type_ids.get(index) or _oid_by_name(type) for index, type in enumerate(description.parameters)]


@lru_cache(maxsize=1024)
def _oid_by_name(type: str) -> int:
    """Returns the id of a type that the store calls `type`. An unknown type counts as text."""
    name = type.removesuffix("[]").lower()
    info = pg_types.get(_ALIASES.get(name, name)) if type.isupper() else None  # only built-in types are in upper case
    if type.endswith("[]"):
        return _UNLISTED.get(type, TEXTS) if info is None else info.array_oid
    return _UNLISTED.get(type, TEXT) if info is None else info.oid


def cast_to(oid: int) -> str:
    """Returns the SQL name of the built-in type `oid` for use in a cast, or "" for any other type.

    The name is in quotes, because without them `char` and `bit` would mean a length of one.
    """
    if oid in ELEMENTS:
        return f'"{NAMES[ELEMENTS[oid]]}"[]'
    return f'"{NAMES[oid]}"' if oid in NAMES else ""
