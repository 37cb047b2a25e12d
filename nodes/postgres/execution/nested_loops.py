"""Keeps PostgreSQL from joining many loaded rows in quadratic time.

The gathered rows have already passed most of the statement's filters, but PostgreSQL expects these to remove as large
a share as of a whole table. So it may expect one row where there are thousands, and scan another table for each of
them. Statistics cannot correct that, because most expressions have none.

So before a large join, its plan is judged as if every loaded row passed every filter. Nested loops are switched off
only if that makes the plan much cheaper, because those that search an index are what a correlated subquery needs.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any, NamedTuple

import msgspec

from nodes.postgres.client.connection import PostgresConnection

MAX_PAIRS = 50_000  # comparing so many pairs of rows takes about as long as judging a plan and loading its rows
MIN_GAIN = 4  # the plan without nested loops must be so many times cheaper
NO_NESTED_LOOPS = "SET LOCAL enable_nestloop = off"
_STRING = re.compile(r"'[^']*'")
_OUTER_COLUMN = re.compile(r'[\w"]\.[^\W\d]|[\w"]\."')  # an index condition qualifies only the columns of other scans


class Effort(NamedTuple):
    """Estimates the `rows` that one execution of a plan's node returns, and those that it has `visited` for them."""

    rows: float
    visited: float


def may_be_quadratic(scanned_rows: Sequence[int]) -> bool:
    """Returns whether a join of two scans with these numbers of rows could compare more than MAX_PAIRS."""
    *_, second, largest = sorted([0, 0, *scanned_rows])
    return second * largest > MAX_PAIRS and second > MIN_GAIN


def avoid_quadratic_joins(
    connection: PostgresConnection, sql: str, params: Sequence[str | None], row_counts: dict[str, int]
) -> None:
    """Switches nested loops off for the open transaction if the client's text gains much by that. `row_counts` has
    the number of loaded rows by the tables' short names. Raises the errors of planning the text.
    """

    def visited() -> float:
        ((explained,),), _ = connection.execute(f"EXPLAIN (FORMAT JSON) {sql}", params)
        return _effort(msgspec.json.decode(explained or b"")[0]["Plan"], row_counts).visited

    if (usual := visited()) > MAX_PAIRS + MIN_GAIN * sum(row_counts.values()):
        connection.run(NO_NESTED_LOOPS)
        if MIN_GAIN * visited() > usual:
            connection.run("SET LOCAL enable_nestloop = on")


def _effort(node: dict[str, Any], row_counts: dict[str, int]) -> Effort:
    """Returns the effort for a node of EXPLAIN's JSON, if no filter removes a row and no join multiplies them."""
    children = [(child, _effort(child, row_counts)) for child in node.get("Plans", ())]
    inputs = [effort for child, effort in children if child["Parent Relationship"] not in ("InitPlan", "SubPlan")]
    rows = (
        max([effort.rows for effort in inputs]) if inputs and "Recheck Cond" not in node else _scanned(node, row_counts)
    )
    visited = rows + sum([effort.visited for _, effort in children])
    if node["Node Type"] == "Nested Loop":
        outer, inner = inputs
        visited += outer.rows * inner.visited
    expressions = str([value for name, value in node.items() if name != "Plans"])
    for child, effort in children:
        if child["Parent Relationship"] == "SubPlan" and f"(hashed {child['Subplan Name']})" not in expressions:
            visited += rows * effort.visited
    return Effort(1 if node.get("Strategy") == "Plain" else rows, visited)


def _scanned(node: dict[str, Any], row_counts: dict[str, int]) -> float:
    """Returns the rows of a scan. A search by the values of another scan counts as one row."""
    condition = node.get("Index Cond") or node.get("Recheck Cond") or ""
    if _OUTER_COLUMN.search(_STRING.sub("", condition)):
        return 1
    if node["Node Type"] == "CTE Scan":
        return max(row_counts.values())
    return row_counts.get(node.get("Relation Name", ""), float(node["Plan Rows"]))
