"""Lets a SELECT read the views pg_cursors and pg_prepared_statements, which only the session can fill.

The statement gets a WITH clause that takes the place of these views, and their rows as one more parameter.
"""

from __future__ import annotations

import re
import time
from datetime import UTC, datetime, timedelta

import msgspec

from txstore.pgwire.commands import READ, Command
from txstore.pgwire.portals import Portal, Prepared
from txstore.pgwire.transactions import Params
from txstore.pgwire.users import Kept

_QUALIFIED = re.compile(r"\bpg_catalog\.(?=pg_(cursors|prepared_statements)\b)", re.I)
_READS = re.compile(r"select\b.*\bpg_(cursors|prepared_statements)\b", re.I | re.S)
_WITH = """WITH pg_cursors AS (SELECT * FROM json_to_recordset({0} -> 0) AS (name text, statement text,
    is_holdable bool, is_binary bool, is_scrollable bool, creation_time timestamptz)),
pg_prepared_statements AS (SELECT * FROM json_to_recordset({0} -> 1) AS (name text, statement text,
    prepare_time timestamptz, parameter_types regtype[], result_types regtype[], from_sql bool, generic_plans int8,
    custom_plans int8)) """


def are_read_by(command: Command) -> bool:
    return command.may_read_catalogs and command.kind == READ and _READS.match(command.sql) is not None


def filled(
    command: Command, params: Params, portals: Kept[Portal], statements: Kept[Prepared]
) -> tuple[Command, Params]:
    """Returns the command and its parameters as the store must run them."""
    cursors = [
        {**_row(name, each.statement), "is_holdable": each.is_held, "is_binary": False, "is_scrollable": False,
         "creation_time": _time_of(each.made_at)}
        for name, each in portals if name
    ]  # fmt: skip
    prepared = [
        {**_row(name, each), "prepare_time": _time_of(each.made_at), "parameter_types": each.oids,
         "from_sql": each.is_from_sql}
        for name, each in statements if name
    ]  # fmt: skip
    start = _WITH.format(f"${len(params) + 1}::text::json")
    sql = start + _QUALIFIED.sub(lambda found: " " * len(found[0]), command.sql)
    shifts = ((len(start), len(start)), *((end + len(start), length) for end, length in command.shifts))
    return command._replace(sql=sql, shifts=shifts), [*params, msgspec.json.encode([cursors, prepared]).decode()]


def _row(name: str, statement: Prepared) -> dict[str, object]:
    return {"name": name, "statement": "" if statement.command is None else statement.command.sql}


def _time_of(monotonic_ns: int) -> datetime:
    return datetime.now(UTC) - timedelta(microseconds=(time.monotonic_ns() - monotonic_ns) // 1_000)
