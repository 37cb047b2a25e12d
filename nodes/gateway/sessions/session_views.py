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

MAX_CHARACTERS = 400_000  # of all rows together
MAX_QUERY_LENGTH = 1_000  # the text of a statement is cut after this many characters
ROW_CHARACTERS = 100  # a row counts this much besides its statement

_VIEWS = ("pg_cursors", "pg_prepared_statements")
# {0} becomes the new parameter, which is a JSON array with the rows of each view.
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
    all_statements = [portal.statement for _, portal in portals.items()]
    all_statements += [statement for _, statement in statements.items()]
    sizes = [
        ROW_CHARACTERS + len(_text(statement)) + len(statement.oids) + len(statement.columns or ())
        for statement in all_statements
    ]
    if sum(sizes) > MAX_CHARACTERS:
        raise TooLarge("this session has too many cursors and prepared statements to list them: close some")
    # The unnamed portal and the unnamed statement are not listed.
    cursors = [
        {**_row(name, portal.statement), "is_holdable": portal.is_holdable, "is_binary": False,
         "is_scrollable": bool(portal.rows and portal.rows.can_scroll), "creation_time": _time_of(portal.created_at)}
        for name, portal in portals.items() if name
    ]  # fmt: skip
    prepared = [
        {**_row(name, statement), "prepare_time": _time_of(statement.created_at), "parameter_types": statement.oids,
         "from_sql": statement.is_from_sql,
         "result_types": statement.columns and [types.oid_of(column) for column in statement.columns]}
        for name, statement in statements.items() if name
    ]  # fmt: skip
    with_clause = _WITH.format(f"${len(params) + 1}::text::json")
    sql = with_clause + _unqualified(command.sql)
    # The clause is recorded like an added cast (`SqlCommand.shifts`), so that the position of an error can be traced
    # back to the client's text.
    shifts = (
        (len(with_clause), len(with_clause)),
        *((end + len(with_clause), length) for end, length in command.shifts),
    )
    return command.replace(sql=sql, shifts=shifts), [*params, msgspec.json.encode([cursors, prepared]).decode()]


def _unqualified(sql: str) -> str:
    """Blanks out `pg_catalog.` before the two views, so that their names refer to the WITH clause. No
    position changes."""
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
    """Converts a reading of the monotonic clock to a time of day."""
    return datetime.now(UTC) - timedelta(microseconds=(time.monotonic_ns() - monotonic_ns) // 1_000)
