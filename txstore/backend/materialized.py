"""Stands in for materialized views, which the store lacks, but which migrations for PostgreSQL create.

Each becomes a table of its name, and a plain view that keeps its query. REFRESH replaces the rows in one transaction.
Any statement that the patterns do not match goes to the server unchanged, which refuses it.
"""

from __future__ import annotations

import re
from typing import Any

import sqlparse
from django.db.backends import utils
from django.db.backends.postgresql import base

_WORD = r'(?:"[^"]+"|\w+)'
_NAME = rf"(?P<schema>{_WORD}\.)?(?P<word>{_WORD})"
_KIND = r"\s+materialized\s+view\s+"
_DATA = r"(?:\s+with\s+(?P<is_empty>no\s+)?data)?"
_MENTION = re.compile(rf"\s*(?:--|/\*|create|drop|refresh).*?{_KIND[3:]}", re.I | re.S)
_STATEMENTS = {
    "create": rf"create{_KIND}(?P<if>if\s+not\s+exists\s+)?{_NAME}(?P<query>\s*(?:\([^()]*\)\s*)?\bas\b.*?){_DATA}",
    "refresh": rf"refresh{_KIND}(?:concurrently\s+)?{_NAME}{_DATA}",
    "drop": rf"drop{_KIND}(?P<if>if\s+exists\s+)?{_NAME}(?P<how>\s+cascade|\s+restrict)?",
}


class Cursor(utils.CursorWrapper):
    def _execute(self, sql: Any, params: Any, *context: Any) -> Any:
        if not (isinstance(sql, str) and _MENTION.match(sql)):
            return super()._execute(sql, params, *context)
        script = sql if params is None else self.db.ops.compose_sql(sql, params)
        parts = [sqlparse.format(each, strip_comments=True).strip("; \t\r\n") for each in sqlparse.split(script)]
        if not any(map(_parse, parts)):
            return super()._execute(sql, params, *context)
        for part in parts:
            found = _parse(part)
            if replacement := part if found is None else self._replacement(*found):
                super()._execute(replacement, None)
        return self.cursor

    def _replacement(self, command: str, found: re.Match[str]) -> str:
        schema, word = found["schema"] or "", found["word"]
        plain = word.strip('"') if word.startswith('"') else word.lower()
        table, view = schema + word, f'{schema}"query of {plain}"'
        if command == "drop":  # without its view, the table is an ordinary one and must stay
            drop = f"DROP VIEW {found['if'] or ''}{view}"
            return f"{drop}; DROP TABLE {table}{found['how'] or ''}" if self._exists(view) else drop
        insert = f"INSERT INTO {table} SELECT * FROM {view}{' WHERE false' if found['is_empty'] else ''}"
        if command == "refresh":
            return f"DELETE FROM {table}; {insert}"
        if found["if"] and self._exists(table):
            return ""
        return f"CREATE VIEW {view}{found['query']}; CREATE TABLE {table} (LIKE {view}); {insert}"

    def _exists(self, name: str) -> bool:
        super()._execute("SELECT to_regclass(%s) IS NOT NULL", [name])
        return bool(self.cursor.fetchone()[0])


class DebugCursor(base.CursorDebugWrapper, Cursor):
    """Also logs the queries."""


def _parse(sql: str) -> tuple[str, re.Match[str]] | None:
    for command, pattern in _STATEMENTS.items():
        if found := re.fullmatch(pattern, sql, re.I | re.S):
            return command, found
    return None
