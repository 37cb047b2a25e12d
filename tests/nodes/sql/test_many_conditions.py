"""Statements with very many conditions give PostgreSQL's answers, and a limit is named when it is met."""

from __future__ import annotations

from uuid import UUID

import pytest
from psycopg import errors

from nodes.pgwire import commands
from nodes.sql.text import MAX_LENGTH, MAX_PARAMETERS
from tests.nodes.sql.differential import difference, store
from tests.support.tiers import long
from txstore.errors import TooLarge

pytestmark = pytest.mark.slow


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


@pytest.mark.long
def test_the_search_for_a_union_ends_in_deeply_nested_ors(tables):
    assert_agrees(tables, f"SELECT id FROM t WHERE {nested(2_000, 1)}")


@pytest.mark.long
def test_the_limit_on_nesting_is_named(tables):
    with pytest.raises(TooLarge, match="nested too deeply: write it with fewer levels") as raised:
        tables.ours.execute(f"SELECT id FROM t WHERE a = {'(SELECT ' * 1_000}1{')' * 1_000}")
    assert raised.value.info.sqlstate == "54001"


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
    with pytest.raises(TooLarge, match=f"at most {MAX_PARAMETERS} parameters"):
        tables.ours.execute(sql, [0] * count)


@pytest.fixture(scope="module")
def session():
    """Has its own node, because an SQL server leaves its tables and roles there."""
    with store() as ours, ours.sql_server().connect() as connection:
        connection.execute("CREATE TABLE t (id int PRIMARY KEY, name varchar(99), token uuid UNIQUE)")
        connection.execute(
            "INSERT INTO t SELECT i, repeat('x', 30) || i, lpad(to_hex(i), 32, '0')::uuid FROM generate_series(1, 9) i"
        )
        yield connection


@pytest.mark.long
@pytest.mark.parametrize("count", [30_000, 100_000])
def test_a_long_list_does_not_count_towards_the_length_of_a_query(session, count):
    tokens = ", ".join(f"'{UUID(int=number)}'::uuid" for number in range(3, count))
    names = ", ".join(f"'{'x' * 30}{number}'" for number in range(3, count))
    assert min(len(tokens), len(names)) > MAX_LENGTH
    assert session.execute(f"SELECT count(*) FROM t WHERE token IN ({tokens})").fetchall() == [(7,)]
    assert session.execute(f"SELECT id FROM t WHERE name NOT IN ({names}) AND id > 1 FOR SHARE").fetchall() == [(2,)]
    with pytest.raises(errors.ProgramLimitExceeded, match=f"{MAX_LENGTH} characters"):
        session.execute(f"SELECT ARRAY[{tokens}]")


def test_a_cursor_and_a_prepared_statement_keep_all_values_of_a_long_list(session):
    query = f"SELECT id FROM t WHERE id IN ({', '.join(map(str, range(8, 12_000)))}) ORDER BY 1"
    session.execute(f"PREPARE listed AS {query}; DECLARE listed CURSOR WITH HOLD FOR {query}")
    for sql in ("EXECUTE listed", "FETCH ALL listed"):
        assert session.execute(sql).fetchall() == [(8,), (9,)]
