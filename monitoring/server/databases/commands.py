"""Runs a user's statement in a registered database, and converts its parameters from JSON and its result to JSON.

The extended query protocol allows only one command, so a text cannot hide a COMMIT after another statement, and its
first word shows what it does. Parameters are sent as text, and PostgreSQL infers their types. Types that
docs/reference/rest.md does not list are returned in PostgreSQL's text format.

Errors keep PostgreSQL's own message. Those without an SQLSTATE come from the client library and may contain the
address, so callers never see them.
"""

import base64
import os
import socket
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import datetime
from functools import partial
from typing import Any

import msgspec
import psycopg
from django.db import Error, connections
from django.db.backends.utils import CursorWrapper
from psycopg import generators
from psycopg.errors import error_from_result
from psycopg.pq import Escaping, ExecStatus

from txstore import errors
from txstore.atomic.databases import sqlstate
from txstore.client.cancellation import interruptible
from txstore.protocol.classifier import is_dml
from txstore.protocol.json_numbers import encode_json
from txstore.protocol.json_values import time_to_json, value_to_json
from txstore.protocol.requests import Value

# These limits apply to each result, because the web server holds it in memory.
MAX_ROWS = 10_000
MAX_RESULT_BYTES = 8 << 20
MAX_PREFIX_LENGTH = 10_000  # a statement's kind must show within this many characters
# A database's own settings could round floats, or print times with ambiguous names of zones. "ISO" keeps the order of
# day and month for input.
CONFIGURE = """SELECT set_config('statement_timeout', %s, true), set_config('lock_timeout', %s, true),
    set_config('extra_float_digits', '3', true), set_config('DateStyle', 'ISO', true),
    set_config('client_encoding', 'UTF8', true)"""
LOCK_SHARE = 0.9  # the lock timeout expires first, so that a lock wait is reported as such
BYTEA = 17  # the OID of that type


def require_dml(sql: str, index: int) -> None:
    """Raises BadRequest unless the statement reads or writes rows. `index` is its position in the request."""
    if not is_dml(sql[:MAX_PREFIX_LENGTH]):
        message = "a database takes SELECT, INSERT, UPDATE, DELETE, MERGE, WITH, VALUES, TABLE and CALL over REST"
        raise errors.BadRequest(f"{message}; nothing happened", sqlstate="0A000", statement=index)


def run(alias: str, sql: str, params: Sequence[Value], seconds: float) -> dict[str, Any]:
    """Runs a statement for at most `seconds`, and returns its `columns`, `rows` and `row_count` for JSON.

    Raises Django's database errors, TooLarge, or BadRequest for a parameter that is not valid base64.
    """
    connection = connections[alias]
    milliseconds = max(1, int(seconds * 1000))
    with connection.cursor() as cursor:
        cursor.execute(CONFIGURE, [str(milliseconds), str(max(1, int(milliseconds * LOCK_SHARE)))])
    result: dict[str, Any] = CursorWrapper(_StreamingCursor(connection.connection), connection).execute(sql, params)
    return result


class _StreamingCursor:
    """Runs a statement through libpq, and fetches its rows one by one, so that it can stop at the size limits.

    It acts as the cursor of Django's CursorWrapper, so that the execute wrappers of txstore.atomic apply.
    """

    def __init__(self, connection: psycopg.Connection[Any]) -> None:
        self._connection = connection
        self._pgconn = connection.pgconn
        self._rows: list[list[Any]] = []
        self._size = 0

    def execute(self, sql: str, params: Sequence[Value]) -> dict[str, Any]:
        # A cancellation interrupts the wait by shutting down this duplicate of the connection's socket.
        with socket.socket(fileno=os.dup(self._pgconn.socket)) as sock:
            self._shut_down = partial(_shut_down, sock)
            self._send(sql.encode(), params)
            self._pgconn.set_single_row_mode()
            last = self._last_result()
        columns = [(last.fname(column) or b"").decode() for column in range(last.nfields)]
        return {"columns": columns, "rows": self._rows, "row_count": last.command_tuples or 0}

    def _send(self, sql: bytes, params: Sequence[Value]) -> None:
        """Sends the statement with its parameters as text."""
        values = [_to_text(value) for value in params]
        if not any(isinstance(value, str) for value in params):
            self._pgconn.send_query_params(sql, values)
            return
        # Only a parameter's type shows whether a string is base64, so PostgreSQL must describe the statement first.
        # The name b"" stands for the session's unnamed prepared statement.
        self._pgconn.send_prepare(b"", sql)
        self._last_result()
        self._pgconn.send_describe_prepared(b"")
        described = self._last_result()
        for index, value in enumerate(values[: described.nparams]):
            if value is not None and described.param_type(index) == BYTEA:
                values[index] = _from_base64(value)
        self._pgconn.send_query_prepared(b"", values)

    def _last_result(self) -> Any:
        """Collects the rows, which arrive one by one, and returns the command's final result."""
        self._wait(generators.send(self._pgconn))
        last = None
        while result := self._wait(generators.fetch(self._pgconn)):
            last = result
            if result.status == ExecStatus.SINGLE_TUPLE:
                self._add_row(result)
        assert last is not None, "each command has a result"
        if last.status == ExecStatus.FATAL_ERROR:
            raise error_from_result(last)
        return last

    def _add_row(self, row: Any) -> None:
        texts = [row.get_value(0, column) for column in range(row.nfields)]
        self._size += sum(len(text or b"") for text in texts)
        if len(self._rows) == MAX_ROWS or self._size > MAX_RESULT_BYTES:
            self._connection.close()  # this is the only way to skip the remaining rows
            message = f"a result has at most {MAX_ROWS:,} rows and {MAX_RESULT_BYTES >> 20} MiB; nothing happened"
            raise errors.TooLarge(message)
        self._rows.append([_to_json(text, row.ftype(column)) for column, text in enumerate(texts)])

    def _wait(self, step: Any) -> Any:
        """Waits for PostgreSQL, unless the web server cancels the request."""
        return interruptible(lambda: self._connection.wait(step), self._shut_down)


def _shut_down(sock: socket.socket) -> None:
    with suppress(OSError):  # the server has closed it already
        sock.shutdown(socket.SHUT_RDWR)


def _to_text(value: Value) -> bytes | None:
    if value is None:
        return None
    if isinstance(value, msgspec.msgpack.Ext | list | dict):
        return encode_json(value)
    return (str(value).lower() if isinstance(value, bool) else str(value)).encode()


def _from_base64(text: bytes) -> bytes:
    """Converts base64 to PostgreSQL's hex format."""
    try:
        return b"\\x" + base64.b64decode(text, validate=True).hex().encode()
    except ValueError as error:
        raise errors.BadRequest("a BYTEA value is not valid base64; nothing happened", sqlstate="22P02") from error


def _to_json(text: bytes | None, type: int) -> Any:
    """Converts a value from PostgreSQL's text format. `type` is the OID of its type."""
    return None if text is None else _JSON_BY_OID.get(type, str)(text.decode())


def _time_to_json(text: str) -> str:
    """Keeps PostgreSQL's text for values that Python cannot represent, such as `infinity`."""
    try:
        return time_to_json(datetime.fromisoformat(text))
    except ValueError:
        return text


_JSON_BY_OID: dict[int, Callable[[str], Any]] = {
    16: lambda text: text == "t",
    BYTEA: lambda text: base64.b64encode(Escaping().unescape_bytea(text.encode())).decode(),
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

# A key is an SQLSTATE or its class.
ERROR_CLASSES: dict[str, type[errors.StoreError]] = {
    "40001": errors.Conflict,
    "40P01": errors.Conflict,
    "55P03": errors.LockNotAvailable,
    "0A": errors.NotSupported,
    "23": errors.ConstraintViolation,
    "08": errors.Unavailable,
    "53": errors.Unavailable,
    "57": errors.Unavailable,
}
# The session has ended if there is no SQLSTATE (""), or one with these prefixes. A running COMMIT may have succeeded.
CONNECTION_LOST = ("", "08", "57P")


def translate_error(error: Error, database: str, may_have_happened: bool) -> errors.StoreError:
    """Returns the store's error for one of Django's database errors.

    `database` is the name of the database at fault, or "" if it is unknown. `may_have_happened` means that a
    database may have been committing alone, without a decision in the store. The loss of its session then leaves the
    outcome unknown.
    """
    cause = error.__cause__
    code = sqlstate(error)
    fields: dict[str, Any] = {"sqlstate": code or "08006", "detail": {"database": database} if database else {}}
    where = f"the database {database}" if database else "a database"
    if may_have_happened and any(code == prefix or (prefix and code.startswith(prefix)) for prefix in CONNECTION_LOST):
        message = (
            f"the session at {where} ended while it committed. Only an Idempotency-Key lets you look up the outcome"
        )
        return errors.OutcomeUnknown(message, **fields)
    if not code:
        return errors.Unavailable(f"the session at {where} ended; nothing happened", **fields)
    message = getattr(getattr(cause, "diag", None), "message_primary", None) or str(error)
    kind = ERROR_CLASSES.get(code) or ERROR_CLASSES.get(code[:2], errors.BadRequest)
    return kind(message, **fields)
