"""Adapts the SQL of lookups that ignore case, of tablespaces, and of `flush`."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from django.db import DatabaseError
from django.db.backends.postgresql import operations

UNICODE = "COLLATE pg_c_utf8"  # under the store's own collation, UPPER changes only ASCII letters
CASE_INSENSITIVE = ("iexact", "icontains", "istartswith", "iendswith")

_DELETE = "DELETE FROM"
_FOREIGN_KEYS = """SELECT parent.relname, child.relname FROM pg_constraint
    JOIN pg_class AS parent ON parent.oid = confrelid JOIN pg_class AS child ON child.oid = conrelid
WHERE pg_table_is_visible(parent.oid) AND pg_table_is_visible(child.oid) ORDER BY 1, 2"""


class DatabaseOperations(operations.DatabaseOperations):
    def lookup_cast(self, lookup_type: str, internal_type: str | None = None) -> str:
        if internal_type in ("IPAddressField", "GenericIPAddressField"):
            return super().lookup_cast(lookup_type, internal_type)
        if lookup_type in CASE_INSENSITIVE:
            return f"UPPER(%s::text {UNICODE})"
        return f"%s::text {UNICODE}" if lookup_type == "iregex" else super().lookup_cast(lookup_type, internal_type)

    def tablespace_sql(self, tablespace: str, inline: bool = False) -> str:
        return ""

    def sql_flush(
        self, style: Any, tables: Sequence[str], *, reset_sequences: bool = False, allow_cascade: bool = False
    ) -> list[str]:
        """Uses DELETE unless sequences must restart, as after each TransactionTestCase. TRUNCATE is a schema change,
        after which the nodes must analyse every statement again."""
        if reset_sequences or not tables:
            return super().sql_flush(style, tables, reset_sequences=reset_sequences, allow_cascade=allow_cascade)
        targets = [each for each in self._children_first(tables) if allow_cascade or each in tables]
        return [f"{style.SQL_KEYWORD(_DELETE)} {style.SQL_FIELD(self.quote_name(each))};" for each in targets]

    def _children_first(self, tables: Sequence[str]) -> list[str]:
        """Returns the tables and all that refer to them. Except in cycles, each comes after those that refer to it."""
        children: dict[str, list[str]] = {}
        with self.connection.cursor() as cursor:
            cursor.execute(_FOREIGN_KEYS)
            for parent, child in cursor.fetchall():
                children.setdefault(parent, []).append(child)
        found: dict[str, None] = {}

        def add(table: str) -> None:
            for child in children.pop(table, ()):
                add(child)
            found[table] = None

        for table in tables:
            add(table)
        return list(found)

    def execute_sql_flush(self, sql_list: list[str]) -> None:
        """Truncates after all if DELETE fails, as it does for very wide rows or a cycle of immediate foreign keys."""
        if all(sql.startswith(_DELETE) for sql in sql_list):
            with suppress(DatabaseError):
                super().execute_sql_flush(sql_list)
                return
            sql_list = [f"TRUNCATE {', '.join(sql.removeprefix(_DELETE).removesuffix(';') for sql in sql_list)}"]
        super().execute_sql_flush(sql_list)
