"""Tests that EXISTS and LIMIT stop after the first rows, and that the shards aggregate behind an index."""

from __future__ import annotations

import pytest

from tests.nodes.sql import tracker

pytestmark = pytest.mark.slow

FEW = 150
SHARDS = 6
OF_TEAM = "FROM tickets AS t WHERE t.team = m.id"
JOINED = "FROM notes AS n JOIN tickets AS t ON t.id = n.ticket"
CHILDREN = "SELECT {} FROM tickets AS c WHERE c.due = t.id"
NARROW = [
    "SELECT EXISTS (SELECT FROM tickets WHERE team = 2 AND title <> 't1')",
    "SELECT 1 FROM tickets WHERE team = 2 AND due > 100 LIMIT 1",
    "SELECT 1 FROM notes AS n JOIN tickets AS t ON t.id = n.ticket WHERE t.team = 2 LIMIT 1",
    "SELECT 1 FROM teams AS m JOIN tickets AS t ON t.team = m.id WHERE m.id = 2 LIMIT 1",
    "SELECT count(*) FROM (SELECT id FROM tickets WHERE team = 2 LIMIT 20) AS limited",
    "SELECT * FROM notes WHERE ticket IN (SELECT id FROM tickets ORDER BY due DESC, id LIMIT 3)",
    f"SELECT id, EXISTS (SELECT {OF_TEAM} AND due > 100) FROM teams AS m",
    f"SELECT id FROM teams AS m WHERE name <> '' AND EXISTS (SELECT {OF_TEAM})",
    f"SELECT id FROM teams AS m WHERE NOT EXISTS (SELECT {OF_TEAM})",
    f"SELECT id FROM teams AS m WHERE NOT EXISTS (SELECT {OF_TEAM} AND owner = ANY('{{}}'))",
    "SELECT id FROM teams WHERE id < 9 AND id NOT IN (SELECT team FROM tickets)",
    f"SELECT id, (SELECT title {OF_TEAM} ORDER BY t.id DESC LIMIT 1 OFFSET 1) FROM teams AS m",
    f"SELECT id, (SELECT title {OF_TEAM} AND title LIKE '%7' ORDER BY t.id LIMIT 1) FROM teams AS m WHERE id = 2",
    f"SELECT id, (SELECT max(t.id) {OF_TEAM}) FROM teams AS m",
    "SELECT DISTINCT t.* FROM tickets AS t JOIN notes AS n ON n.ticket = t.id ORDER BY t.id LIMIT 4",
    """SELECT t.id, count(n.id) FROM tickets AS t LEFT JOIN notes AS n ON n.ticket = t.id
        GROUP BY t.id ORDER BY t.due, t.id LIMIT 4""",
    "SELECT id FROM tickets WHERE id IN (SELECT id FROM tickets WHERE team = 2) ORDER BY id LIMIT 4",
    "SELECT t.id, p.title FROM tickets AS t LEFT JOIN tickets AS p ON p.id = t.parent ORDER BY t.due, t.id LIMIT 4",
    f"SELECT t.id, ({CHILDREN.format('count(*)')}) FROM tickets AS t WHERE md5(title) > '' ORDER BY due, id LIMIT 4",
    "SELECT 1 FROM notes WHERE id IN (SELECT id FROM tickets) OR id IN (SELECT id FROM notes WHERE words > 9) LIMIT 1",
    f"SELECT EXISTS (SELECT {JOINED} WHERE n.words > 0)",
    f"SELECT count(*) FROM (SELECT n.id {JOINED} WHERE n.words > 0 LIMIT 9) AS limited",
    "SELECT id FROM tickets AS t WHERE EXISTS (SELECT FROM archive WHERE ticket = t.id) ORDER BY due LIMIT 4",
]
# The first rows would not be enough for these.
WHOLE = [
    f"SELECT id, EXISTS (SELECT {OF_TEAM} AND md5(title) = md5('t999')) FROM teams AS m",
    f"SELECT id FROM teams AS m WHERE EXISTS (SELECT {OF_TEAM} AND t.due < m.id * 2)",
    f"SELECT id, (SELECT title {OF_TEAM} AND title = 't998' ORDER BY t.id LIMIT 1) FROM teams AS m",
    f"SELECT id, (SELECT title {OF_TEAM} ORDER BY md5(title) LIMIT 1) FROM teams AS m",
    f"SELECT id, (SELECT max(t.id) + count(*) {OF_TEAM}) FROM teams AS m",
    "SELECT team, count(*) FROM tickets AS t JOIN teams AS m ON m.id = t.team GROUP BY team ORDER BY team LIMIT 1",
    f"SELECT EXISTS (SELECT {JOINED} WHERE n.id + t.id = 1498)",
    f"SELECT count(*) FROM (SELECT n.id {JOINED} WHERE (n.id + t.id) % 50 = 0 LIMIT 9) AS limited",
    # The rows that one scan of the table finds must not fill the LIMIT of the other.
    *[
        f"""SELECT {shown}, p.due FROM tickets AS t LEFT JOIN tickets AS p ON p.id = t.parent
            WHERE {condition} ORDER BY t.id DESC LIMIT 3"""
        for shown in ("t.id", "t.title")
        for condition in ("coalesce(p.id, 0) < 400", "md5(t.title) < '1' OR t.id < 700")
    ],
    f"SELECT id FROM tickets AS t WHERE NOT EXISTS ({CHILDREN.format('')} AND c.id <> t.id) ORDER BY id LIMIT 2",
    """SELECT t.id FROM tickets AS t LEFT JOIN tickets AS p ON p.id = t.parent
        WHERE 1 / coalesce(p.id, t.id % 2) = 0 ORDER BY t.id DESC LIMIT 3""",
    """SELECT t.id, CASE WHEN t.parent > 0 THEN p.id::present END FROM tickets AS t
        LEFT JOIN tickets AS p ON p.id = t.parent ORDER BY t.due, t.id LIMIT 5""",
]
# Each has the most rows that it may read. A team has 334 tickets, and an owner 5.
AGGREGATES = {
    "SELECT count(*) FROM tickets WHERE team = 2": 334,
    "SELECT count(*), sum(id) FROM tickets WHERE team IN (2, 4) AND id > 500": 167,
    "SELECT count(*) FILTER (WHERE id < 50) FROM tickets WHERE due < 100": 100,
    "SELECT count(*) FROM tickets WHERE owner IS NULL": 4,
    "SELECT count(*) FROM tickets WHERE team = 9": 0,
    "SELECT count(*), avg(due) FROM tickets WHERE owner = 9999": 0,
    "SELECT count(*), avg(due) FROM tickets WHERE owner = 5 AND title <> 't5'": 10,
    "SELECT count(*) FROM tickets WHERE due = 7 AND title = 't1' HAVING count(*) > 0": 2,
    "SELECT team, count(DISTINCT owner) FROM tickets WHERE due < 100 GROUP BY team ORDER BY 2, 1 LIMIT 2": 200,
    "SELECT DISTINCT team FROM tickets WHERE owner IN (5, 6)": 20,
}


@pytest.fixture(scope="module")
def databases(nodes):
    tracker.create(pair := nodes("event loop"))
    pair.run("CREATE TABLE archive (id INT PRIMARY KEY, ticket INT UNIQUE)")
    pair.run("CREATE DOMAIN present AS INT NOT NULL")
    with pair.ours.sql_server().connect() as session:
        session.execute("ANALYZE archive")
    return pair


@pytest.mark.parametrize("sql", NARROW)
def test_a_statement_stops_after_the_first_matches(databases, sql):
    tracker.compare(databases, sql)
    assert tracker.rows_read(databases.ours, sql) < FEW


@pytest.mark.parametrize("sql", WHOLE)
def test_a_statement_that_needs_later_rows_gets_them(databases, sql):
    tracker.compare(databases, sql)


def test_a_limit_that_few_rows_pass_sorts_its_table_at_most_three_times(databases):
    sql = "SELECT id FROM tickets WHERE md5(title) = md5('t999') ORDER BY title, id LIMIT 1"
    tracker.compare(databases, sql)
    assert tracker.rows_read(databases.ours, sql) <= 3 * tracker.TICKETS


def test_a_subquery_is_read_only_for_the_rows_that_come_first_after_a_sort(databases):
    sql = "SELECT id, (SELECT count(*) FROM notes WHERE ticket = t.id) FROM tickets AS t WHERE due < 80"
    for rest in ("ORDER BY title LIMIT 3", "AND md5(title) < '2' ORDER BY team, md5(title) LIMIT 3"):
        tracker.compare(databases, f"{sql} {rest}")
    assert tracker.rows_read(databases.ours, f"{sql} ORDER BY title LIMIT 3") < 2 * 80 + 40


@pytest.mark.parametrize(("sql", "max_rows"), AGGREGATES.items())
def test_the_shards_aggregate_what_an_index_finds(databases, sql, max_rows):
    tracker.compare(databases, sql)
    assert "The shards run" in databases.ours.explain(sql)
    assert tracker.rows_read(databases.ours, sql) <= max_rows + SHARDS  # each counts at least its answer


@pytest.mark.parametrize("condition", ["$1 > 3", "team = $1", "$1 > 3 GROUP BY id % 2"])
def test_a_count_of_entries_applies_the_conditions_that_postgresql_tests_only_once(databases, condition):
    for value in (2, 3, 9999):
        tracker.compare(databases, f"SELECT count(*) FROM tickets WHERE team = $2 AND {condition}", [value, 2])


def test_these_reads_see_their_transaction_and_their_snapshot(databases):
    statements = [*AGGREGATES, NARROW[6], NARROW[10]]
    before = databases.ours.client.query("SELECT count(*) FROM tickets").session_token
    databases.run("BEGIN")
    databases.run("INSERT INTO tickets VALUES (2000, 4, 5, 3000, 'new'), (2001, 2, NULL, 3, 'new')")
    databases.run("UPDATE tickets SET team = 1 WHERE id = 1000")
    for sql in statements:
        tracker.compare(databases, sql)
    databases.run("COMMIT")
    try:
        assert databases.ours.client.query("SELECT count(*) FROM tickets WHERE team = 4", as_of=before)[0][0] == 0
    finally:
        databases.run("DELETE FROM tickets WHERE id >= 2000")
        databases.run("UPDATE tickets SET team = 2 WHERE id = 1000")


@pytest.mark.parametrize(
    ("sql", "write"),
    [
        ("SELECT count(*) FROM tickets WHERE owner = 5", "UPDATE tickets SET owner = 5 WHERE id = 6"),
        ("SELECT count(*) FROM tickets WHERE owner = 5", "DELETE FROM tickets WHERE id = 5"),
        ("SELECT max(title), count(*) FROM tickets WHERE owner = 5", "UPDATE tickets SET title = 'x' WHERE id = 5"),
        (f"SELECT id, EXISTS (SELECT {OF_TEAM}) FROM teams AS m", "UPDATE tickets SET team = 4 WHERE id = 900"),
    ],
)
def test_these_reads_lock_what_they_relied_on(databases, sql, write):
    free = "UPDATE tickets SET title = 'x' WHERE id = 777"
    assert tracker.blocked_by(databases.ours, sql, [write, free]) == [write]
