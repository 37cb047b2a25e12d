"""Runs clients that compete for rows and do not retry, and checks the isolation levels against PostgreSQL's."""

from __future__ import annotations

import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from random import Random
from threading import Barrier

import psycopg
import pytest
from psycopg.conninfo import make_conninfo

from monitoring.pages.transactions import detail_context
from nodes.gateway.sessions.base.admission import MAX_WORKING
from tests.nodes.sql.suites.sessions import SuiteSession
from tests.support.cluster import ROOT
from tests.support.sql_server import SqlServer
from tests.support.waiting import TIMEOUT_S, eventually, from_all_nodes

CLIENTS = 6
ROUNDS = 3
TAKE = "UPDATE product SET sold = sold + 1 WHERE id = {}"
READ = "SELECT sold FROM product WHERE id = {}"
ADD_LINE = "INSERT INTO line (product) VALUES ({})"
SOLD = "SELECT sum(sold) FROM product"
LEVEL = "SHOW transaction_isolation"


@pytest.fixture(scope="module", autouse=True)
def tables(server: SqlServer) -> None:
    with server.connect() as connection:
        connection.execute(
            "CREATE TABLE product (id int PRIMARY KEY, sold int NOT NULL);"
            "CREATE TABLE line (id serial PRIMARY KEY, product int REFERENCES product); CREATE INDEX ON line (product)"
        )
        connection.execute("INSERT INTO product SELECT generate_series(0, 9), 0")


@pytest.mark.parametrize(
    ("level", "statements", "sold"),
    [
        ("SERIALIZABLE", [TAKE, TAKE.format(9)], 2),
        ("SERIALIZABLE", [READ + " FOR UPDATE", TAKE], 1),
        ("SERIALIZABLE", [ADD_LINE, TAKE], 1),
        ("SERIALIZABLE", ["SELECT id FROM product WHERE id IN ({}, 3, 4, 5, 6) ORDER BY id FOR UPDATE", TAKE], 1),
        ("READ COMMITTED", [READ, TAKE], 1),
        ("READ COMMITTED", ["SELECT count(*) FROM line WHERE product = {}", ADD_LINE, TAKE, SOLD], 1),
        ("READ COMMITTED", [ADD_LINE, "DELETE FROM line WHERE product = {}", TAKE], 1),
    ],
)
def test_what_never_fails_on_postgresql_never_fails(server, connection, level: str, statements, sold: int) -> None:
    together = Barrier(CLIENTS, timeout=TIMEOUT_S)

    def client(number: int) -> None:
        with server.connect() as own:
            for _ in range(ROUNDS):
                own.execute(f"BEGIN ISOLATION LEVEL {level}; {READ.format(99)}")
                together.wait()
                for sql in (*statements, "COMMIT"):
                    own.execute(sql.format(number % 2))

    (before,) = connection.execute(SOLD).fetchone()
    with ThreadPoolExecutor(CLIENTS) as pool:
        list(pool.map(client, range(CLIENTS)))
    assert connection.execute(SOLD).fetchone() == (before + CLIENTS * ROUNDS * sold,)


@pytest.mark.long
@pytest.mark.fuzz
@pytest.mark.parametrize("is_ordered", [True, False])
def test_rows_and_advisory_locks_deadlock_only_out_of_order(server, connection, seed: int, is_ordered: bool) -> None:
    """The locks are held for long enough that their waits are reported. A missed deadlock would end in a timeout."""
    steps = [
        ["SELECT pg_advisory_xact_lock(1)", "SELECT pg_advisory_xact_lock_shared(1)"],
        [TAKE.format(1)],
        ["SELECT pg_advisory_lock(2)", "SELECT pg_advisory_lock_shared(2)"],
        [TAKE.format(2)],
        ["SELECT pg_advisory_xact_lock(3)"],
    ]

    def client(number: int) -> tuple[int, int]:
        rng = Random(seed + number)
        sold = 0
        deadlocks = 0
        with server.connect() as own:
            for _ in range(10):
                chosen = rng.sample(range(len(steps)), 3)
                statements = [rng.choice(steps[at]) for at in (sorted(chosen) if is_ordered else chosen)]
                try:
                    with own.transaction():
                        for sql in statements:
                            own.execute(sql)
                            own.execute(f"SELECT pg_sleep({rng.choice([0, 0, 0.3])})")
                    sold += sum(sql.startswith("UPDATE") for sql in statements)
                except psycopg.errors.DeadlockDetected:
                    deadlocks += 1
                own.execute("SELECT pg_advisory_unlock_all()")
        return sold, deadlocks

    (before,) = connection.execute(SOLD).fetchone()
    with ThreadPoolExecutor(CLIENTS) as pool:
        sold, deadlocks = map(sum, zip(*pool.map(client, range(CLIENTS)), strict=True))
    assert connection.execute(SOLD).fetchone() == (before + sold,)
    assert (deadlocks == 0) is is_ordered


@pytest.mark.long
def test_the_holder_of_an_advisory_lock_does_not_queue_behind_requests_that_wait_for_it(server: SqlServer) -> None:
    with ThreadPoolExecutor(MAX_WORKING + 1) as pool, ExitStack() as stack, server.cluster.client() as client:
        holder, waiter, *others = [stack.enter_context(server.connect()) for _ in range(MAX_WORKING + 2)]
        holder.execute("SELECT pg_advisory_lock(4)")
        waiter.execute(f"BEGIN; {TAKE.format(7)}")
        waiting = [pool.submit(waiter.execute, "SELECT pg_advisory_xact_lock(4); COMMIT")]
        eventually(lambda: len(client.locks("advisory:4")) == 2)
        waiting += [pool.submit(each.execute, TAKE.format(7)) for each in others]
        eventually(lambda: len(from_all_nodes(client.running).running) > MAX_WORKING)
        holder.execute(READ.format(8))
        holder.execute("SELECT pg_advisory_unlock(4)")
        for each in waiting:
            each.result(TIMEOUT_S)


def test_a_deadlock_has_its_sqlstate_and_the_admin_has_its_statements(server: SqlServer) -> None:
    with server.connect() as older, server.connect() as younger, ThreadPoolExecutor() as pool:
        older.execute(f"BEGIN ISOLATION LEVEL SERIALIZABLE; {TAKE.format(1)}")
        younger.execute(f"BEGIN; {TAKE.format(2)}")
        (victim,) = younger.execute("SHOW txstore.transaction").fetchone()
        waiting = pool.submit(older.execute, READ.format(2))
        with pytest.raises(psycopg.errors.DeadlockDetected, match=r"the row \(id\) = \(1\) of product"):
            younger.execute(TAKE.format(1))
        waiting.result()
    expected = {READ.format("?"), TAKE.format("?").replace("1", "?")}
    with server.cluster.client() as client:
        eventually(lambda: {each["statement"] for each in detail_context(client.trace(victim))["deadlock"]} == expected)


@pytest.mark.parametrize(("level", "seen"), [("READ COMMITTED", 1), ("REPEATABLE READ", 0)])
def test_the_level_decides_whether_a_read_only_block_sees_new_commits(server, connection, level: str, seen) -> None:
    with server.connect() as reader:
        reader.execute(f"BEGIN READ ONLY, ISOLATION LEVEL {level}")
        (before,) = reader.execute(SOLD).fetchone()
        connection.execute(TAKE.format(1))
        assert reader.execute(SOLD).fetchone() == (before + seen,)


def test_the_level_is_chosen_as_in_postgresql(server: SqlServer, database: str) -> None:
    script = [
        "SET default_transaction_isolation = 'serializable'",
        *(
            "BEGIN ISOLATION LEVEL READ COMMITTED",
            "COMMIT AND CHAIN",
            "SELECT current_setting('transaction_isolation')",
        ),
        *("COMMIT", "BEGIN", "SET transaction_isolation = 'repeatable read'", "SELECT 1"),
        *("SET TRANSACTION ISOLATION LEVEL READ COMMITTED", "ROLLBACK AND CHAIN", "SAVEPOINT a"),
        *("SET TRANSACTION ISOLATION LEVEL READ COMMITTED", "ROLLBACK", "BEGIN"),
        *("SET SESSION CHARACTERISTICS AS TRANSACTION ISOLATION LEVEL READ UNCOMMITTED", "COMMIT"),
        "SET default_transaction_isolation = 'chaos'",
    ]
    with closing(SuiteSession(make_conninfo(**server.options()))) as ours, closing(SuiteSession(database)) as theirs:
        for sql in script:
            for each in sql, LEVEL:
                assert ours.query(each).equals(theirs.query(each)), sql


def test_django_chooses_the_level_and_retries_with_a_decorator(server: SqlServer) -> None:
    command = [sys.executable, "-m", "tests.e2e.sql.transactions.retrying_views", json.dumps(server.options())]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=TIMEOUT_S)
    expected = [
        "default: 2 runs, 2 sold",
        "REPEATABLE_READ: 3 runs, 2 sold",
        "SERIALIZABLE: 3 runs, 2 sold",
        "hook: 1 run",
    ]
    assert done.stdout.splitlines() == expected, done.stderr
