"""Names the schemas that hold the temporary objects of SQL sessions (docs/architecture/sql.md#effects).

No user can create a schema whose name begins with `pg_`, and tools leave such schemas out. A session holds the named
lock of its schema for as long as it lives.
"""

from __future__ import annotations

import re

from txstore.protocol.namespaces import local_name

ALIAS = "pg_temp"  # a session's name for its own schema
_SCHEMA = re.compile(r"pg_temp[0-9]{18}(?=\.|$)")


def schema_of(name: str) -> str:
    """Returns the temporary schema that has this name, or that holds the entry with this name, or else ""."""
    match = _SCHEMA.match(local_name(name)) if ALIAS in name else None
    return match[0] if match else ""


def on_path(own: str, path: tuple[str, ...]) -> tuple[str, ...]:
    """Returns the search path with the session's `own` temporary schema, or "" for none, in the place of ALIAS.

    Unless ALIAS comes later in the path, that schema is also put in front, where it serves only to find objects.
    Temporary schemas that the path names directly are left out. If `own` is T:

        (public)            becomes  (T, public)
        (public, pg_temp)   becomes  (public, T)
        (pg_temp, public)   becomes  (T, T, public)
    """
    schemas = [own if schema == ALIAS else schema for schema in path if not schema_of(schema)]
    return tuple(filter(None, schemas if ALIAS in path[1:] else [own, *schemas]))


def lock_name(schema: str) -> str:
    """Returns the name of the lock that shows that the schema's session is alive."""
    return f"temporary:{schema}"


def drop_sql(schema: str) -> str:
    return f"DROP SCHEMA IF EXISTS {schema} CASCADE"
