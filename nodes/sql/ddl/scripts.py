"""Gives a script that PostgreSQL accepts to the two kinds of entries that are stored without one.

These are the system table that lists all tables, and a view with a CYCLE clause, whose printed form PostgreSQL refuses.
"""

from __future__ import annotations

import re

from msgspec.structs import replace

from nodes.sql.schema import SYSTEM_TABLE, EntryKind, TableDef
from txstore.protocol.quoting import quote

_STRING = "(?:'[^']*')+"
# The first two alternatives skip quoted names and strings.
_CYCLE_MARKS = re.compile(rf'"[^"]*"|{_STRING}| TO ({_STRING})::([\w ]+?) DEFAULT ({_STRING})::\2 USING ')


def with_loadable_script(entry: TableDef) -> TableDef:
    """Returns the entry as the embedded database and backups need it."""
    if entry.id == SYSTEM_TABLE.id:  # each replica of s0 defines it without PostgreSQL
        sql_name = f"public.{quote(entry.name)}"
        columns = ", ".join(f"{quote(column.name)} {column.type} NOT NULL" for column in entry.columns)
        script = f'CREATE TABLE {sql_name} ({columns}, PRIMARY KEY ("name"))'
        return replace(entry, short_name=entry.name, sql_name=sql_name, script=script)
    # The store refuses a new view whose script cannot be loaded (nodes/postgres/ddl/reloading.py), but a restore may
    # bring one.
    if entry.kind == EntryKind.VIEW and " CYCLE " in entry.script:
        return replace(entry, script=_CYCLE_MARKS.sub(_without_casts, entry.script))
    return entry


def _without_casts(match: re.Match[str]) -> str:
    """Rewrites `TO 'y'::text DEFAULT 'n'::text` as `TO text 'y' DEFAULT text 'n'`.

    PostgreSQL prints the marks of CYCLE with casts, which it does not accept there.
    """
    return match.expand(r" TO \2 \1 DEFAULT \2 \3 USING ") if match[1] else match[0]
