"""Compares statements over the table of expressions.py on both paths, and undoes what they change."""

from __future__ import annotations

import math
import random
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from tests.nodes.sql.differential import REFUSED, DatabasePair, QueryOutcome, difference, gathered
from tests.nodes.sql.expressions import TABLE, rows

SUM_TOLERANCE = 1e-12  # the relative difference allowed between sums in different orders
DOCUMENTED = re.compile(
    "avg of a double precision beyond|outside the years 1 to 9999|a LIKE pattern that ends with its escape"
    "|several statements in one text|CREATE TABLE AS"
    "|SELECT INTO|as a statement; docs/reference/sql.md|temporary objects|the row type of a table or a view"
)

_INSERT = f"INSERT INTO t VALUES ({', '.join(f'${at}' for at in range(1, 13))})"
_SIMPLE = re.compile(r"(SELECT|INSERT|UPDATE|DELETE)\b")


def create(databases: DatabasePair) -> None:
    databases.run(TABLE)
    for row in rows(random.Random(20), 14):
        databases.run(_INSERT, row)


def answers(databases: DatabasePair, sql: str, params: Sequence[Any] = ()) -> tuple[QueryOutcome, QueryOutcome]:
    is_write = not sql.startswith("SELECT") or " INTO " in sql.upper()
    if is_write:
        databases.run("BEGIN")
    theirs, ours = databases.query(sql, params)
    if is_write:
        databases.run("ROLLBACK")
    return theirs, ours


def mismatches(databases: DatabasePair, sql: str, params: Sequence[Any] = (), gathers: bool = True) -> list[str]:
    """Compares the statement as it is. If it `gathers`, it also compares a form that the shards cannot run."""
    found = []
    for text in (sql, gathered(sql)) if gathers and _SIMPLE.match(sql) else (sql,):
        theirs, ours = answers(databases, text, params)
        is_ordered = ("ORDER BY" in sql and "DISTINCT" not in sql) or "VALUES" in sql
        if diff := mismatch(sql, theirs, ours, is_ordered):
            found.append(f"{text} {params}{diff}")
    return found


def mismatch(sql: str, theirs: QueryOutcome, ours: QueryOutcome, is_ordered: bool) -> str:
    """Returns "" if the answers are equal, or differ only as docs/reference/sql.md says."""
    if (ours.error == REFUSED and DOCUMENTED.search(ours.message)) or _depends_on_plan(sql, theirs.error, ours.error):
        return ""
    if ("sum(" in sql or "avg(" in sql) and theirs.columns == ours.columns:
        sums = [value for row in theirs.rows for value in row if isinstance(value, float)]
        theirs, ours = (
            each._replace(rows=[[_nearest(value, sums) for value in row] for row in each.rows])
            for each in (theirs, ours)
        )
    return difference(theirs, ours, is_ordered)


def _nearest(value: Any, sums: list[float]) -> Any:
    """The last digits of PostgreSQL's sum depend on the order of its rows, and an exact sum is never -0."""
    near = (each for each in sums if isinstance(value, float) and math.isclose(each, value, rel_tol=SUM_TOLERANCE))
    return next(near, value)


def _depends_on_plan(sql: str, theirs: str, ours: str) -> bool:
    """A statement with several faults may report any of them. The plan decides which rows are evaluated and can raise a
    data error, unless the statement reads exactly one row or all rows."""
    if theirs and ours:
        return {theirs[:2], ours[:2]} <= {"22", "23"}
    is_certain = "WHERE id = " in sql or not any(keyword in sql for keyword in ("WHERE", "HAVING", "LIMIT", "OFFSET"))
    return (theirs or ours)[:2] == "22" and not is_certain


TRAPS = (Path(__file__).parent / "traps.txt").read_text(encoding="utf-8").splitlines()
