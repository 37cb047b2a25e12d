"""Merges the rows of several shards into the result that a single database would give.

Each shard has run its *fragment* of the statement. What remains, such as sorting all rows or adding up the shards'
counts, runs in an in-memory SQLite database (`MergePlan.sql`). If only one shard has answered, or nothing remains, the
rows are only concatenated.
See docs/architecture/sql.md#pushdown.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache

import apsw

from nodes.sql.fragments import ShardRows
from nodes.sql.plans.bound import BoundStatement, MergePlan
from nodes.sql.plans.pushdown import MATCHES
from nodes.sql.pushdown.planner import GATHERED
from nodes.sql.run_state import RunState
from nodes.sql.time_budget import BudgetExceeded
from nodes.sql.values.functions import close_scratch_connection, scratch_connection
from nodes.sql.values.text_format import format_rows
from nodes.sql.values.types import to_client
from nodes.storage.sqlite.connection import collect_rows
from txstore.errors import ExpectationFailed, StoreError, TooLarge, internal_error
from txstore.protocol.quoting import quote
from txstore.protocol.requests import Result, Value

MAX_COLUMNS = 2_000  # of a table in SQLite


def results_of(states: Sequence[RunState], rows: dict[str, list[ShardRows]]) -> list[Result]:
    """Returns each statement's result from the shards' rows, and counts them in its state.

    `rows` maps a shard's name, such as `s1`, to the results of its fragments, in the order of the statements. Raises
    StoreError for the first statement that fails or misses its `expect_rows`, and BudgetExceeded if merging takes too
    long for the event loop.
    """
    remaining = {shard: iter(shard_rows) for shard, shard_rows in rows.items()}
    results = []
    for number, state in enumerate(states):
        bound = state.bound
        answers: dict[int, ShardRows] = {}
        state.rows_read = 0
        for shard in bound.fragments:
            answers[shard] = answer = next(remaining[f"s{shard}"])
            state.rows_read += max(answer.scanned, answer.row_count)
        if bound.merge.sql and bound.labels.wanted_indexes and bound.merge.names[-1] == MATCHES:
            matches = sum([row[-1] for answer in answers.values() for row in answer.rows])
            state.matches_by_table = {bound.labels.wanted_indexes[0].table_id: matches}
        try:
            results.append(check_row_count(bound, merge(bound, answers)))
            state.row_count = results[-1].row_count
        except StoreError as error:
            error.info.statement = number
            raise
        except BudgetExceeded:
            raise  # This is no failure of the statement, so it must not become an internal error.
        except Exception as error:  # Users' values can cause any error here.
            raise internal_error(error) from error
    return results


def check_row_count(bound: BoundStatement, result: Result) -> Result:
    """Returns `result`. Raises ExpectationFailed if the client expects another number of rows."""
    # An `expect_rows` of -1 accepts any number.
    if 0 <= bound.expect_rows != result.row_count:
        raise ExpectationFailed.of_rows(bound.expect_rows, result.row_count)
    return result


def merge(bound: BoundStatement, rows: dict[int, ShardRows]) -> Result:
    """Merges the results of one statement's fragments, which `rows` has by shard number. Raises StoreError if the
    remaining query fails or its result is too large.
    """
    plan = bound.merge
    if len(rows) == 1 and not plan.is_partial:
        (response,) = rows.values()
        merged = response.rows
        count = response.row_count
    elif plan.sql:
        merged = _query(plan, rows)
        count = len(merged)
    else:
        merged = _concatenate(plan, rows)
        count = sum(response.row_count for response in rows.values())
    # The rows are still in the engine's form. The client gets them as PostgreSQL's texts, or as typed values.
    if bound.as_text and merged:
        merged = format_rows(merged, [column.type for column in bound.columns], bound.zone)
    elif plan.decode:
        merged = [_to_client_row(row, bound) for row in merged]
    return Result(list(bound.columns), merged, count)


def _to_client_row(row: list[Value], bound: BoundStatement) -> list[Value]:
    """Converts the values at the positions in `MergePlan.decode` from the engine's form to the client's. Works on a
    copy, because the shard may still hold the original.
    """
    row = list(row)
    for position in bound.merge.decode:
        row[position] = to_client(bound.columns[position].type, row[position])
    return row


def _concatenate(plan: MergePlan, rows: dict[int, ShardRows]) -> list[list[Value]]:
    """Joins the rows by shard number, or in the order of the inserted rows if they come from an INSERT's RETURNING."""
    # An INSERT without RETURNING has an `order` too, but no rows.
    if plan.order is not None and any(response.rows for response in rows.values()):
        return collect_rows(rows[shard].rows[index] for shard, index in plan.order)
    return collect_rows(row for shard in sorted(rows) for row in rows[shard].rows)


def _query(plan: MergePlan, rows: dict[int, ShardRows]) -> list[list[Value]]:
    """Runs the plan's remaining query over the rows of all shards.

    Its table stays for later merges, because after any change of the schema SQLite prepares all statements again.
    """
    connection = scratch_connection()
    create, insert, with_clause = _staging(plan.names)
    cursor = connection.cursor()
    try:
        connection.execute(create)
        connection.execute("BEGIN")
        connection.executemany(insert, [row for shard in sorted(rows) for row in rows[shard].rows])
        return collect_rows(cursor.execute(with_clause + plan.sql, tuple(plan.params)))
    except apsw.NoMemError as error:  # a worker process limits SQLite's memory
        raise TooLarge("the statement needs too much memory to merge the rows of its shards: ask for less") from error
    finally:
        cursor.close(True)  # a result that is too large is not read to its end
        try:
            connection.execute("ROLLBACK")
        except apsw.Error:  # that needs memory too, and rows that stayed would be part of a later merge
            close_scratch_connection()


@lru_cache(maxsize=256)
def _staging(names: tuple[str, ...]) -> tuple[str, str, str]:
    """Returns the statements that create and fill a table for rows with these columns, and the clause that names it.

    The table's width is a power of two, so that a few tables serve all plans.
    """
    width = min(1 << len(names).bit_length(), MAX_COLUMNS)
    columns = [f"c{position}" for position in range(width)]
    used = ", ".join(columns[: len(names)])
    return (
        f"CREATE TABLE IF NOT EXISTS rows{width} ({', '.join(columns)})",
        f"INSERT INTO rows{width} ({used}) VALUES ({', '.join('?' * len(names))})",
        f"WITH {GATHERED} ({', '.join(map(quote, names))}) AS (SELECT {used} FROM rows{width}) ",
    )
