"""Tests that unions of searches serve OR."""

from __future__ import annotations

import pytest

from tests.nodes.sql import tracker
from tests.nodes.sql.differential import LARGE_PATHS, database_pair

pytestmark = pytest.mark.slow

FEW = 150
MINE = "owner = 5 OR due = 14"
WATCHED = "tickets AS t LEFT JOIN watchers AS w ON w.ticket = t.id"
NARROW = [
    f"SELECT * FROM tickets WHERE {MINE}",
    "SELECT * FROM tickets WHERE owner = 5 OR due = 35",  # both find the ticket 5
    "SELECT * FROM tickets WHERE owner IS NULL OR due BETWEEN 3 AND 9 OR id IN (7, 8)",
    "SELECT * FROM tickets WHERE team = 1 AND (owner = 6 OR (due < 9 AND title <> 't1'))",
    "SELECT * FROM tickets WHERE (owner = 5 AND team = 1) OR (owner = 6 AND team = 1)",
    "SELECT * FROM tickets WHERE owner = 9999 OR due = -1",
    f"SELECT count(*), sum(due) FROM tickets WHERE {MINE}",
    f"SELECT * FROM tickets WHERE {MINE} ORDER BY id DESC LIMIT 3 OFFSET 1",
    f"SELECT md5(title), n.id FROM tickets AS t JOIN notes AS n ON n.ticket = t.id WHERE {MINE}",
    "SELECT * FROM tickets WHERE owner = 5 OR id IN (SELECT ticket FROM watchers WHERE person = 5)",
    "SELECT * FROM tickets WHERE id = 5 OR due IN (SELECT ticket FROM watchers WHERE person = 5)",
    "SELECT * FROM tickets AS t WHERE owner = 5 OR EXISTS (SELECT FROM notes WHERE ticket = t.id AND author = 3)",
    """SELECT * FROM tickets AS t
        WHERE EXISTS (SELECT FROM notes WHERE ticket = t.id AND author = 3 GROUP BY ticket HAVING count(*) > 0)""",
    "SELECT * FROM tickets WHERE id IN (SELECT ticket FROM notes WHERE author = 3 UNION SELECT id FROM teams)",
    f"SELECT t.id, w.id FROM {WATCHED} WHERE t.owner = 5 OR w.person = 5",
    f"SELECT DISTINCT t.* FROM {WATCHED} LEFT JOIN notes AS n ON n.id = w.id WHERE t.owner = 5 OR n.author = 5",
    "SELECT t.id, n.id FROM notes AS n JOIN tickets AS t ON t.owner = n.id OR t.due = n.id WHERE n.id = 5",
    # A team has a third of the tickets, so following the order is better than a union.
    "SELECT id FROM tickets WHERE team IN (SELECT id FROM teams WHERE id = 2) OR owner = 5 ORDER BY due LIMIT 3",
]
# A search for the branches of these would lose rows, or fail.
WHOLE = [
    f"SELECT t.id, w.id FROM {WATCHED} WHERE t.owner = 5 OR w.person IS NULL",
    f"SELECT t.id, w.id FROM {WATCHED} WHERE t.owner = 5 OR coalesce(w.person, 5) = 5",
    f"SELECT t.id, w.id FROM {WATCHED} AND (t.owner = 5 OR t.due = 14)",
    "SELECT t.id, w.id FROM tickets AS t FULL JOIN watchers AS w ON w.id = t.due WHERE t.owner = 5 OR w.person = 5",
    "SELECT id FROM tickets WHERE owner = 5 OR id NOT IN (SELECT ticket FROM watchers WHERE person = 5)",
    "SELECT id FROM tickets AS t WHERE id = 5 OR EXISTS (SELECT count(*) FROM notes WHERE ticket = t.id AND id = 3)",
    "SELECT id FROM tickets WHERE id IN (SELECT ticket FROM notes WHERE author = 3 UNION SELECT 77)",
    "SELECT id FROM (SELECT * FROM tickets ORDER BY id LIMIT 100) AS t WHERE owner = 5 OR due = 700",
]
WRITES = [
    f"UPDATE tickets SET owner = 5, due = due + 7 WHERE {MINE} OR due = 21 RETURNING id",
    f"UPDATE tickets SET title = md5(title) WHERE {MINE} RETURNING id",
    f"SELECT id FROM tickets WHERE {MINE} FOR UPDATE",
    "DELETE FROM tickets WHERE due = 70 OR id IN (SELECT ticket FROM watchers WHERE person = 5) RETURNING id",
]


@pytest.fixture(scope="module")
def databases(nodes):
    tracker.create(pair := nodes("event loop"))
    return pair


@pytest.mark.parametrize("sql", NARROW)
def test_a_union_of_searches_serves_or(databases, sql):
    tracker.compare(databases, sql)
    assert tracker.rows_read(databases.ours, sql) < FEW


@pytest.mark.parametrize("sql", WHOLE)
def test_a_branch_that_no_search_covers_keeps_its_rows(databases, sql):
    tracker.compare(databases, sql)


def test_a_value_that_postgresql_never_computes_does_not_fail(databases):
    tracker.compare(databases, "SELECT md5(title) FROM tickets WHERE owner = 5 OR ($1 <> 0 AND due = 7 / $1)", [0])


def test_the_values_of_a_run_decide_between_the_union_and_a_scan(databases):
    sql = "SELECT id FROM tickets WHERE owner = $1 OR due > $2"
    assert "by its inline plan" in databases.ours.explain(sql, [5, 995])
    assert databases.ours.explain(sql, [5, 5]).startswith("The shards run")
    for values in ([5, 995], [6, 990], [5, 5]):
        tracker.compare(databases, sql, values)


def test_a_session_gets_the_keys_of_each_run(databases):
    """From its second run on, the statement takes the short path."""
    with databases.ours.sql_server().connect() as session:
        for owner in range(1, 5):
            sql = f"SELECT t.id FROM {WATCHED} WHERE t.owner = {owner} OR w.person = {owner} ORDER BY 1"
            assert list(map(list, session.execute(sql))) == databases.theirs.query(sql).rows


@pytest.mark.parametrize("write", WRITES)
def test_a_union_serves_a_write_and_sees_its_transaction(databases, write):
    assert tracker.rows_read(databases.ours, write) < FEW
    databases.run("BEGIN")
    try:
        databases.run("INSERT INTO tickets VALUES (2000, 1, 5, 3000, 'new')")
        databases.run("UPDATE watchers SET person = 5 WHERE id = 1")
        for sql in (write, *NARROW[:2], NARROW[9]):
            tracker.compare(databases, sql)
    finally:
        databases.run("ROLLBACK")


def test_a_union_locks_what_each_search_relied_on(databases):
    blocked = [
        "INSERT INTO tickets VALUES (2000, 1, 5, 3000, 'new')",
        "UPDATE tickets SET owner = 5 WHERE id = 999",
        "UPDATE watchers SET person = 5 WHERE id = 999",
        "UPDATE watchers SET ticket = 999 WHERE id = 5",
    ]
    free = ["UPDATE tickets SET owner = 6 WHERE id = 999"]
    sql = f"SELECT t.id FROM {WATCHED} WHERE t.owner = 5 OR w.person = 5"
    assert tracker.blocked_by(databases.ours, sql, blocked + free) == blocked


@pytest.mark.long
def test_a_row_that_several_searches_find_reaches_the_temporary_files_once():
    with database_pair(LARGE_PATHS["spilled"]) as pair:
        tracker.create(pair)
        sql = "SELECT t.id, n.id FROM tickets AS t JOIN notes AS n ON n.ticket = t.id WHERE owner < 9 OR due < 60"
        tracker.compare(pair, sql)
        assert "temporary files" in pair.ours.explain(sql)
