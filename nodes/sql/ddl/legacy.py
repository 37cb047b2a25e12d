"""Adapts the entries that version 0.2.0 and early builds of 0.3.0 have stored, so that the embedded database can use
them."""

from __future__ import annotations

import re

import msgspec

from nodes.sql.schema import BIGINT, INT, SEQUENCE, TEXT, VIEW, CheckDef, ColumnDef, IndexDef, TableDef, literal, quote
from nodes.sql.values import types

_TOKEN = re.compile(r"""'[^']*'|"(?:[^"]|"")*"|\w+|\S""")
_PORTABLE = re.compile(r"""['"].*|\d+|[()<>=,-]|AND|OR|NOT|IS|NULL|IN|BETWEEN""", re.S)
_STRING = "(?:'[^']*')+"
_CYCLE_MARKS = re.compile(rf'"[^"]*"|{_STRING}| TO ({_STRING})::([\w ]+?) DEFAULT ({_STRING})::\2 USING ')


def upgrade_entry(entry: TableDef) -> TableDef:
    """Returns a stored entry in today's form."""
    if not entry.sql_name:
        return _with_script(entry)
    if entry.kind == VIEW and " CYCLE " in entry.script:
        return msgspec.structs.replace(entry, script=_CYCLE_MARKS.sub(_without_casts, entry.script))
    if entry.kind == SEQUENCE and entry.depends_on[1:] and entry.depends_on[1].startswith(entry.depends_on[0]):
        return msgspec.structs.replace(entry, depends_on=entry.depends_on[::-1])  # its schema stood before its table
    keys = entry.detail.keys if isinstance(entry.detail, IndexDef) and not entry.detail.is_unique else ()
    if keys and (keys[0].column, keys[0].type) == (-1, INT) and " USING hash (" in entry.script:
        # It has taken any expression for an INT, so its rows are useless. Like a GIN index, it goes on without any.
        return msgspec.structs.replace(entry, detail=IndexDef())
    return entry


def may_be_unreadable(type: str) -> bool:
    """Returns whether stored texts of this type may be cut off, or name an object that is ambiguous or gone."""
    return type.startswith(("BOX", "REG", "PG_"))


def _without_casts(found: re.Match[str]) -> str:
    """PostgreSQL prints the marks of CYCLE with casts, which it does not accept there."""
    return found.expand(r" TO \2 \1 DEFAULT \2 \3 USING ") if found[1] else found[0]


def _with_script(table: TableDef) -> TableDef:
    """Describes a table of version 0.2.0. A CHECK that means the same in PostgreSQL becomes known to it. The engine
    alone enforces the others."""
    key = ", ".join(quote(table.columns[at].name) for at in table.primary_key)
    checks = [
        f"CONSTRAINT {quote(each.name)} CHECK ({each.expression})" for each in table.checks if _is_portable(table, each)
    ]
    parts = [*map(_column, table.columns), f"PRIMARY KEY ({key})", *checks]
    sql_name = f"public.{quote(table.name)}"
    script = f"CREATE TABLE {sql_name} ({', '.join(parts)})"
    return msgspec.structs.replace(table, short_name=table.name, sql_name=sql_name, script=script)


def _column(column: ColumnDef) -> str:
    parts = [quote(column.name), column.type, *(["NOT NULL"] if column.not_null else [])]
    if column.default_is_now:
        parts.append("DEFAULT now()")
    elif column.default is not None:
        parts.append(f"DEFAULT {literal(types.printer(column.type)(column.default))}")
    return " ".join(parts)


def _is_portable(table: TableDef, check: CheckDef) -> bool:
    """Accepts only plain comparisons of integer and text columns."""
    others = {quote(column.name) for column in table.columns if column.type not in (INT, BIGINT, TEXT)}
    parts = _TOKEN.findall(check.expression)
    is_plain = all(_PORTABLE.fullmatch(token) for token in parts) and not others & set(parts)
    is_condition = any(token[0] == '"' for token in parts)
    return is_plain and is_condition and not re.search(r"""IS (?!NULL|NOT NULL)|["\d)] -""", check.expression)
