"""Evaluates inline plans in an in-memory SQLite database, within the time budget of the event loop.

An inline plan lets the gateway run a small gathered statement without PostgreSQL (planner.py). The gathered rows are
put into *scratch tables*, the plan's query runs over these, and a rollback empties them again.

*Invariant*: nothing here has an effect or reports an error to a client. After any of the `FALLBACKS`, PostgreSQL
evaluates the statement instead.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Generator, Sequence
from functools import cache

import apsw

from nodes.sql.fragments import ShardRows
from nodes.sql.gather import rows
from nodes.sql.gather.constraints import ConstraintCheck
from nodes.sql.gather.read_context import FragmentsByShard, ReadContext
from nodes.sql.gather.rows import Row
from nodes.sql.literals import MAX_ELEMENTS
from nodes.sql.plans.bound import GatherStatement
from nodes.sql.plans.gathered import GatherPlan
from nodes.sql.plans.inline import InlinePlan, InlineSelect
from nodes.sql.plans.pushdown import ShardSql
from nodes.sql.schema import TableDef
from nodes.sql.time_budget import LOOP_BUDGET, BudgetExceeded, length_of
from nodes.sql.values import functions, inet, intervals, jsonb, types
from txstore.errors import StoreError
from txstore.protocol.requests import Value

MAX_RESULT_VALUES = 3_000
MAX_RESULT_BYTES = 64 << 10
MAX_NORMALIZED_BYTES = 32 << 10  # of one array
PROGRESS_STEPS = 500  # SQLite checks the time budget after this many of its instructions

_NATIVE_TYPES = frozenset(types.NATIVE.values())
_NATIVE_ARRAYS = frozenset([f"{name}[]" for name in _NATIVE_TYPES])
_NORMALIZERS: dict[str, Callable[[str], str | None]] = {
    "JSONB": jsonb.normalized,
    "INTERVAL": intervals.normalized,
    "INET": inet.normalized,
}

Answers = dict[str, list[ShardRows]]  # for each shard, the result of each of its fragments
Rounds = Generator[FragmentsByShard, Answers]  # see `PlanRun.rounds`


class NeedsPostgres(StoreError):
    """Reports that only PostgreSQL can evaluate the statement with these values. No client sees this error."""


# After one of these errors, the gateway gives up the inline plan, and PostgreSQL evaluates the statement.
FALLBACKS = (StoreError, BudgetExceeded, apsw.Error, ArithmeticError, ValueError)


@cache
def _connection() -> apsw.Connection:
    """Returns the connection for inline plans, whose limits are stricter than those of `scratch_connection`."""
    connection = apsw.Connection(":memory:", statementcachesize=functions.MAX_CACHED_STATEMENTS)
    # A query's plan must not depend on its parameters, or else SQLite would prepare it again for other values.
    connection.config(apsw.SQLITE_DBCONFIG_ENABLE_QPSG, 1)
    # An unknown name in double quotes must be an error, and not a string.
    connection.config(apsw.SQLITE_DBCONFIG_DQS_DML, 0)
    connection.limit(apsw.SQLITE_LIMIT_LENGTH, MAX_RESULT_BYTES)
    connection.pragma("temp_store", "MEMORY")
    functions.register(connection, LOOP_BUDGET)
    return connection


def query(sql: ShardSql, values: list[Value]) -> list[Row]:
    """Returns the rows of a query.

    Raises one of the FALLBACKS if it fails, takes too long, or has too large a result.
    """
    connection = _connection()
    result = []
    size = 0
    cursor = connection.cursor()
    connection.set_progress_handler(LOOP_BUDGET.is_exhausted, PROGRESS_STEPS)
    try:
        for row in cursor.execute(sql.current, tuple(values[: sql.values])):
            result.append(list(row))
            size += length_of(row)
            if size > MAX_RESULT_BYTES or len(result) * len(row) > MAX_RESULT_VALUES:
                raise BudgetExceeded
    finally:
        connection.set_progress_handler(None)
        cursor.close(True)
    return result


def check_folded(folded: ShardSql, values: list[Value]) -> None:
    """Evaluates the expressions that depend on no row, such as `1 / $1`. Raises one of the FALLBACKS if one fails.

    PostgreSQL's planner folds these to constants, so it reports their errors even if the statement finds no row.
    """
    if folded.current:
        query(ShardSql(f"SELECT {folded.current}", values=folded.values), values)


def stored_values(gathered: GatherStatement, arrays: Sequence[int] = ()) -> list[Value]:
    """Returns the statement's parameters and clocks as the engine stores them. Raises NeedsPostgres or BudgetExceeded.

    Only types such as JSONB need a conversion, to the text that PostgreSQL would print. The parameters at the positions
    `arrays` are lists, whose elements are converted. Other arrays stand for IN lists.
    """
    values = list(gathered.values)
    for position, type in enumerate(gathered.plan.parameters):
        if type in _NATIVE_TYPES:
            continue
        if type in _NATIVE_ARRAYS:
            if position not in arrays and not _is_short_list(values[position]):
                raise NeedsPostgres("an array is too long, or is no plain list")
        elif position not in arrays:
            values[position] = _stored(gathered.plan, type, values[position])
        else:
            if length_of(values[position]) > MAX_NORMALIZED_BYTES:
                raise BudgetExceeded
            values[position] = [_stored(gathered.plan, type[:-2], element) for element in values[position]]
    return values


def _is_short_list(array: Value) -> bool:
    return isinstance(array, list) and len(array) <= MAX_ELEMENTS and list not in map(type, array)


def _stored(plan: GatherPlan, type: str, value: Value) -> Value:
    """Returns the text that PostgreSQL prints for a value whose type the engine only stores. Raises NeedsPostgres."""
    if value is None:
        return value
    LOOP_BUDGET.check(())
    is_known = type in _NORMALIZERS and not (type == "INTERVAL" and plan.times.interval_style)
    normalized = _NORMALIZERS[type](value) if is_known else None
    if normalized is None:
        raise NeedsPostgres("the engine cannot read a parameter")
    return normalized


class PlanRun(ABC):
    """Represents one run of an inline plan.

    It does no I/O: its caller sends the fragments of its `rounds` to the shards.
    """

    def __init__(self, gathered: GatherStatement, context: ReadContext) -> None:
        self.gathered = gathered
        self.context = context
        self.is_searching = False  # the round that it has just yielded may read a snapshot
        self.scanned_rows = 0  # that the shards have looked at
        self.estimated_rows: dict[int, float] = {}  # of that round, by the id of a table or an index, for EXPLAIN
        self.result: list[Row] = []
        self.row_count = 0
        self.checks: list[ConstraintCheck] = []  # the caller runs or defers them

    @abstractmethod
    def rounds(self) -> Rounds:
        """Yields the fragments of each round, and is sent their answers. It yields an empty dict once it has the
        `result`.
        """


def operators_of[T](inline_plan: InlinePlan, build: Callable[[], T]) -> T:
    """Returns the plan's operators, which hold what its runs can share, such as SQL texts and encoders.

    `build` makes them at the first run. They then stay with the plan, for as long as the node keeps it.
    """
    attached = vars(inline_plan)
    if "operators" not in attached:
        attached["operators"] = build()
    operators: T = attached["operators"]
    return operators


# -- queries over gathered rows


def scratch_table(at: int, table: TableDef) -> str:
    """Names the scratch table for the rows of `GatherPlan.tables[at]`. Its columns are c0, c1, …

    The name depends only on that position and on the rounded number of columns, so all plans share a few tables.
    """
    return f"rows{at}_{_width(table)}"


def _width(table: TableDef) -> int:
    """Returns the number of columns of a scratch table. It is a power of two, so that tables can share one."""
    return 1 << len(table.columns).bit_length()


@cache
def _columns(count: int) -> str:
    return ", ".join([f"c{position}" for position in range(count)])


@cache
def _create(name: str, width: int) -> None:
    """Creates a scratch table. The cache makes sure that this happens only once."""
    _connection().execute(f"CREATE TABLE {name} ({_columns(width)})")


def select(
    plan: GatherPlan, inline_plan: InlineSelect, values: list[Value], rows_by_table: dict[int, list[Row]]
) -> list[Row]:
    """Returns the result of the plan's query over the gathered rows, which are keyed by their tables' positions in the
    plan.
    """
    connection = _connection()
    tables = [stored.table for stored in plan.tables]
    for position, table in enumerate(tables):
        _create(scratch_table(position, table), _width(table))
    connection.execute("BEGIN")
    try:
        for position in rows_by_table:
            table = tables[position]
            count = len(table.columns)
            sql = f"INSERT INTO {scratch_table(position, table)} ({_columns(count)}) VALUES ({','.join('?' * count)})"
            connection.executemany(sql, map(tuple, rows.in_key_order(table, rows_by_table[position])))
        check_folded(inline_plan.folded, values)
        return query(inline_plan.query, values)
    finally:
        if connection.in_transaction:
            connection.execute("ROLLBACK")
