"""Runs each file of scripts/ on PostgreSQL and on the store. Each line is a statement, and must get the same answer.

A statement fails if and only if its line ends with `-- fails`. The rows of a statement with ORDER BY must have the same
order. If a line ends with `-- refused`, only the store gets it, and must refuse it.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.sql.differential import REFUSED, DatabasePair, difference
from tests.support.tiers import long

LONG_SCRIPTS = (
    "schema_changes",
    "migrations",
    "altered_types",
    "clocks",
    "routines",
    "blocks",
    "routines_with_ddl",
    "deferred_triggers",
    "bulk_triggers",
    "sandbox",
    "routine_definitions",
    "routine_surroundings",
    "reloading",
    "small_changes",
    "routine_edge_cases",
    "inline",
    "names",
    "extensions",
    "exclusion",
    "edge_cases",
    "rare_types",
    "embedded_postgres",
    "not_valid",
    "materialized",
)
SCRIPTS = sorted(Path(__file__).with_name("scripts").glob("*.sql"))


def mismatch(databases: DatabasePair, line: str) -> str:
    sql, _, mark = line.partition(" -- ")
    if mark == "refused":
        return "" if (ours := databases.ours.query(sql)).error == REFUSED else f": it is not refused: {ours}"
    theirs, ours = databases.query(sql)
    if bool(theirs.error) != (mark == "fails"):
        return f": its mark does not fit PostgreSQL's answer: {theirs}"
    is_new_index = theirs.message.startswith("could not create unique index")  # the store reports the duplicate
    if theirs.message != ours.message and not is_new_index:
        return f": {theirs}, but the store says {ours}"
    return difference(theirs, ours, is_ordered="ORDER BY" in sql)


@pytest.mark.parametrize(
    "path",
    [long(each) if each.stem in LONG_SCRIPTS else each for each in SCRIPTS],
    ids=lambda path: path.stem,
)
def test_a_script_gets_the_answers_of_postgresql(databases, path):
    lines = [line for line in path.read_text(encoding="utf-8").splitlines() if not line.startswith("--")]
    found = [line + diff for line in lines if (diff := mismatch(databases, line))]
    assert not found, "\n".join(found)
