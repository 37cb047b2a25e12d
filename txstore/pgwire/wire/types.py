"""Maps the store's names of types to PostgreSQL's object ids, which psycopg lists.

The ids of users' own types are different in each mirror, so clients see these types as TEXT.
"""

from __future__ import annotations

from functools import lru_cache

from psycopg.postgres import types as known

TEXT, TEXTS, VOID = 25, 1009, 2278
SIZES = {16: 1, 18: 1, 19: 64, 20: 8, 21: 2, 23: 4, 26: 4, 700: 4, 701: 8, 1082: 4, 1083: 8, 1114: 8, 1184: 8, 2950: 16}
ELEMENTS = {each.array_oid: each.oid for each in known if each.array_oid}
NAMES = {each.oid: each.name.strip('"') for each in known}

_ALIASES = {"int": "int4"}


@lru_cache(maxsize=1024)
def oid_of(type: str) -> int:
    name = type.removesuffix("[]").lower()
    found = known.get(_ALIASES.get(name, name)) if type.isupper() else None  # only built-in types are in upper case
    if type.endswith("[]"):
        return TEXTS if found is None else found.array_oid
    return VOID if type == "VOID" else TEXT if found is None else found.oid


def cast_to(oid: int) -> str:
    """Returns the SQL for a built-in type, or "". Without quotes, `char` and `bit` would mean a length of one."""
    if oid in ELEMENTS:
        return f'"{NAMES[ELEMENTS[oid]]}"[]'
    return f'"{NAMES[oid]}"' if oid in NAMES else ""
