"""Finds the ALTER TABLE statements that bring an empty table of the embedded PostgreSQL up to date.

An entry's *script* is the SQL that creates it. database.py compares the script that it has loaded with the current one.

Without an ALTER, each new column would make an embedded database drop the table, and load all its indexes and foreign
keys again. The result must be what the new script creates. So no column is dropped, which would leave a gap in the
column numbers, and none is added together with its default, which PostgreSQL would evaluate.
"""

from __future__ import annotations

from itertools import zip_longest
from typing import NamedTuple

from txstore.protocol.lexer import tokenize


class _Part(NamedTuple):
    """A column or a CHECK in a CREATE TABLE.

    `name` is its first token, which is `CONSTRAINT` for a CHECK. `default` is the clause ` DEFAULT (…)`, or "". `sql`
    is the whole definition without that clause.
    """

    name: str
    sql: str
    default: str


def alter_table_sql(sql_name: str, old_script: str, new_script: str) -> str:
    """Returns the statements that turn the table of `old_script` into that of `new_script`. Returns "" unless the
    scripts differ only in defaults, and in added columns and CHECKs.

    From `CREATE TABLE t (a integer)` to `CREATE TABLE t (a integer, b text DEFAULT ('x'))`, there are two statements:
    one adds the column `b text`, and one sets its default.
    """
    head = f"CREATE TABLE {sql_name} ("
    if not (old_script.startswith(head) and new_script.startswith(head)):
        return ""
    old_columns, old_checks, old_rest = _split(old_script.removeprefix(head))
    columns, checks, rest = _split(new_script.removeprefix(head))
    if rest != old_rest or len(columns) < len(old_columns) or not set(checks).issuperset(old_checks):
        return ""
    actions = []
    for old, new in zip_longest(old_columns, columns):
        if old is None and " GENERATED " not in new.sql:
            actions.append(f"ADD COLUMN {new.sql}")
        elif old is None or old.sql != new.sql:
            return ""
        if new.default != (old.default if old else ""):
            change = f"SET{new.default}" if new.default else "DROP DEFAULT"
            actions.append(f"ALTER COLUMN {new.name} {change}")
    actions += [f"ADD {check.sql}" for check in checks if check not in old_checks]
    return "; ".join([f"ALTER TABLE {sql_name} {action}" for action in actions])


def _split(script: str) -> tuple[list[_Part], list[_Part], str]:
    """Returns the columns, the CHECKs, and what follows them. `script` begins within their parentheses."""
    tokens = tokenize(script)
    parts = list[_Part]()
    depth = 0
    first = 0  # the first token of the current part
    opened = 0  # the token that opened its last outermost parenthesis
    default = slice(0, 0)  # where its DEFAULT clause is in the script
    for position, token in enumerate(tokens):
        if not depth and token.text in (",", ")"):
            start = tokens[first].start
            end = token.start
            sql = script[start : default.start] + script[default.stop : end] if default.stop else script[start:end]
            parts += [_Part(script[start : tokens[first].end], sql, script[default])] if sql else []
            first = position + 1
            default = slice(0, 0)
            if token.text == ")":
                break
        elif token.text == "(":
            opened = opened if depth else position
            depth = depth + 1
        elif token.text == ")":
            depth -= 1
            if not depth and tokens[opened - 1].text == "default":
                default = slice(tokens[opened - 2].end, token.end)
    checks = [part for part in parts if part.name == "CONSTRAINT"]
    return [part for part in parts if part not in checks], checks, script[tokens[first - 1].end :]
