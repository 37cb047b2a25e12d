"""Finds the SQL scripts, and compares their answers with PostgreSQL's."""

from __future__ import annotations

from pathlib import Path

from tests.nodes.sql.differential import REFUSED, DatabasePair, difference

SCRIPTS = sorted(Path(__file__).with_name("scripts").glob("*.sql"))


def mismatch(databases: DatabasePair, line: str) -> str:
    sql, _, mark = line.partition(" -- ")
    if mark == "refused":
        return "" if (ours := databases.ours.query(sql)).error == REFUSED else f": it is not refused: {ours}"
    if mark == "only PostgreSQL":
        return databases.theirs.query(sql).message
    theirs, ours = databases.query(sql)
    if bool(theirs.error) != (mark == "fails"):
        return f": its mark does not fit PostgreSQL's answer: {theirs}"
    is_new_index = theirs.message.startswith("could not create unique index")  # the store reports the duplicate
    if theirs.message != ours.message and not is_new_index:
        return f": {theirs}, but the store says {ours}"
    if sql.startswith("EXPLAIN"):  # the plans differ
        theirs, ours = (each._replace(rows=(), row_count=0) for each in (theirs, ours))
    return difference(theirs, ours, is_ordered="ORDER BY" in sql)
