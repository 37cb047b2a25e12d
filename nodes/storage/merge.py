"""Rows of several shards become the one result that one database would have given (docs/architecture/8-sql.md).

What remains of a query after pushdown runs in an in-memory database of the shards' own kind. One shard's rows, and
rows whose order says nothing, are only joined.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence

import apsw

from nodes.errors import ExpectationFailed, StoreError, fault
from nodes.requests import Result, Value
from nodes.sql.bound import Bound, Merge
from nodes.sql.functions import register
from nodes.sql.patience import HERE, TakesLong
from nodes.sql.schema import ShardRows
from nodes.sql.typed import quote
from nodes.sql.types import DECODE
from nodes.storage.sqlite_connection import collected

_local = threading.local()


def results_of(bounds: Sequence[Bound], rows: dict[str, list[ShardRows]]) -> list[Result]:
    """From the rows of each part's fragments. StoreError for the first statement that cannot be answered, or has not as
    many rows as were expected."""
    found: list[dict[int, ShardRows]] = [{} for _ in bounds]
    remaining = {shard: iter(shard_rows) for shard, shard_rows in rows.items()}
    results = []
    for number, bound in enumerate(bounds):
        for shard in bound.fragments:
            found[number][shard] = next(remaining[f"s{shard}"])
        try:
            results.append(_expected(bound, merge(bound, found[number])))
        except StoreError as error:
            error.info.statement = number
            raise
        except TakesLong:
            raise
        except Exception as error:  # Whatever values do to it.
            raise fault(error) from error
    return results


def _expected(bound: Bound, result: Result) -> Result:
    if 0 <= bound.expect_rows != result.row_count:
        raise ExpectationFailed.of_rows(bound.expect_rows, result.row_count)
    return result


def merge(bound: Bound, rows: dict[int, ShardRows]) -> Result:
    """The result of a bound statement from the answers of all its fragments; StoreError for what the rest of the
    query does wrong, and for a result over the bounds."""
    if bound.kind == "ddl":
        return Result()
    plan = bound.merge
    if len(rows) == 1:
        (answer,) = rows.values()
        found, count = answer.rows, answer.row_count
    elif plan.sql:
        found = _query(plan, rows)
        count = len(found)
    else:
        found = _joined(plan, rows)
        count = sum(answer.row_count for answer in rows.values())
    if plan.decode:
        to_client = [(position, DECODE[bound.columns[position].type]) for position in plan.decode]
        found = [_given(row, to_client) for row in found]
    return Result(list(bound.columns), found, count)


def _given(row: list[Value], give: Sequence[tuple[int, Callable[[Value], Value]]]) -> list[Value]:
    """The row in the client's form. A new one: the shard's own may be kept where it came from."""
    row = list(row)
    for position, to_client in give:
        if row[position] is not None:
            row[position] = to_client(row[position])
    return row


def _joined(plan: Merge, rows: dict[int, ShardRows]) -> list[list[Value]]:
    if plan.order is not None and any(answer.rows for answer in rows.values()):
        return collected(rows[shard].rows[place] for shard, place in plan.order)
    return collected(row for shard in sorted(rows) for row in rows[shard].rows)


def _query(plan: Merge, rows: dict[int, ShardRows]) -> list[list[Value]]:
    connection = _connection()
    names = ", ".join(quote(name) for name in plan.names)
    marks = ", ".join("?" * len(plan.names))
    connection.execute(f"CREATE TABLE gathered ({names})")
    cursor = connection.cursor()
    try:
        every = [row for shard in sorted(rows) for row in rows[shard].rows]
        connection.executemany(f"INSERT INTO gathered VALUES ({marks})", every)
        return collected(cursor.execute(plan.sql, tuple(plan.params)))
    finally:
        cursor.close(True)  # a result that is too large is not read to its end
        connection.execute("DROP TABLE gathered")


def _connection() -> apsw.Connection:
    connection: apsw.Connection | None = getattr(_local, "connection", None)
    if connection is None:
        connection = _local.connection = apsw.Connection(":memory:")
        register(connection, HERE)
    return connection
