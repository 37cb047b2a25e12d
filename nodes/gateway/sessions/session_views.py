"""Lets a SELECT read the views pg_cursors and pg_prepared_statements, which only the session can fill.

The statement gets a WITH clause that takes the place of these views, and their rows as one more parameter.
"""

from __future__ import annotations

import time
from datetime import UTC, datetime, timedelta

import msgspec

from nodes.gateway.sessions.base.users import MeteredDict
from nodes.gateway.sessions.notifications import NAME_BYTES
from nodes.gateway.sessions.portals import Portal, PreparedStatement
from nodes.gateway.sessions.store.runner import Params
from nodes.pgwire import types
from nodes.pgwire.commands import SqlCommand
from txstore.errors import TooLarge
from txstore.protocol.lexer import tokenize

# of all rows, and of one statement
MAX_CHARACTERS = 400_000
MAX_QUERY_LENGTH = 1_000
ROW_CHARACTERS = 100  # a row counts this much besides its statement

_VIEWS = ("pg_cursors", "pg_prepared_statements")
_WITH = """WITH pg_cursors AS (SELECT * FROM json_to_recordset({0} -> 0) AS (name text, statement text,
    is_holdable bool, is_binary bool, is_scrollable bool, creation_time timestamptz)),
pg_prepared_statements AS (SELECT * FROM json_to_recordset({0} -> 1) AS (name text, statement text,
    prepare_time timestamptz, parameter_types regtype[], result_types regtype[], from_sql bool, generic_plans int8,
    custom_plans int8)) """


def rewrite(
    command: SqlCommand, params: Params, portals: MeteredDict[Portal], statements: MeteredDict[PreparedStatement]
) -> tuple[SqlCommand, Params]:
    """Returns the command and its parameters as the store must run them. Raises TooLarge."""
    command.check_may_reread()
    all_statements = [each.statement for _, each in portals.items()] + [each for _, each in statements.items()]
    sizes = [ROW_CHARACTERS + len(_text(each)) + len(each.oids) + len(each.columns or ()) for each in all_statements]
    if sum(sizes) > MAX_CHARACTERS:
        raise TooLarge("this session has too many cursors and prepared statements to list them: close some")
    cursors = [
        {**_row(name, each.statement), "is_holdable": each.is_holdable, "is_binary": False,
         "is_scrollable": bool(each.rows and each.rows.can_scroll), "creation_time": _time_of(each.created_at)}
        for name, each in portals.items() if name
    ]  # fmt: skip
    prepared = [
        {**_row(name, each), "prepare_time": _time_of(each.created_at), "parameter_types": each.oids,
         "from_sql": each.is_from_sql, "result_types": each.columns and [types.oid_of(c) for c in each.columns]}
        for name, each in statements.items() if name
    ]  # fmt: skip
    start = _WITH.format(f"${len(params) + 1}::text::json")
    sql = start + _unqualified(command.sql)
    shifts = ((len(start), len(start)), *((end + len(start), length) for end, length in command.shifts))
    return command.replace(sql=sql, shifts=shifts), [*params, msgspec.json.encode([cursors, prepared]).decode()]


def _unqualified(sql: str) -> str:
    """Puts spaces in place of `pg_catalog.` before the views, so that all positions stay."""
    tokens = tokenize(sql)
    pieces = list[str]()
    end = 0
    for schema, dot, view in zip(tokens, tokens[1:], tokens[2:], strict=False):
        if (schema.text.strip('"'), dot.text) == ("pg_catalog", ".") and view.text.strip('"') in _VIEWS:
            pieces += [sql[end : schema.start], " " * (view.start - schema.start)]
            end = view.start
    return "".join(pieces) + sql[end:]


def _row(name: str, statement: PreparedStatement) -> dict[str, object]:
    return {"name": name[:NAME_BYTES], "statement": _text(statement)}


def _text(statement: PreparedStatement) -> str:
    return "" if statement.command is None else (statement.source or statement.command.sql)[:MAX_QUERY_LENGTH]


def _time_of(monotonic_ns: int) -> datetime:
    return datetime.now(UTC) - timedelta(microseconds=(time.monotonic_ns() - monotonic_ns) // 1_000)
