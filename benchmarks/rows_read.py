"""Compares the rows that a statement reads on txstore and on PostgreSQL, as their EXPLAINs report them."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Any

FACTOR = 3
SLACK_ROWS = 100
# These prefixes are txstore's and PostgreSQL's. The second one runs a write, so its caller must roll back.
EXPLAINS = ("EXPLAIN (FORMAT JSON) ", "EXPLAIN (ANALYZE, FORMAT JSON) ")
_COUNTED = ("Actual Rows", "Rows Removed by Filter", "Rows Removed by Index Recheck")

Plan = dict[str, Any]


@dataclass(frozen=True)
class RowsRead:
    """The result for one statement. `ours` is None if txstore has not counted, as for a write by key."""

    source: str  # the flow or the shape
    sql: str
    ours: int | None
    theirs: int
    reads: str  # txstore's access paths
    error: str = ""

    @classmethod
    def of(cls, source: str, sql: str, ours: Plan, theirs: Plan) -> RowsRead:
        """Takes the top nodes of both plans. A read of a cached table is an error, because it hides the rows."""
        reads = ours.get("Reads", [])
        paths = "; ".join(f"{read['Relation Name']}, {read['Access Path']}: {read['Rows Read']}" for read in reads)
        error = "it has read a cached table" if any(read["Access Path"] == "cached table" for read in reads) else ""
        return cls(source, sql, ours.get("Rows Read"), scanned_rows(theirs), paths, error)

    @property
    def is_counted(self) -> bool:
        return self.ours is not None or bool(self.error)

    @property
    def is_excessive(self) -> bool:
        return bool(self.error) or (self.ours or 0) > FACTOR * self.theirs + SLACK_ROWS


def scanned_rows(plan: Plan) -> int:
    """Adds up what PostgreSQL's scans of tables have returned or removed. Its figures are averages over the loops."""
    rows = sum(scanned_rows(child) for child in plan.get("Plans", []))
    if "Relation Name" in plan and plan["Node Type"].endswith("Scan"):
        rows += round(sum(plan.get(name, 0) for name in _COUNTED) * plan["Actual Loops"])
    return rows


def percent_within(results: list[RowsRead]) -> float:
    """Returns the share of the counted statements that read no more than they may. It is 0 if none was counted."""
    counted = [result for result in results if result.is_counted]
    return round(100 * sum(not result.is_excessive for result in counted) / max(1, len(counted)), 1)


def report(results: list[RowsRead], max_characters: int | None = 200) -> str:
    """Gives the share, and lists the excessive statements with the worst first."""
    counted = sum(result.is_counted for result in results)
    lines = [
        f"Of {counted} distinct statements, {percent_within(results)} % read at most {FACTOR} x PostgreSQL's rows"
        f" + {SLACK_ROWS}. EXPLAIN gave no count for {len(results) - counted} more."
    ]
    excessive = [result for result in results if result.is_excessive]
    for result in sorted(excessive, key=lambda result: -(result.ours or 0) / (result.theirs + SLACK_ROWS)):
        problem = result.error or f"{result.ours} rows against {result.theirs}"
        sql = re.sub(r"\s+", " ", result.sql)
        lines += [f"- {result.source}: {problem} ({result.reads[:max_characters]})", f"  {sql[:max_characters]}"]
    return "\n".join(lines)
