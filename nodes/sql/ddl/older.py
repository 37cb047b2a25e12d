"""Describes a table of version 0.2.0, whose entry has no script, so that the mirror can hold it."""

from __future__ import annotations

import re

import msgspec

from nodes.sql import types
from nodes.sql.schema import BIGINT, INT, TEXT, CheckDef, ColumnDef, TableDef, literal, quote

_WORD = re.compile(r"""'[^']*'|"(?:[^"]|"")*"|\w+|\S""")
_SHARED = re.compile(r"""['"].*|\d+|[()<>=,-]|AND|OR|NOT|IS|NULL|IN|BETWEEN""", re.S)


def described_for_mirror(table: TableDef) -> TableDef:
    """A CHECK that means the same in PostgreSQL becomes known to it. The engine alone enforces the others."""
    key = ", ".join(quote(table.columns[at].name) for at in table.primary_key)
    checks = [
        f"CONSTRAINT {quote(each.name)} CHECK ({each.expression})" for each in table.checks if _is_shared(table, each)
    ]
    parts = [*map(_column, table.columns), f"PRIMARY KEY ({key})", *checks]
    sql_name = f"public.{quote(table.name)}"
    script = f"CREATE TABLE {sql_name} ({', '.join(parts)})"
    return msgspec.structs.replace(table, word=table.name, sql_name=sql_name, script=script)


def _column(column: ColumnDef) -> str:
    words = [quote(column.name), column.type, *(["NOT NULL"] if column.not_null else [])]
    if column.default_is_now:
        words.append("DEFAULT now()")
    elif column.default is not None:
        words.append(f"DEFAULT {literal(types.printer(column.type)(column.default))}")
    return " ".join(words)


def _is_shared(table: TableDef, check: CheckDef) -> bool:
    """Accepts only plain comparisons of integer and text columns."""
    others = {quote(column.name) for column in table.columns if column.type not in (INT, BIGINT, TEXT)}
    words = _WORD.findall(check.expression)
    is_plain = all(_SHARED.fullmatch(word) for word in words) and not others & set(words)
    is_condition = any(word[0] == '"' for word in words)
    return is_plain and is_condition and not re.search(r"""IS (?!NULL|NOT NULL)|["\d)] -""", check.expression)
