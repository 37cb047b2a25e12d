"""Registers the functions and collations that a connection needs to run a plan (docs/architecture/8-sql.md).

`semantics` and the modules of the types implement them. Their `StoreError`s pass through SQLite unchanged. All are
deterministic, so CHECK constraints may use them.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import apsw

from nodes.sql import binaries, doubles, moments, numerics, patterns, semantics
from nodes.sql.patience import Patience

SCALARS: dict[str, tuple[int, Callable[..., Any]]] = {
    **semantics.SCALARS,
    **doubles.SCALARS,
    **numerics.SCALARS,
    **moments.SCALARS,
    **binaries.SCALARS,
    **patterns.SCALARS,
}

# These take the same time for all arguments, and most transfers call them.
QUICK = frozenset(("pg_int4", "pg_int8", "pg_divide", "pg_modulo", "pg_absolute"))
TRUSTED = "pg_trusted()"


def register(connection: apsw.Connection, patience: Patience, is_trusting: Callable[..., Any] = lambda: False) -> None:
    """Registers all functions. Except for the QUICK ones, each checks the time budget `patience` before it runs.

    TRUSTED returns `is_trusting()`, which is true while rows are written that have already been checked. A CHECK
    constraint that may be slow tests TRUSTED first (nodes/storage/sqlite_layout.py).
    """
    for name, (arguments, function) in SCALARS.items():
        called = function if name in QUICK else _patient(function, patience)
        connection.create_scalar_function(name, called, arguments, deterministic=True)
    connection.create_scalar_function(TRUSTED.removesuffix("()"), is_trusting, 0, deterministic=True)
    for name, (step, end) in doubles.AGGREGATES.items():
        connection.create_aggregate_function(name, _factory(step, end), 1)
    connection.create_collation(numerics.COLLATION, numerics.compare)


def _patient(function: Callable[..., Any], patience: Patience) -> Callable[..., Any]:
    def call(*values: Any) -> Any:
        patience.look(values)
        return function(*values)

    return call


def _factory(
    step: Callable[[doubles.ExactSum, Any], None], end: Callable[[doubles.ExactSum], Any]
) -> Callable[[], tuple[doubles.ExactSum, Callable[..., None], Callable[..., Any]]]:
    return lambda: (doubles.ExactSum(), step, end)
