"""Runs other sessions, feeds and backups beside a transaction that changes the schema."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest

from monitoring.server.backups.archive import Archive
from tests.nodes.sql.differential import StoreClient
from tests.nodes.sql.followed_table import ROWS, replayed, write
from tests.support.backups import restore_from, start_log
from tests.support.tiers import long
from tests.support.waiting import eventually

TABLE = "CREATE TABLE t (id INT PRIMARY KEY, n INT)"


@pytest.fixture
def store(nodes):
    (store := nodes("event loop").ours).clear()
    return store


@pytest.fixture
def blocked(store):
    """Starts statements in another session, and returns the future of the last one's sqlstate once it waits."""

    def session(sqls):
        run(other := StoreClient(store.client), *sqls[:-1])
        sqlstate = other.query(sqls[-1]).error
        other.execute("ROLLBACK" if sqlstate else "COMMIT")
        return sqlstate

    def start(*sqls):
        future = pool.submit(session, sqls)
        eventually(lambda: any(each.blocker for each in store.client.running().locks))
        return future

    with ThreadPoolExecutor() as pool:
        yield start
        store.execute("ROLLBACK")


def run(session: StoreClient, *sqls: str) -> None:
    for sql in sqls:
        session.execute(sql)


def test_a_change_that_waits_for_a_name_lets_unrelated_changes_pass(store, blocked):
    run(store, "BEGIN", TABLE)
    waiting = blocked(TABLE)
    store.client.execute("CREATE TABLE unrelated (id INT)")
    run(store, "COMMIT")
    assert waiting.result() == "42P07"


def test_those_who_wait_for_a_changed_sequence_do_not_abort_its_transaction(store, blocked):
    run(store, "CREATE SEQUENCE s", "BEGIN", "ALTER SEQUENCE s INCREMENT 2")
    waiting = blocked("SELECT nextval('s')")
    run(store, "SELECT nextval('s'), pg_sleep(0.5)", "COMMIT")
    assert waiting.result() == ""
    assert store.execute("SELECT nextval('s')").rows == [[5]]


def test_a_deadlock_over_the_limits_of_a_sequence_is_found(store, blocked):
    run(store, TABLE, "CREATE SEQUENCE s", "BEGIN", "ALTER SEQUENCE s INCREMENT 2")
    waiting = blocked("BEGIN", ROWS, "ALTER SEQUENCE s MAXVALUE 99")
    assert {store.query(ROWS).error, waiting.result()} == {"", "40P01"}


@pytest.mark.parametrize("order", [1, long(-1)])
def test_an_overload_and_a_new_call_see_each_other(store, blocked, order):
    first, second = [
        "CREATE TABLE t (r int4range CHECK (NOT pg_catalog.isempty(r)), b BOOL)",
        "CREATE FUNCTION isempty(int4range) RETURNS BOOL RETURN true",
    ][::order]
    run(store, "BEGIN", first)
    waiting = blocked(second)
    run(store, "COMMIT")
    assert waiting.result() == ""
    (table,) = [entry for entry in store.client.definitions() if entry.name == "t"]
    assert "pg_catalog.isempty(r)" in table.script


def test_a_user_cannot_lock_a_coordination_table_by_a_view(store):
    run(store, "CREATE TABLE IF NOT EXISTS txstore_map_tasks (id INT PRIMARY KEY)")
    run(user := StoreClient(store.client.on_behalf_of(7)), "BEGIN", "SAVEPOINT a")
    for sql, sqlstate in (("CREATE VIEW v AS TABLE", "0A000"), ("TRUNCATE", "42501")):
        assert user.query(f"{sql} txstore_map_tasks").error == sqlstate
        run(user, "ROLLBACK TO a")
    run(user, "ROLLBACK")


@pytest.mark.long
@pytest.mark.parametrize("begin", [[], ["BEGIN"]])
@pytest.mark.parametrize(
    ("first", "second", "sqlstate"),
    [
        (["CREATE VIEW v AS TABLE t"], "DROP TABLE t", "2BP01"),
        (["DROP TABLE t"], "CREATE VIEW v AS TABLE t", "42P01"),
        (["CREATE TYPE u AS ENUM ()"], "ALTER TABLE t RENAME TO u", "42710"),
        (["ALTER TABLE t ALTER n TYPE BIGINT", "UPDATE t SET n = 0"], "CREATE UNIQUE INDEX ON t (n)", "23505"),
        (["CREATE UNIQUE INDEX ON t (n)"], "INSERT INTO t VALUES (9, 1)", "23505"),
    ],
)
def test_a_statement_that_has_waited_sees_the_committed_schema(store, blocked, begin, first, second, sqlstate):
    run(store, TABLE, ROWS, "BEGIN", *first)
    waiting = blocked(*begin, second)
    run(store, "COMMIT")
    assert waiting.result() == sqlstate


@pytest.mark.long
@pytest.mark.parametrize(
    "sqls",
    [
        ["UPDATE t SET id = -id", "TRUNCATE t", "INSERT INTO t VALUES (1, 9)"],
        ["ALTER TABLE t ALTER n TYPE BIGINT", "DELETE FROM t WHERE id = 2", "ALTER TABLE t ADD s SERIAL"],
        ["ALTER TABLE t ALTER n TYPE BIGINT USING -n", "ALTER TABLE t ALTER n TYPE INT", "CREATE INDEX ON t (n)"],
        ["ALTER TABLE t ADD a INT", "UPDATE t SET a = 1", "ROLLBACK TO a", "ALTER TABLE t ADD b INT DEFAULT 2"],
    ],
)
def test_feeds_and_backups_follow_a_migration(store, tmp_path, sqls):
    start = write(store, TABLE)
    run(store, ROWS)
    _, log = start_log(store.client, archive := Archive(str(tmp_path)))
    run(store, "BEGIN", "SAVEPOINT a", *sqls, "TABLE t")
    log.extend()
    store.client.changes("t", start)
    run(store, "COMMIT", "UPDATE t SET n = n + 1 WHERE id = 1", "INSERT INTO t VALUES (20, 20)")
    replayed(store, start, limit=4)
    log.extend()
    rows = store.execute("TABLE t ORDER BY id").rows
    store.clear()
    restore_from(store.client, archive)
    assert store.execute("TABLE t ORDER BY id").rows == rows
