"""Merges the rows of several shards into the result that a single database would give (docs/architecture/8-sql.md).

The part of a query that was not pushed down runs in an in-memory SQLite database. Rows from a single shard, and rows
whose order does not matter, are only concatenated.
"""

from __future__ import annotations

from collections.abc import Sequence

from nodes.sql.plan import BoundStatement, MergePlan
from nodes.sql.schema import ShardRows, quote
from nodes.sql.time_budget import BudgetExceeded
from nodes.sql.values.functions import scratch_connection
from nodes.sql.values.text_format import format_rows
from nodes.sql.values.types import to_client
from nodes.storage.sqlite.connection import collect_rows
from txstore.errors import ExpectationFailed, StoreError, internal_error
from txstore.protocol.requests import Result, Value


def results_of(bounds: Sequence[BoundStatement], rows: dict[str, list[ShardRows]]) -> list[Result]:
    """Returns each statement's result from the shards' rows. Raises StoreError for the first statement that fails or
    misses its `expect_rows`."""
    found: list[dict[int, ShardRows]] = [{} for _ in bounds]
    remaining = {shard: iter(shard_rows) for shard, shard_rows in rows.items()}
    results = []
    for number, bound in enumerate(bounds):
        for shard in bound.fragments:
            found[number][shard] = next(remaining[f"s{shard}"])
        try:
            results.append(check_row_count(bound, merge(bound, found[number])))
        except StoreError as error:
            error.info.statement = number
            raise
        except BudgetExceeded:
            raise
        except Exception as error:  # Users' values can cause any error here.
            raise internal_error(error) from error
    return results


def check_row_count(bound: BoundStatement, result: Result) -> Result:
    if 0 <= bound.expect_rows != result.row_count:
        raise ExpectationFailed.of_rows(bound.expect_rows, result.row_count)
    return result


def merge(bound: BoundStatement, rows: dict[int, ShardRows]) -> Result:
    """Merges one statement's fragments. Raises StoreError if the remaining query fails or its result is too large."""
    plan = bound.merge
    if len(rows) == 1:
        (response,) = rows.values()
        found = response.rows
        count = response.row_count
    elif plan.sql:
        found = _query(plan, rows)
        count = len(found)
    else:
        found = _concatenate(plan, rows)
        count = sum(response.row_count for response in rows.values())
    if bound.as_text:
        found = format_rows(found, [column.type for column in bound.columns], bound.zone)
    elif plan.decode:
        found = [_to_client_row(row, bound) for row in found]
    return Result(list(bound.columns), found, count)


def _to_client_row(row: list[Value], bound: BoundStatement) -> list[Value]:
    """Converts a row for the client. Works on a copy, because the shard may still hold the original."""
    row = list(row)
    for position in bound.merge.decode:
        row[position] = to_client(bound.columns[position].type, row[position])
    return row


def _concatenate(plan: MergePlan, rows: dict[int, ShardRows]) -> list[list[Value]]:
    if plan.order is not None and any(response.rows for response in rows.values()):
        return collect_rows(rows[shard].rows[place] for shard, place in plan.order)
    return collect_rows(row for shard in sorted(rows) for row in rows[shard].rows)


def _query(plan: MergePlan, rows: dict[int, ShardRows]) -> list[list[Value]]:
    connection = scratch_connection()
    names = ", ".join(quote(name) for name in plan.names)
    placeholders = ", ".join("?" * len(plan.names))
    connection.execute(f"CREATE TABLE gathered ({names})")
    cursor = connection.cursor()
    try:
        every = [row for shard in sorted(rows) for row in rows[shard].rows]
        connection.executemany(f"INSERT INTO gathered VALUES ({placeholders})", every)
        return collect_rows(cursor.execute(plan.sql, tuple(plan.params)))
    finally:
        cursor.close(True)  # a result that is too large is not read to its end
        connection.execute("DROP TABLE gathered")
