"""Registers the functions and collations that a connection needs to run a plan (docs/architecture/8-sql.md).

`semantics` and the modules of the types implement them. Their `StoreError`s pass through SQLite unchanged. All are
deterministic, so CHECK constraints may use them.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from typing import Any

import apsw

from nodes.sql.patience import HERE, Patience
from nodes.sql.values import binaries, doubles, moments, numerics, patterns, references, semantics

SCALARS: dict[str, tuple[int, Callable[..., Any]]] = {
    **semantics.SCALARS,
    **doubles.SCALARS,
    **numerics.SCALARS,
    **moments.SCALARS,
    **binaries.SCALARS,
    **patterns.SCALARS,
    **references.SCALARS,
}

# These take the same time for all arguments, and most transfers call them.
QUICK = frozenset(("pg_int2", "pg_int4", "pg_int8", "pg_divide", "pg_modulo", "pg_absolute"))
TRUSTED = "pg_trusted()"

_local = threading.local()


def register(connection: apsw.Connection, patience: Patience, is_trusting: Callable[..., Any] = lambda: False) -> None:
    """Registers all functions. Except for the QUICK ones, each checks the time budget `patience` before it runs.

    TRUSTED returns `is_trusting()`, which is true while rows are written that have already been checked. A CHECK
    constraint that may be slow tests TRUSTED first (nodes/storage/sqlite/layout.py).
    """
    for name, (arguments, function) in SCALARS.items():
        called = function if name in QUICK else _patient(function, patience)
        connection.create_scalar_function(name, called, arguments, deterministic=True)
    connection.create_scalar_function(TRUSTED.removesuffix("()"), is_trusting, 0, deterministic=True)
    for state, aggregates in ((doubles.ExactSum, doubles.AGGREGATES), (numerics.Running, numerics.AGGREGATES)):
        for name, (step, end) in aggregates.items():
            connection.create_aggregate_function(name, _factory(state, step, end), 1)
    connection.create_collation(numerics.COLLATION, numerics.compare)


def _patient(function: Callable[..., Any], patience: Patience) -> Callable[..., Any]:
    def call(*values: Any) -> Any:
        patience.look(values)
        return function(*values)

    return call


def _factory(state: Callable[[], Any], step: Callable[..., None], end: Callable[..., Any]) -> Callable[[], Any]:
    return lambda: (state(), step, end)


def scratch() -> apsw.Connection:
    """Returns this thread's empty database, in which the gateway evaluates expressions and merges rows."""
    connection: apsw.Connection | None = getattr(_local, "connection", None)
    if connection is None:
        connection = _local.connection = apsw.Connection(":memory:")
        register(connection, HERE)
    return connection


def evaluate(expressions: str, params: Sequence[Any] = ()) -> list[Any]:
    """Returns the values of comma-separated `expressions` in the engine's dialect, or raises their error."""
    row = scratch().execute(f"SELECT {expressions}", tuple(params)).fetchone()
    assert row is not None, "a SELECT without FROM and WHERE gives one row"
    return list(row)
