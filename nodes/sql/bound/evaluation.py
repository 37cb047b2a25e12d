"""Evaluates bound plans in an in-memory SQLite database, within the time budget of the event loop.

*Invariant*: nothing here has an effect or reports an error to a client. After any of the `FALLBACKS`, PostgreSQL
evaluates the statement instead.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Generator, Sequence
from functools import cache
from typing import TypeVar

import apsw

from nodes.sql.gather import rows
from nodes.sql.gather.constraints import ConstraintCheck
from nodes.sql.gather.reads import FragmentsByShard, ReadContext
from nodes.sql.gather.rows import Row
from nodes.sql.plan import BoundPlan, BoundSelect, GatherPlan, GatherStatement, ShardSql
from nodes.sql.schema import ShardRows, TableDef
from nodes.sql.time_budget import LOOP_BUDGET, BudgetExceeded, length_of
from nodes.sql.values import functions, inet, intervals, jsonb, types
from txstore.errors import StoreError
from txstore.protocol.requests import Value

MAX_RESULT_VALUES = 3_000
MAX_RESULT_BYTES = 64 << 10
MAX_NORMALIZED_BYTES = 32 << 10  # of one array
PROGRESS_STEPS = 500

_NATIVE_TYPES = frozenset([name + suffix for name in types.NATIVE.values() for suffix in ("", "[]")])
_NORMALIZERS: dict[str, Callable[[str], str | None]] = {
    "JSONB": jsonb.normalized,
    "INTERVAL": intervals.normalized,
    "INET": inet.normalized,
}

T = TypeVar("T")
Answers = dict[str, list[ShardRows]]
Rounds = Generator[FragmentsByShard, Answers, None]


class NeedsPostgres(StoreError):
    """Only PostgreSQL can evaluate the statement with these values. No client sees this error."""


FALLBACKS = (StoreError, BudgetExceeded, apsw.Error, ArithmeticError, ValueError)


@cache
def _connection() -> apsw.Connection:
    """A merge creates a table each time, after which a shared connection would prepare all statements again."""
    connection = apsw.Connection(":memory:", statementcachesize=256)
    connection.config(apsw.SQLITE_DBCONFIG_ENABLE_QPSG, 1)
    connection.config(apsw.SQLITE_DBCONFIG_DQS_DML, 0)
    connection.limit(apsw.SQLITE_LIMIT_LENGTH, MAX_RESULT_BYTES)
    connection.pragma("temp_store", "MEMORY")
    functions.register(connection, LOOP_BUDGET)
    return connection


def query(sql: ShardSql, values: list[Value]) -> list[Row]:
    connection = _connection()
    found = []
    size = 0
    cursor = connection.cursor()
    connection.set_progress_handler(LOOP_BUDGET.is_exhausted, PROGRESS_STEPS)
    try:
        for row in cursor.execute(sql.current, tuple(values[: sql.values])):
            found.append(list(row))
            size += length_of(row)
            if size > MAX_RESULT_BYTES or len(found) * len(row) > MAX_RESULT_VALUES:
                raise BudgetExceeded
    finally:
        connection.set_progress_handler(None)
        cursor.close(True)
    return found


def check_folded(folded: ShardSql, values: list[Value]) -> None:
    if folded.current:
        query(ShardSql(f"SELECT {folded.current}", values=folded.values), values)


def stored_values(gathered: GatherStatement, arrays: Sequence[int] = ()) -> list[Value]:
    """Returns the values as the engine stores them. Those at the positions `arrays` are lists of such values."""
    values = list(gathered.values)
    for at, type in enumerate(gathered.plan.parameters):
        if type in _NATIVE_TYPES:
            continue
        if at not in arrays:
            values[at] = _stored(gathered.plan, type, values[at])
        else:
            if length_of(values[at]) > MAX_NORMALIZED_BYTES:
                raise BudgetExceeded
            values[at] = [_stored(gathered.plan, type[:-2], each) for each in values[at]]
    return values


def _stored(plan: GatherPlan, type: str, value: Value) -> Value:
    """A value whose type the engine only stores becomes the text that PostgreSQL prints for it."""
    if value is None:
        return value
    LOOP_BUDGET.check(())
    is_known = type in _NORMALIZERS and not (type == "INTERVAL" and plan.times.interval_style)
    found = _NORMALIZERS[type](value) if is_known else None
    if found is None:
        raise NeedsPostgres("the engine cannot read a parameter")
    return found


class PlanRun(ABC):
    """One run of a bound plan. It does no I/O: its caller sends the fragments of its `rounds` to the shards."""

    def __init__(self, gathered: GatherStatement, context: ReadContext) -> None:
        self.gathered = gathered
        self.context = context
        self.is_searching = False  # the round that it has just yielded may read a snapshot
        self.scanned_rows = 0  # that the shards have looked at
        self.result: list[Row] = []
        self.row_count = 0
        self.checks: list[ConstraintCheck] = []  # the caller runs or defers them

    @abstractmethod
    def rounds(self) -> Rounds:
        """Yields the fragments of each round, and takes their rows. It yields no fragments once it has the `result`."""


def operators_of(bound_plan: BoundPlan, build: Callable[[], T]) -> T:
    """Builds the operators at the plan's first run. They then stay with it, for as long as the node keeps the plan."""
    attached = vars(bound_plan)
    if "operators" not in attached:
        attached["operators"] = build()
    operators: T = attached["operators"]
    return operators


# -- queries over gathered rows


def scratch_table(at: int, table: TableDef) -> str:
    """Names the table for the rows of a plan's table `at`. All plans share few of them, whose columns are c0, c1, …"""
    return f"rows{at}_{_width(table)}"


def _width(table: TableDef) -> int:
    return 1 << len(table.columns).bit_length()


@cache
def _columns(count: int) -> str:
    return ", ".join([f"c{at}" for at in range(count)])


@cache
def _create(name: str, width: int) -> None:
    _connection().execute(f"CREATE TABLE {name} ({_columns(width)})")


def select(plan: GatherPlan, bound_plan: BoundSelect, values: list[Value], found: dict[int, list[Row]]) -> list[Row]:
    """Returns the result over the rows that were `found`, by the positions of their tables in the plan."""
    connection = _connection()
    tables = [each.table for each in plan.tables]
    for at, table in enumerate(tables):
        _create(scratch_table(at, table), _width(table))
    connection.execute("BEGIN")
    try:
        for at in found:
            table = tables[at]
            count = len(table.columns)
            sql = f"INSERT INTO {scratch_table(at, table)} ({_columns(count)}) VALUES ({','.join('?' * count)})"
            connection.executemany(sql, map(tuple, rows.in_key_order(table, found[at])))
        check_folded(bound_plan.folded, values)
        return query(bound_plan.query, values)
    finally:
        if connection.in_transaction:
            connection.execute("ROLLBACK")
