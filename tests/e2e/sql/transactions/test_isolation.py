"""Two sessions get the answers of PostgreSQL at its weaker isolation levels. No statement here may wait."""

from __future__ import annotations

import pytest

from tests.e2e.sql.sessions import differences

pytestmark = pytest.mark.smoke


def test_read_committed_is_the_default_and_locks_only_its_rows(server, database):
    script = """
        SHOW default_transaction_isolation
        CREATE TABLE person (id serial PRIMARY KEY, name text UNIQUE, is_mine bool)
        INSERT INTO person (name, is_mine) VALUES ('a', true), ('b', false)
        BEGIN; SELECT id FROM person WHERE is_mine FOR UPDATE
        B SELECT id FROM person WHERE NOT is_mine FOR UPDATE NOWAIT
        B SELECT id FROM person FOR UPDATE SKIP LOCKED
        B SELECT id FROM person FOR UPDATE NOWAIT -- fails
        SELECT 1 FROM person WHERE upper(name) = 'C'
        B BEGIN; SELECT 1 FROM person WHERE upper(name) = 'D'
        INSERT INTO person (name) VALUES ('c')
        B INSERT INTO person (name) VALUES ('d'); COMMIT
        B UPDATE person SET is_mine = false WHERE is_mine IS NULL
        TABLE person ORDER BY id
        COMMIT
    """
    assert not differences(server, database, script)


def test_repeatable_read_keeps_its_snapshot_and_blocks_no_writer(server, database):
    script = """
        CREATE TABLE stock (id int PRIMARY KEY, shop int, n int); CREATE INDEX ON stock (shop)
        INSERT INTO stock VALUES (1, 7, 0), (2, 7, 0)
        BEGIN ISOLATION LEVEL REPEATABLE READ; LOCK stock IN ROW SHARE MODE
        B INSERT INTO stock VALUES (3, 7, 0)
        SELECT count(*) FROM stock WHERE shop = 7
        B INSERT INTO stock VALUES (4, 7, 0); UPDATE stock SET n = 5 WHERE id = 1
        UPDATE stock SET n = n + 1 WHERE id > 1
        SAVEPOINT a; UPDATE stock SET n = n + 1 WHERE id = 1 -- fails
        ROLLBACK TO a; SELECT id, n FROM stock WHERE shop = 7 ORDER BY id
        COMMIT; TABLE stock ORDER BY id
    """
    assert not differences(server, database, script)
