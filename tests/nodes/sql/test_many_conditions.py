"""Statements with very many conditions give PostgreSQL's answers, and a limit is named when it is met."""

from __future__ import annotations

import pytest

from nodes.pgwire import commands
from nodes.sql.text import MAX_PARAMETERS
from tests.nodes.sql.differential import difference
from tests.support.tiers import long
from txstore.errors import TooLarge


def nested(levels: int, width: int) -> str:
    """Returns what Q objects give if they are combined with & and | in turn."""
    condition = "a = 0"
    for level in range(levels):
        operator = "AND a <>" if level % 2 else "OR a ="
        condition = f"({condition}{''.join(f' {operator} {level * width + number}' for number in range(width))})"
    return condition


def conditions(count: int) -> dict[str, str]:
    numbers = range(5, 5 + count)
    pairs = ", ".join(f"({number}, {number})" for number in numbers[:1_100])  # PostgreSQL itself takes few more
    return {
        "AND": " AND ".join(f"a <> {number}" for number in numbers),
        "NOT IN of pairs": f"(id, a) NOT IN ({pairs})",
        "IN of pairs": f"(id, a) IN ({pairs})",
        "OR": " OR ".join(f"(id = {number} AND a = {number})" for number in numbers),
        "CASE": f"CASE {' '.join(f'WHEN id = {number} THEN {number}' for number in numbers)} ELSE 0 END > 9",
        "may fail": " AND ".join(f"a + 1 <> {number}" for number in numbers),
        "deep": nested(min(count, 2_000), 1),
        "deep and wide": nested(60, count // 55),
    }


@pytest.fixture(scope="module")
def tables(nodes):
    databases = nodes("event loop")
    databases.clear()
    databases.run("CREATE TABLE t (id int PRIMARY KEY, a int, b int)")
    databases.run("INSERT INTO t SELECT i, nullif(i, 2), 0 FROM generate_series(1, 40) AS i")
    return databases


def assert_agrees(databases, sql):
    theirs, ours = databases.query(sql)
    assert not theirs.error
    assert not difference(theirs, ours, is_ordered=False)


@pytest.mark.parametrize("count", [1_100, long(11_000)])
@pytest.mark.parametrize("kind", conditions(0))
def test_a_query_may_have_thousands_of_conditions(tables, kind, count):
    assert_agrees(tables, f"SELECT id FROM t WHERE {conditions(count)[kind]}")


@pytest.mark.parametrize("kind", ["AND", *map(long, list(conditions(0))[1:])])
def test_a_write_may_have_a_thousand_conditions(tables, kind):
    condition = conditions(1_100)[kind]
    tables.run("BEGIN")
    try:
        assert_agrees(tables, f"UPDATE t SET b = 1 WHERE {condition} RETURNING id")
        assert_agrees(tables, f"DELETE FROM t WHERE md5(b::text) <> '' AND ({condition}) RETURNING id")
    finally:
        tables.run("ROLLBACK")


def test_a_key_among_many_conditions_still_bounds_the_search(tables):
    others = " AND ".join(f"a <> {number}" for number in range(100, 400))
    assert tables.ours.explain(f"SELECT 1 FROM t WHERE {others} AND id > 37 AND {others}").endswith("Rows read: 3")


@pytest.mark.parametrize("count", [MAX_PARAMETERS + 1, 65_535])
def test_the_limit_on_parameters_is_named(tables, count):
    sql = f"SELECT 1 IN ({','.join(f'${number + 1}' for number in range(count))})"
    with pytest.raises(TooLarge, match=f"at most {MAX_PARAMETERS} parameters"):
        commands.split(sql)
