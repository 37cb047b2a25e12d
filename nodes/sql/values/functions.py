"""Registers the functions and collations that a connection needs to run a plan (docs/architecture/sql.md#pushdown).

`semantics` and the modules of the types implement them. Their `StoreError`s pass through SQLite unchanged. All are
deterministic, so CHECK constraints may use them.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from itertools import count
from typing import Any

import apsw
import msgspec

from nodes.sql.time_budget import LOOP_BUDGET, MAX_ARGUMENT_BYTES, TimeBudget
from nodes.sql.values import (
    binaries,
    cases,
    collations,
    datetimes,
    doubles,
    foreign_keys,
    numerics,
    patterns,
    semantics,
)
from txstore.errors import StoreError

# This maps each name in the engine's SQL to its number of arguments and its function.
SCALARS: dict[str, tuple[int, Callable[..., Any]]] = {
    **semantics.SCALARS,
    **doubles.SCALARS,
    **numerics.SCALARS,
    **datetimes.SCALARS,
    **binaries.SCALARS,
    **patterns.SCALARS,
    **foreign_keys.SCALARS,
    **cases.SCALARS,
    **collations.SCALARS,
}

# These take the same time for all arguments, and integer arithmetic calls them all the time. So they skip the check.
CONSTANT_TIME = frozenset(("pg_int2", "pg_int4", "pg_int8", "pg_divide", "pg_modulo", "pg_absolute"))
# These replace MAX_ARGUMENT_BYTES for some functions. With -1, a function never runs within a limited budget.
_MAX_BYTES = {"pg_varchar": 64 << 10}  # it only copies its argument, and every write of a VARCHAR(n) calls it
_MAX_BYTES |= {"pg_fold": -1}  # it may wait for PostgreSQL
TRUSTED = "pg_trusted()"  # see `register`
COUNT_ROW = "count_row"  # these two advance a counter and return it (nodes/sql/row_counts.py)
ROWS_COUNTED = "rows_counted"
MAX_CACHED_STATEMENTS = 512  # of one connection; an application has hundreds, and apsw allows no more

_local = threading.local()


def register(connection: apsw.Connection, budget: TimeBudget, skips_checks: Callable[..., Any] = lambda: False) -> None:
    """Registers all functions. The scalar ones check the time `budget` before they run, except for those in
    CONSTANT_TIME. Aggregates and the collation do not.

    TRUSTED returns `skips_checks()`, which is true while rows are written that have already been checked. A CHECK
    constraint that may be slow tests TRUSTED first (nodes/storage/sqlite/layout.py).
    """
    register_scalars(connection, budget)
    connection.create_scalar_function(TRUSTED.removesuffix("()"), skips_checks, 0, deterministic=True)
    counter = count(1)
    # SQLite optimizes a query less if its conditions have a function that is not declared deterministic.
    connection.create_scalar_function(COUNT_ROW, lambda *_: next(counter), 1, deterministic=True)
    connection.create_scalar_function(ROWS_COUNTED, lambda *_: next(counter), 0)
    for state, aggregates in (
        (doubles.ExactSum, doubles.AGGREGATES),
        (numerics.NumericAccumulator, numerics.AGGREGATES),
    ):
        for name, (step, end) in aggregates.items():
            connection.create_aggregate_function(name, _factory(state, step, end), 1)
    connection.create_collation(numerics.COLLATION, numerics.compare)
    connection.convert_binding = _as_json_array


def register_scalars(
    connection: apsw.Connection, budget: TimeBudget, on_error: Callable[[], None] | None = None
) -> None:
    """Registers the scalar functions, or replaces them. With `on_error`, one that fails calls that and returns NULL."""
    for name, (arguments, function) in SCALARS.items():
        max_bytes = _MAX_BYTES.get(name, MAX_ARGUMENT_BYTES)
        called = function if name in CONSTANT_TIME else _with_budget(function, budget, max_bytes)
        if on_error is not None:
            called = _without_errors(called, on_error)
        connection.create_scalar_function(name, called, arguments, deterministic=True)


def _without_errors(function: Callable[..., Any], on_error: Callable[[], None]) -> Callable[..., Any]:
    def call(*values: Any) -> Any:
        try:
            return function(*values)
        except StoreError:
            on_error()
            return None

    return call


def _as_json_array(cursor: apsw.Cursor, number: int, value: Any) -> str:
    """Binds the values of an IN list, which the statement reads through `json_each`."""
    if not isinstance(value, list):
        raise TypeError(f"parameter {number} is a {type(value).__name__}")
    return msgspec.json.encode(value).decode()


def _with_budget(function: Callable[..., Any], budget: TimeBudget, max_bytes: int) -> Callable[..., Any]:
    def call(*values: Any) -> Any:
        budget.check(values, max_bytes)
        return function(*values)

    return call


def _factory(state: Callable[[], Any], step: Callable[..., None], end: Callable[..., Any]) -> Callable[[], Any]:
    """Returns what apsw calls to begin an aggregate: it gives a new state, the step function and the final function."""
    return lambda: (state(), step, end)


def scratch_connection() -> apsw.Connection:
    """Returns this thread's empty database, in which the gateway evaluates expressions and merges rows."""
    connection: apsw.Connection | None = getattr(_local, "connection", None)
    if connection is None:
        connection = _local.connection = apsw.Connection(":memory:", statementcachesize=MAX_CACHED_STATEMENTS)
        register(connection, LOOP_BUDGET)
    return connection


def close_scratch_connection() -> None:
    """Frees the memory of this thread's `scratch_connection`. Its next use opens another one."""
    connection: apsw.Connection | None = getattr(_local, "connection", None)
    if connection is not None:
        _local.connection = None
        connection.close(True)


def evaluate(expressions: str, params: Sequence[Any] = ()) -> list[Any]:
    """Returns the values of comma-separated `expressions` in the engine's dialect, or raises their error."""
    row = scratch_connection().execute(f"SELECT {expressions}", tuple(params)).fetchone()
    assert row is not None, "a SELECT without FROM and WHERE gives one row"
    return list(row)
