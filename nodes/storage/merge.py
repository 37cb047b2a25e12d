"""Merges the rows of several shards into the result that a single database would give (docs/architecture/8-sql.md).

The part of a query that was not pushed down runs in an in-memory SQLite database. Rows from a single shard, and rows
whose order does not matter, are only concatenated.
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
    """Returns each statement's result from the shards' rows. Raises StoreError for the first statement that fails or
    misses its `expect_rows`."""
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
        except Exception as error:  # Users' values can cause any error here.
            raise fault(error) from error
    return results


def _expected(bound: Bound, result: Result) -> Result:
    if 0 <= bound.expect_rows != result.row_count:
        raise ExpectationFailed.of_rows(bound.expect_rows, result.row_count)
    return result


def merge(bound: Bound, rows: dict[int, ShardRows]) -> Result:
    """Merges one statement's fragments. Raises StoreError if the remaining query fails or its result is too large."""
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
    """Converts a row for the client. Works on a copy, because the shard may still hold the original."""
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
