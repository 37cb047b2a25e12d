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
