"""Runs a user's statement in PostgreSQL, and converts its parameters from JSON and its result to JSON.

The extended query protocol allows only one command, so a text cannot hide a COMMIT after another statement, and its
first word shows what it does. Parameters are sent as text, and PostgreSQL infers their types. Types that docs/rest.md
does not list are returned in PostgreSQL's text format.
"""

from __future__ import annotations

import base64
import os
import re
import socket
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import datetime
from functools import partial
from typing import Any

import msgspec
import psycopg
from django.db import connections
from django.db.backends.utils import CursorWrapper
from psycopg import generators
from psycopg.errors import error_from_result
from psycopg.pq import ExecStatus

from txstore.client.work import interruptible
from txstore.errors import BadRequest, TooLarge
from txstore.protocol.json_values import time_to_json, value_to_json

MAX_ROWS, MOST_BYTES = 10_000, 8 << 20  # per result, as for txstore's own tables
LEADING = r"(?:\s|\(|--[^\r\n]*[\r\n]|/\*(?:(?!/\*|\*/).)*\*/)*+"
LEADING_MOST = 10_000  # characters
ALLOWED = re.compile(rf"{LEADING}(?:SELECT|INSERT|UPDATE|DELETE|MERGE|WITH|VALUES|TABLE|CALL)\b", re.I | re.S)
SET_TIMEOUTS = "SELECT set_config('statement_timeout', %s, true), set_config('lock_timeout', %s, true)"
LOCK_SHARE = 0.9  # the lock timeout expires first, so that a lock wait is reported as such
BYTEA = 17

Value = None | bool | int | float | str


def refuse(sql: str, number: int) -> None:
    """Raises BadRequest unless the statement reads or writes rows."""
    if not ALLOWED.match(sql[:LEADING_MOST]):
        words = "a database takes SELECT, INSERT, UPDATE, DELETE, MERGE, WITH, VALUES, TABLE and CALL over REST"
        raise BadRequest(f"{words}; nothing happened", sqlstate="0A000", statement=number)


def run(alias: str, sql: str, params: Sequence[Value], seconds: float) -> dict[str, Any]:
    """Returns the result in the form of docs/rest.md. Raises Django's database errors or TooLarge."""
    connection = connections[alias]
    milliseconds = max(1, int(seconds * 1000))
    with connection.cursor() as cursor:
        cursor.execute(SET_TIMEOUTS, [str(milliseconds), str(max(1, int(milliseconds * LOCK_SHARE)))])
    found: dict[str, Any] = CursorWrapper(_Command(connection.connection), connection).execute(sql, params)
    return found


class _Command:
    """Acts as the cursor of Django's CursorWrapper, so that the execute wrappers of txstore.atomic apply."""

    def __init__(self, connection: psycopg.Connection[Any]) -> None:
        self._connection, self._pgconn = connection, connection.pgconn
        self._rows: list[list[Any]] = []
        self._size = 0

    def execute(self, sql: str, params: Sequence[Value]) -> dict[str, Any]:
        with socket.socket(fileno=os.dup(self._pgconn.socket)) as line:
            self._break_off = partial(_break_off, line)
            self._send(sql.encode(), params)
            self._pgconn.set_single_row_mode()
            last = self._last_result()
        columns = [(last.fname(at) or b"").decode() for at in range(last.nfields)]
        return {"columns": columns, "rows": self._rows, "row_count": last.command_tuples or 0}

    def _send(self, sql: bytes, params: Sequence[Value]) -> None:
        values = [_to_text(value) for value in params]
        if not any(isinstance(value, str) for value in params):
            self._pgconn.send_query_params(sql, values)
            return
        self._pgconn.send_prepare(b"", sql)  # only a parameter's type shows whether a string is base64
        self._last_result()
        self._pgconn.send_describe_prepared(b"")
        described = self._last_result()
        for at, value in enumerate(values[: described.nparams]):
            if value is not None and described.param_type(at) == BYTEA:
                values[at] = _from_base64(value)
        self._pgconn.send_query_prepared(b"", values)

    def _last_result(self) -> Any:
        """Collects the rows, which arrive one by one, and returns the command's final result."""
        self._wait(generators.send(self._pgconn))
        last = None
        while result := self._wait(generators.fetch(self._pgconn)):
            last = result
            if result.status == ExecStatus.SINGLE_TUPLE:
                self._keep(result)
        assert last is not None, "each command has a result"
        if last.status == ExecStatus.FATAL_ERROR:
            raise error_from_result(last)
        return last

    def _keep(self, row: Any) -> None:
        texts = [row.get_value(0, at) for at in range(row.nfields)]
        self._size += sum(len(text or b"") for text in texts)
        if len(self._rows) == MAX_ROWS or self._size > MOST_BYTES:
            self._connection.close()  # this is the only way to skip the remaining rows
            raise TooLarge(f"a result has at most {MAX_ROWS:,} rows and {MOST_BYTES >> 20} MiB; nothing happened")
        self._rows.append([_to_json(text, row.ftype(at)) for at, text in enumerate(texts)])

    def _wait(self, step: Any) -> Any:
        """Waits for PostgreSQL, unless the web server cancels the request."""
        return interruptible(lambda: self._connection.wait(step), self._break_off)


def _break_off(line: socket.socket) -> None:
    with suppress(OSError):  # the server has closed it already
        line.shutdown(socket.SHUT_RDWR)


def _to_text(value: Value) -> bytes | None:
    if value is None:
        return None
    return (str(value).lower() if isinstance(value, bool) else str(value)).encode()


def _from_base64(text: bytes) -> bytes:
    """Converts base64 to PostgreSQL's hex format."""
    try:
        return b"\\x" + base64.b64decode(text, validate=True).hex().encode()
    except ValueError as error:
        raise BadRequest("a BYTEA value is not valid base64; nothing happened", sqlstate="22P02") from error


def _to_json(text: bytes | None, type: int) -> Any:
    return None if text is None else _OF_TYPE.get(type, str)(text.decode())


def _time_to_json(text: str) -> str:
    """Keeps PostgreSQL's text for values that Python cannot represent, such as `infinity`."""
    try:
        return time_to_json(datetime.fromisoformat(text))
    except ValueError:
        return text


_OF_TYPE: dict[int, Callable[[str], Any]] = {
    16: lambda text: text == "t",
    BYTEA: lambda text: base64.b64encode(bytes.fromhex(text[2:])).decode(),
    20: lambda text: value_to_json(int(text), "BIGINT"),
    21: int,
    23: int,
    114: lambda text: msgspec.Raw(text.encode()),
    700: lambda text: value_to_json(float(text), "DOUBLE PRECISION"),
    701: lambda text: value_to_json(float(text), "DOUBLE PRECISION"),
    1184: _time_to_json,
    3802: lambda text: msgspec.Raw(text.encode()),
}
"""The keys are the OIDs of bool, bytea, int8, int2, int4, json, float4, float8, timestamptz and jsonb."""
