"""Maps the store's names of types to PostgreSQL's object ids, which psycopg lists.

The nodes tell the ids of users' own types, and of row types.
"""

from functools import lru_cache
from typing import NamedTuple

from psycopg.postgres import types as pg_types

from txstore.protocol.requests import Column, Result

TEXT = 25
TEXTS = 1009
VOID = 2278
MAX_DEPTH = 8  # of types within types, for the binary format
ARRAY, BASE, COMPOSITE, DOMAIN, ENUM = "abcde"  # only extensions have base types
SIZES = {
    16: 1, 18: 1, 19: 64, 20: 8, 21: 2, 23: 4, 26: 4, 700: 4, 701: 8, 1082: 4, 1083: 8, 1114: 8, 1184: 8, 1186: 16,
    1266: 12, 2950: 16,
}  # fmt: skip
ELEMENTS = {each.array_oid: each.oid for each in pg_types if each.array_oid}
NAMES = {each.oid: each.name.strip('"') for each in pg_types}

_ALIASES = {"int": "int4"}
_UNLISTED = {"VOID": VOID, "ANYARRAY": 2277}


class UserType(NamedTuple):
    """`parts` are the ids of an ARRAY's elements, of a COMPOSITE's fields, or of a DOMAIN's base type."""

    sql: str
    kind: str
    parts: list[int]
    may_change: bool


def oid_of(column: Column) -> int:
    return column.type_id or _oid_by_name(column.type)


def of_parameters(described: Result) -> list[int]:
    """Returns the ids of the types that the store has found for a statement's parameters."""
    found = described.description
    assert found is not None, "the statement was described"
    return [found.type_ids.get(at) or _oid_by_name(type) for at, type in enumerate(found.parameters)]


@lru_cache(maxsize=1024)
def _oid_by_name(type: str) -> int:
    name = type.removesuffix("[]").lower()
    found = pg_types.get(_ALIASES.get(name, name)) if type.isupper() else None  # only built-in types are in upper case
    if type.endswith("[]"):
        return TEXTS if found is None else found.array_oid
    return _UNLISTED.get(type, TEXT) if found is None else found.oid


def cast_to(oid: int) -> str:
    """Returns the SQL for a built-in type, or "". Without quotes, `char` and `bit` would mean a length of one."""
    if oid in ELEMENTS:
        return f'"{NAMES[ELEMENTS[oid]]}"[]'
    return f'"{NAMES[oid]}"' if oid in NAMES else ""
