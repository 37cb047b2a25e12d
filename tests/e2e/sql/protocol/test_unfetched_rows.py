"""No statement notices that a cursor or a portal has computed its rows before they were fetched."""

from __future__ import annotations

from contextlib import closing

from tests.e2e.sql.sessions import differences
from tests.support.raw_protocol import SYNC, RawConnection, bind, execute, parse


def test_statements_between_fetches_see_no_early_effects(server, database):
    noting = "BEGIN; DECLARE c CURSOR FOR SELECT noted(id) FROM jobs ORDER BY id"
    numbering = "BEGIN; DECLARE c CURSOR FOR SELECT nextval('serials') FROM jobs"
    setting = "BEGIN; DECLARE c CURSOR FOR SELECT set_config('app.job', id::text, true) FROM jobs ORDER BY id"
    script = f"""
        CREATE TABLE jobs (id int PRIMARY KEY, n int); CREATE TABLE notes (id int PRIMARY KEY); CREATE SEQUENCE serials
        INSERT INTO jobs VALUES (1), (2), (3)
        CREATE FUNCTION noted(n int) RETURNS int LANGUAGE sql AS 'INSERT INTO notes VALUES (n) RETURNING id'
        {noting}; FETCH c; UPDATE jobs SET n = 1 WHERE id = 1; TABLE jobs ORDER BY 1; FETCH ALL c
        TABLE notes ORDER BY 1; ROLLBACK
        {noting}; FETCH c; SAVEPOINT s
        SELECT count(*) FROM notes -- refused
        ROLLBACK TO s
        INSERT INTO notes VALUES (3) -- refused
        ROLLBACK TO s; FETCH ALL c; SELECT count(*) FROM notes; ROLLBACK TO s
        COMMIT -- refused
        ROLLBACK; TABLE notes
        BEGIN; DECLARE c CURSOR FOR SELECT id FROM jobs WHERE noted(id) = 1; FETCH c; COMMIT -- refused
        BEGIN; DECLARE c CURSOR FOR SELECT id FROM jobs WHERE noted(id) = 1; FETCH c; FETCH c; COMMIT
        {numbering}; FETCH c; SAVEPOINT s
        SELECT currval('serials') -- refused
        ROLLBACK TO s
        SELECT lastval() -- refused
        ROLLBACK TO s
        SELECT nextval('serials') -- refused
        ROLLBACK TO s; FETCH ALL c; SELECT currval('serials'); COMMIT
        {numbering}; MOVE c; COMMIT
        SELECT currval('serials') -- refused
        {setting}; FETCH c; SAVEPOINT s
        SHOW app.job -- refused
        ROLLBACK TO s; FETCH ALL c; SHOW app.job; COMMIT
    """
    assert not differences(server, database, script)


def test_a_volatile_function_gives_no_rows_that_a_write_has_outdated(server, database):
    script = """
        CREATE TABLE items (id int PRIMARY KEY, price int); INSERT INTO items VALUES (1, 1), (2, 2), (3, 3)
        CREATE FUNCTION price(n int) RETURNS int LANGUAGE sql AS 'SELECT price FROM items WHERE id = n'
        CREATE FUNCTION old_price(n int) RETURNS int STABLE LANGUAGE sql AS 'SELECT price FROM items WHERE id = n'
        BEGIN; DECLARE c CURSOR FOR SELECT price(n) FROM generate_series(1, 3) AS n; FETCH c
        UPDATE items SET price = 10 WHERE id = 1; FETCH c; UPDATE items SET price = 30 WHERE id = 3
        FETCH c -- refused
        ROLLBACK; BEGIN; DECLARE c CURSOR FOR SELECT old_price(id) FROM items ORDER BY id; FETCH c
        UPDATE items SET price = 0; FETCH ALL c; COMMIT
    """
    assert not differences(server, database, script)


def test_a_statement_sees_no_early_effects_of_a_portal_with_a_row_limit(connection):
    connection.execute("""CREATE TABLE calls (n int);
        CREATE FUNCTION called(n int) RETURNS int LANGUAGE sql AS 'INSERT INTO calls VALUES (n) RETURNING n'""")
    limited = [parse("SELECT called(n) FROM generate_series(1, 2) AS n"), bind(portal="p"), execute("p", 1)]
    counting = [parse("SELECT count(*) FROM calls"), bind(), execute(), SYNC]
    with closing(RawConnection(connection)) as raw:
        assert "E 0A000" in raw.send(*limited, *counting[:-1], execute("p", 1), SYNC)
        assert "E 0A000" not in raw.send(*limited, execute("p", 1), *counting)
    assert connection.execute("SELECT count(*) FROM calls").fetchone() == (2,)


def test_effects_for_filtered_rows_come_only_with_a_fetch_past_the_last_row(server, database):
    script = """
        CREATE TABLE tasks (id int PRIMARY KEY); CREATE TABLE marks (id int); INSERT INTO tasks VALUES (1), (2), (3)
        CREATE FUNCTION marked(n int) RETURNS int LANGUAGE sql AS 'INSERT INTO marks VALUES (n) RETURNING id'
        CREATE VIEW first_task AS SELECT id FROM tasks WHERE marked(id) = 1; CREATE VIEW outer_view AS TABLE first_task
        BEGIN; DECLARE c CURSOR FOR TABLE outer_view; FETCH c; COMMIT -- refused
        BEGIN; DECLARE c CURSOR FOR TABLE outer_view; FETCH c; FETCH c; COMMIT
        BEGIN; DECLARE c CURSOR FOR SELECT id FROM tasks WHERE pg_notify('c', id::text)::text = '' \
            AND id + random() < 2; FETCH c; COMMIT -- refused
        BEGIN; DECLARE c CURSOR FOR SELECT marked(id) FROM tasks WHERE abs(id) < 2; FETCH c; COMMIT
        TABLE marks ORDER BY 1
    """
    assert not differences(server, database, script)


def test_a_row_limit_commits_no_effects_for_later_filtered_rows(connection):
    connection.execute("""CREATE TABLE tests (n int); CREATE TABLE tested (id int PRIMARY KEY);
        INSERT INTO tested VALUES (1), (2);
        CREATE FUNCTION test(n int) RETURNS int LANGUAGE sql AS 'INSERT INTO tests VALUES (n) RETURNING n'""")
    query = "SELECT id FROM tested WHERE test(id) = 1"
    with closing(RawConnection(connection)) as raw:
        assert "E 0A000" in raw.send(parse(query), bind(), execute("", 1), SYNC)
        assert connection.execute("SELECT count(*) FROM tests").fetchone() == (0,)
        assert "E 0A000" not in raw.send(parse(query), bind(), execute("", 1), execute("", 1), SYNC)
        assert "E 0A000" not in raw.send(parse(query), bind(), execute("", 2), SYNC)
        for single in (f"{query} LIMIT 1", f"{query} AND id = 1", "SELECT test(1)"):
            assert "E 0A000" not in raw.send(parse(single), bind(), execute("", 1), SYNC)
    assert connection.execute("SELECT count(*) FROM tests").fetchone() == (7,)


def test_a_cursor_misses_no_row_that_a_write_lets_through_its_filter(server, database):
    cheap = "BEGIN; DECLARE c CURSOR FOR SELECT * FROM goods WHERE is_cheap(id); FETCH c"
    held = "BEGIN; DECLARE c CURSOR WITH HOLD FOR SELECT id, is_cheap(id) FROM goods ORDER BY id; FETCH c"
    script = f"""
        CREATE TABLE goods (id int PRIMARY KEY, cost int); INSERT INTO goods VALUES (1, 1), (2, 2), (3, 9)
        CREATE FUNCTION is_cheap(n int) RETURNS bool LANGUAGE sql AS 'SELECT cost < 5 FROM goods WHERE id = n'
        {cheap}; UPDATE goods SET cost = 3 WHERE id = 1; FETCH c; UPDATE goods SET cost = 8 WHERE id = 2; FETCH c
        ROLLBACK; {cheap}; FETCH c; UPDATE goods SET cost = 10 - cost WHERE id <> 2
        FETCH c -- refused
        ROLLBACK; {held}; UPDATE goods SET cost = 7 WHERE id = 1; FETCH c; UPDATE goods SET cost = \
            7 WHERE id = 2; COMMIT
        FETCH ALL c; CLOSE c
        {held}; UPDATE goods SET cost = 1; COMMIT -- refused
    """
    assert not differences(server, database, script)
