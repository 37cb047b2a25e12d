"""Tests that the keys of one table restrict the scans of others, and only where that leaves the answer as it is."""

from __future__ import annotations

import pytest

from tests.nodes.sql import tracker

pytestmark = pytest.mark.slow

FEW = 100
MINE = "SELECT id FROM tickets AS t WHERE owner = 5 AND"
RANKED = "SELECT *, rank() OVER (PARTITION BY {} ORDER BY id) AS place FROM notes"
WALK = """WITH RECURSIVE walk AS (SELECT id, parent FROM tickets WHERE {}
    SELECT t.id, {} FROM walk JOIN tickets AS t ON {}) SELECT * FROM walk"""
NARROW = [
    WALK.format("id = 768 UNION ALL", "t.parent", "t.id = walk.parent"),
    WALK.format("id = 1 UNION", "t.parent", "t.due = walk.id AND t.team > 0"),  # this walk comes back to its start
    f"{MINE} (due < 0 OR id IN (SELECT ticket FROM notes))",
    f"{MINE} (due < 0 OR (id, team) IN (SELECT ticket, words FROM notes))",
    f"{MINE} (due < 0 OR EXISTS (SELECT 1 FROM notes WHERE ticket = t.id LIMIT 1))",
    f"{MINE} (due < 0 OR NOT EXISTS (SELECT FROM notes AS n JOIN watchers AS w ON w.id = n.id WHERE n.ticket = t.id))",
    f"{MINE} id NOT IN (SELECT ticket FROM watchers)",
    f"{MINE} id NOT IN (SELECT ticket FROM notes WHERE ticket IS NOT NULL)",
    f"{MINE} NOT (parent IN (SELECT ticket FROM watchers) AND parent IS NOT NULL)",
    f"{MINE} id NOT IN (SELECT ticket FROM watchers GROUP BY ticket HAVING count(*) > 1)",
    f"{MINE} id NOT IN (SELECT ticket FROM watchers UNION SELECT id FROM notes)",
    f"{MINE} id IN (SELECT ticket FROM watchers UNION ALL SELECT ticket FROM notes)",
    f"{MINE} id IN (SELECT ticket FROM watchers EXCEPT SELECT 5)",
    "SELECT id, id IN (SELECT ticket FROM watchers) FROM tickets ORDER BY id LIMIT 3",
    "SELECT (SELECT max(name) FROM teams WHERE t.id IN (SELECT ticket FROM notes)) FROM tickets AS t WHERE id = 4",
    f"{MINE} EXISTS (SELECT FROM labels WHERE target = t.id::varchar)",
    f"{MINE} (due < 0 OR id::text IN (SELECT target FROM labels))",
    "SELECT (SELECT max(l.id) FROM labels AS l WHERE target = t.id::text) FROM tickets AS t WHERE owner = 5",
    "SELECT t.id FROM labels AS l JOIN tickets AS t ON l.target = t.id::varchar(50) WHERE l.id < 5",
    "SELECT t.id FROM labels AS l JOIN tickets AS t ON l.target::int = t.id WHERE l.id < 5",
    "SELECT id FROM tickets WHERE id IN (SELECT id FROM tickets WHERE owner = 5)",
    f"SELECT n.* FROM tickets AS t JOIN ({RANKED.format('ticket')}) AS n ON n.ticket = t.id WHERE owner = 5",
    """SELECT n.* FROM tickets AS t LEFT JOIN (SELECT DISTINCT ON (ticket) * FROM notes ORDER BY ticket, id DESC) AS n
        ON n.ticket = t.id WHERE owner = 5""",
    "SELECT * FROM (VALUES (3, 'a'), (NULL, 'b'), (7, 'c')) AS v (id, word) LEFT JOIN tickets USING (id)",
    "SELECT id, v.* FROM tickets JOIN unnest('{a,b}'::text[], '{5,6,7}'::int[]) AS v (word, owner) USING (owner)",
    "SELECT id FROM tickets WHERE due > (SELECT due FROM tickets WHERE id = 141)",
    "SELECT id FROM notes WHERE (SELECT max(id) FROM teams) >= ticket",
    "SELECT n.id FROM tickets AS t JOIN notes AS n ON n.ticket BETWEEN t.parent AND t.id WHERE t.id IN (9, 10, 12)",
    "SELECT t.id, n.id FROM tickets AS t LEFT JOIN notes AS n ON n.ticket < t.parent WHERE t.id = 9",
    "SELECT id FROM tickets WHERE (due, id) > (900, 700) ORDER BY due, id LIMIT 5",
    "SELECT id FROM tickets WHERE (1, 10, 0) >= (owner, parent, id)",
]
# Each of these would change its answer if its subquery had only the rows with the outer keys.
WHOLE = [
    WALK.format("id = 768 UNION", "t.parent + 1", "t.id = walk.parent"),
    WALK.format("id = 3 UNION", "t.parent", "t.owner = walk.id"),
    WALK.format("id = 3 UNION", "t.parent", "t.parent = walk.id"),
    f"{MINE} id NOT IN (SELECT ticket FROM notes)",
    f"{MINE} id NOT IN (SELECT w.ticket FROM notes AS n LEFT JOIN watchers AS w ON w.id = n.id + 1)",
    f"{MINE} id NOT IN (SELECT ticket FROM watchers UNION ALL SELECT ticket FROM notes)",
    f"{MINE} (id, team) NOT IN (SELECT ticket, words FROM notes)",
    f"{MINE} parent NOT IN (SELECT ticket FROM watchers)",
    f"{MINE} NOT (parent IN (SELECT ticket FROM watchers) AND due IS NOT NULL)",
    f"{MINE} (due < 0 OR id IN (SELECT ticket FROM notes ORDER BY id DESC LIMIT 2))",
    f"{MINE} (due < 0 OR id > ANY (SELECT ticket FROM notes))",
    f"{MINE} (id IN (SELECT ticket FROM notes)) IS NULL",
    "SELECT l.id FROM labels AS l JOIN tickets AS t ON l.target::int = t.id WHERE t.id = 7",
    "SELECT t.id FROM labels AS l JOIN tickets AS t ON l.target = t.id::varchar(1) WHERE l.id = 7",
    "SELECT t.id FROM labels AS l JOIN tickets AS t ON l.target = t.id::text ORDER BY t.id > 0, l.target LIMIT 9",
    "SELECT m.id IN (SELECT ticket FROM watchers) FROM tickets AS t LEFT JOIN teams AS m ON m.id = t.id WHERE t.id = 5",
    "SELECT (SELECT id FROM teams WHERE id = 9) IN (SELECT ticket FROM watchers) FROM tickets WHERE id = 5",
    f"SELECT n.* FROM tickets AS t JOIN ({RANKED.format('words')}) AS n ON n.ticket = t.id WHERE owner = 5",
    """SELECT n.* FROM tickets AS t JOIN (SELECT DISTINCT ON (words) * FROM notes ORDER BY words, id) AS n
        ON n.ticket = t.id WHERE owner = 5""",
    "SELECT t.id, v.id FROM tickets AS t LEFT JOIN (VALUES (3), (7)) AS v (id) USING (id)",
    "SELECT id FROM tickets JOIN unnest('{5,6}'::int[]) WITH ORDINALITY AS v (number, id) USING (id)",
    "SELECT n.id FROM notes AS n WHERE NOT EXISTS (SELECT FROM teams WHERE n.ticket < id)",
    "SELECT id FROM notes WHERE NOT (ticket, id) < (399, 799) OR (author, ticket) <= (0, 300)",
    """SELECT id FROM teams WHERE (name COLLATE "und-x-icu", id) < ('U', 0) AND (id, 1 / (id - 2)) > (1, 0)""",
]
# Each of these would fail if it had only a part of the group or of the partners of a row that it discards.
DIVISIONS = [
    """SELECT share FROM tickets AS t JOIN (SELECT team, 1000 / (count(*) - 1) AS share FROM tickets GROUP BY team) AS s
        ON s.team = t.owner WHERE t.id = 2""",
    """SELECT id FROM tickets WHERE id = 2
        AND (due < 0 OR owner IN (SELECT team FROM tickets GROUP BY team HAVING ln(count(*) - 1) > 0))""",
    """SELECT share FROM tickets AS t
        JOIN (SELECT id, team, 1000 / (count(*) OVER (PARTITION BY team) - 1) AS share FROM tickets) AS s
        ON s.team = t.owner AND s.id < 9 WHERE t.id = 2""",
    """SELECT t.id FROM tickets AS t JOIN watchers AS w ON w.person = t.parent
        WHERE t.id IN (2, 4, 6) AND w.person IN (1, 2)
        AND 6 / (SELECT count(*) FROM notes WHERE ticket = t.parent) > 0""",
    # Only the other scan of the tickets finds the ticket 7, so the notes that it needs here must be read all the same.
    """SELECT t.id, (SELECT title FROM tickets WHERE id = 7) FROM tickets AS t
        JOIN (VALUES (1), (2)) AS v (parent) USING (parent)
        WHERE 6 / (SELECT count(*) FROM notes WHERE id = t.id) > 0""",
]


@pytest.fixture(scope="module")
def databases(nodes):
    tracker.create(pair := nodes("event loop"))
    return pair


@pytest.mark.parametrize("sql", NARROW)
def test_the_keys_of_a_table_restrict_its_subquery(databases, sql):
    tracker.compare(databases, sql)
    assert tracker.rows_read(databases.ours, sql) < FEW


@pytest.mark.parametrize("sql", WHOLE)
def test_a_subquery_keeps_the_other_rows_that_decide_its_result(databases, sql):
    tracker.compare(databases, sql)


@pytest.mark.parametrize("sql", DIVISIONS)
def test_rows_that_are_left_out_cause_no_division_by_zero(databases, sql):
    tracker.compare(databases, sql)


@pytest.mark.parametrize("condition", ["10 / (team - 1) > 0", "nullif(title, 't7')::int IS NULL"])
def test_a_row_that_only_another_scan_needs_causes_no_error(databases, condition):
    found = f"SELECT id FROM tickets WHERE due IN (49, {', '.join(map(str, range(-12, 0)))}) AND {condition}"
    databases.theirs.query("ANALYZE tickets")
    for _ in range(3):  # a repeated statement runs in another way
        tracker.compare(databases, f"SELECT (SELECT max(title) FROM tickets WHERE owner = 6), ({found})")
    body = f"BEGIN PERFORM FROM tickets WHERE owner = 6; RETURN ({found}); END"
    databases.run(f"CREATE OR REPLACE FUNCTION found_ticket() RETURNS int LANGUAGE plpgsql AS $$ {body} $$")
    tracker.compare(databases, "SELECT found_ticket()")


def test_the_shards_apply_a_search_over_several_columns(databases):
    sql = """SELECT id, (SELECT count(*) FROM notes WHERE ticket = t.id) FROM tickets AS t
        WHERE upper(title) LIKE upper($1) OR (title ILIKE $2 AND NOT title LIKE '%1')"""
    tracker.compare(databases, sql, ["%t77%", "T99_"])
    assert tracker.rows_read(databases.ours, sql, ["%t77%", "T99_"]) < tracker.TICKETS + FEW


def test_a_row_that_only_another_scan_needs_gets_its_partners_before_it_causes_an_error(databases):
    databases.run("CREATE TABLE boxes (id int PRIMARY KEY, next int)")
    databases.run("CREATE TABLE parts (box int PRIMARY KEY, weight int)")
    databases.run("INSERT INTO boxes SELECT n, n + 1 FROM generate_series(1, 2000) AS n")
    databases.run("INSERT INTO parts SELECT id, 1 FROM boxes")
    shares = "SELECT id, 1 / coalesce(weight, 0) AS share FROM boxes LEFT JOIN parts ON box = id OFFSET 0"
    sql = f"SELECT b.id FROM boxes AS a JOIN ({shares}) AS b ON b.id = a.next WHERE a.id = 1 AND share > 0"
    assert [list(row) for row in databases.ours.query(sql).rows] == [[2]]
    databases.run("CREATE TABLE numbered (id serial, box int)")
    inserted = databases.ours.query(f"INSERT INTO numbered (box) SELECT 0 UNION ALL {sql} RETURNING *")
    assert [list(row) for row in inserted.rows] == [[1, 0], [2, 2]]
    # The partners are in a table that is scanned twice, or the statement is nested, or a handler hides its error.
    twice = f"{sql} AND EXISTS (SELECT FROM parts WHERE box = 2000)"
    chain = sql.replace("parts ON box = id", "(SELECT id AS box, 1 AS weight FROM boxes) AS p ON box = next")
    for name, handler in (("nested", ""), ("caught", "EXCEPTION WHEN division_by_zero THEN RETURN 0;")):
        body = f"BEGIN RETURN ({sql}); {handler} END"
        databases.run(f"CREATE FUNCTION {name}() RETURNS int LANGUAGE plpgsql AS $$ {body} $$")
    databases.run("UPDATE boxes SET next = 1 WHERE id = 2000")
    for other in (twice, chain, "SELECT nested()", "SELECT caught()"):
        assert [list(row) for row in databases.ours.query(other).rows] == [[2]], other
    databases.run("DELETE FROM parts WHERE box = 2")
    assert [databases.ours.query(other).error for other in (sql, twice, "SELECT nested()")] == ["22012"] * 3
    assert [list(row) for row in databases.ours.query("SELECT caught()").rows] == [[0]]


def test_a_write_that_joins_a_list_reads_and_locks_only_its_rows(databases):
    update = "UPDATE tickets AS t SET title = v.title FROM {} AS v (id, title) WHERE t.id = v.id RETURNING t.*"
    unnested = update.format("unnest($1::int[], $2::text[])")
    tracker.compare(databases, unnested, [[3, 4], ["t3", "t4"]])
    assert tracker.rows_read(databases.ours, unnested, [[3, 4], ["t3", "t4"]]) < FEW
    writes = [f"INSERT INTO tickets VALUES ({id}, 1, 1, 1, 'new')" for id in (2000, 2001)]
    assert tracker.blocked_by(databases.ours, update.format("(VALUES (3, 't3'), (2000, ''))"), writes) == writes[:1]


def test_a_range_between_two_tables_locks_what_it_relied_on(databases):
    sql = "SELECT id FROM tickets WHERE due > (SELECT due FROM tickets WHERE id = 141)"
    writes = [f"UPDATE tickets SET {change}" for change in ("due = 999 WHERE id = 1", "due = 0 WHERE id = 141")]
    assert tracker.blocked_by(databases.ours, sql, writes) == writes


def test_a_recursive_query_locks_the_level_that_it_has_found_empty(databases):
    sql = WALK.format("id = 500 UNION ALL", "t.parent", "t.owner = walk.id")
    writes = [f"UPDATE tickets SET {change} WHERE id = 1" for change in ("owner = 500", "title = 'new'")]
    assert tracker.blocked_by(databases.ours, sql, writes) == writes[:1]


def test_a_list_of_keys_restricts_the_table_that_is_joined_by_them(databases):
    sql = "SELECT t.id, n.id FROM tickets AS t LEFT JOIN notes AS n ON n.ticket = t.id WHERE t.id = ANY($1)"
    tracker.compare(databases, sql, [[3, 4, 900]])
    tracker.compare(databases, sql.replace("t.id = ANY($1)", "n.ticket IS NULL AND t.id IN (3, 900)"))
    # The notes cannot be searched by their words, but they are found by the watchers, which the tickets lead to.
    chain = """SELECT t.id, w.id FROM tickets AS t JOIN notes AS n ON n.words = t.id
        JOIN watchers AS w ON w.ticket = n.words AND w.id = n.id WHERE t.due = 14"""
    tracker.compare(databases, chain)
    assert tracker.rows_read(databases.ours, chain) < FEW
