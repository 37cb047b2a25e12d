"""Evaluates constant expressions in SQLite, so that they mean the same as on a shard. Each thread has one empty
in-memory database for this."""

from __future__ import annotations

import threading
from collections.abc import Sequence

import apsw

from nodes.requests import Value
from nodes.sql.functions import register
from nodes.sql.patience import HERE

_local = threading.local()


def _connection() -> apsw.Connection:
    connection: apsw.Connection | None = getattr(_local, "connection", None)
    if connection is None:
        connection = _local.connection = apsw.Connection(":memory:")
        register(connection, HERE)
    return connection


def evaluate(expressions: str, params: Sequence[Value] = ()) -> list[Value]:
    """Returns the values of comma-separated `expressions` in the engine's dialect, or raises their error."""
    row = _connection().execute(f"SELECT {expressions}", tuple(params)).fetchone()
    assert row is not None, "a SELECT without FROM and WHERE gives one row"
    return list(row)
