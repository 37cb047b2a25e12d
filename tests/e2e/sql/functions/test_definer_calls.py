"""An ordinary role's call of a SECURITY DEFINER function has the owner's result, and locks no whole table."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest

from tests.support.sql_server import PASSWORD

SCHEMA = """
    CREATE TABLE accounts (id int PRIMARY KEY, n int);
    INSERT INTO accounts SELECT n, n FROM generate_series(1, 50) AS n;
    CREATE TABLE counters (id int PRIMARY KEY, n int);
    INSERT INTO counters SELECT n, 0 FROM generate_series(1, 50) AS n;
    CREATE TABLE lines (id serial PRIMARY KEY, counter int REFERENCES counters);
    CREATE TABLE jobs (id int PRIMARY KEY, is_done bool); INSERT INTO jobs SELECT generate_series(1, 50), false
"""
LEVELS = ["READ COMMITTED", "SERIALIZABLE"]


@pytest.fixture(scope="module")
def owner(server):
    with server.connect() as root:
        root.execute(f"CREATE USER caller PASSWORD '{PASSWORD}'")
        root.execute("CREATE DATABASE definers")
        with server.connect(dbname="definers") as connection:
            connection.execute(SCHEMA)
            yield connection
        root.execute("DROP DATABASE definers WITH (FORCE)")


@pytest.fixture(scope="module")
def caller(server, owner):
    with server.connect("caller", password=PASSWORD, dbname="definers") as connection:
        yield connection


def define_work(owner, body: str) -> None:
    """Defines a function that first reads a row which its caller may not read, and then runs `body` with `k` = 1."""
    owner.execute(f"""CREATE OR REPLACE FUNCTION work() RETURNS int SECURITY DEFINER LANGUAGE plpgsql AS $$
        DECLARE k int := (SELECT n FROM accounts WHERE id = 1); BEGIN
            IF k IS NULL THEN RAISE EXCEPTION 'no account'; END IF; {body}; RETURN k; END $$""")


def has_free_last_rows(owner) -> bool:
    try:
        for table in "accounts", "counters":
            owner.execute(f"SELECT FROM {table} WHERE id = 50 FOR UPDATE NOWAIT")
    except psycopg.errors.LockNotAvailable:
        return False
    return True


def test_a_row_that_others_keep_changing_is_locked_alone(server, owner, caller):
    define_work(owner, "UPDATE counters SET n = n + 1 WHERE id = k; PERFORM pg_sleep(0.1)")
    is_over = threading.Event()

    def keep_changing() -> None:
        with server.connect(dbname="definers") as other:
            while not is_over.is_set():
                other.execute("UPDATE counters SET n = n + 1 WHERE id = 1")

    with ThreadPoolExecutor() as pool:
        changing = pool.submit(keep_changing)
        try:
            with caller.transaction(force_rollback=True):
                caller.execute("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE")
                assert caller.execute("SELECT work()").fetchone() == (1,)
                assert has_free_last_rows(owner)
        finally:
            is_over.set()
        changing.result()


@pytest.mark.parametrize("level", LEVELS)
def test_a_handler_of_a_failed_nowait_reads_further_rows(server, owner, caller, level):
    define_work(
        owner,
        """BEGIN PERFORM FROM counters WHERE id = k FOR UPDATE NOWAIT;
        EXCEPTION WHEN lock_not_available THEN SELECT n INTO k FROM accounts WHERE id = 7; END""",
    )
    with server.connect(dbname="definers") as holder, holder.transaction(), caller.transaction():
        holder.execute("SELECT FROM counters WHERE id = 1 FOR UPDATE")
        caller.execute(f"SET TRANSACTION ISOLATION LEVEL {level}; SET LOCAL lock_timeout = '20s'")
        assert caller.execute("SELECT work()").fetchone() == (7,)
        assert has_free_last_rows(owner)


def test_a_loop_inserts_the_children_of_many_parents(owner, caller):
    define_work(owner, "FOR id IN 1..20 LOOP INSERT INTO lines (counter) VALUES (id); END LOOP")
    for _ in range(2):  # the second call begins with what the first has found out
        with caller.transaction(force_rollback=True):
            caller.execute("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE")
            assert caller.execute("SELECT work()").fetchone() == (1,)
            assert has_free_last_rows(owner)


@pytest.mark.parametrize("level", LEVELS)
def test_a_new_child_lets_others_update_its_parent(owner, caller, level):
    define_work(owner, "INSERT INTO lines (counter) VALUES (k + 1)")
    with caller.transaction(force_rollback=True), owner.transaction():
        caller.execute(f"SET TRANSACTION ISOLATION LEVEL {level}; SELECT work()")
        owner.execute("SET LOCAL lock_timeout = '5s'")
        assert owner.execute("UPDATE counters SET n = n + 1 WHERE id = 2").rowcount == 1


@pytest.mark.parametrize("level", LEVELS)
def test_a_call_sees_the_writes_of_its_transaction_and_takes_the_free_jobs(server, owner, caller, level):
    define_work(
        owner,
        """SELECT id INTO k FROM jobs WHERE NOT is_done ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED;
        UPDATE jobs SET is_done = true WHERE id = k;
        INSERT INTO counters VALUES (100, k) ON CONFLICT (id) DO UPDATE SET n = counters.n + k RETURNING n INTO k""",
    )
    with server.connect(dbname="definers") as holder, holder.transaction(), caller.transaction(force_rollback=True):
        holder.execute("SELECT FROM jobs WHERE id = 2 FOR UPDATE")
        caller.execute(f"SET TRANSACTION ISOLATION LEVEL {level}; SET LOCAL lock_timeout = '20s'")
        assert [caller.execute("SELECT work()").fetchone()[0] for _ in range(3)] == [1, 4, 8]
        assert has_free_last_rows(owner)


@pytest.mark.parametrize(
    "body",
    [
        "CASE '55000' WHEN '23505' THEN k := 2; WHEN '55000' THEN k := 3; END CASE",
        "DECLARE others bool := true; BEGIN CASE WHEN false THEN k := 2; WHEN others THEN k := 3; END CASE; END",
        """BEGIN k := k / 0; EXCEPTION WHEN unique_violation THEN CASE k WHEN 0 THEN ELSE END CASE;
            WHEN OTHERS THEN k := 3; END""",
    ],
)
def test_a_branch_of_case_is_no_exception_handler(owner, caller, body):
    define_work(owner, body)
    assert caller.execute("SELECT work()").fetchone() == (3,)
    assert body in caller.execute("SELECT pg_get_functiondef('work'::regproc)").fetchone()[0]
