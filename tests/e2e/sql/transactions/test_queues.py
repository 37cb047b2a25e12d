"""Workers claim jobs with SKIP LOCKED in the usual ways, and get the same jobs as on PostgreSQL."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from typing import Any

import psycopg
import pytest

from tests.support.sql_server import SqlServer
from tests.support.tiers import sampled

pytestmark = pytest.mark.smoke


Connection = psycopg.Connection[Any]

SCHEMA = """CREATE TABLE queues (id int PRIMARY KEY, is_open bool);
    CREATE TABLE tasks (id int PRIMARY KEY, code text UNIQUE, queue int, taken bool, data jsonb);
    CREATE TABLE lanes (queue int, id int, PRIMARY KEY (queue, id));
    CREATE INDEX ON tasks (taken);
    CREATE TABLE steps (id int PRIMARY KEY, parent int REFERENCES steps ON DELETE CASCADE);
    CREATE INDEX ON steps (parent);
    CREATE TABLE keyless (id numeric PRIMARY KEY, at timestamptz)"""
ROWS = """INSERT INTO queues VALUES (0, true), (1, false), (2, true);
    INSERT INTO tasks SELECT n, 'c' || n, n % 3, false, to_jsonb(n % 20) FROM generate_series(1, 60) AS n;
    INSERT INTO steps SELECT id, CASE WHEN id > 30 THEN id - 30 END FROM tasks;
    INSERT INTO lanes SELECT queue, id / 3 FROM tasks;
    INSERT INTO keyless SELECT n, '2024-01-01Z' FROM generate_series(1, 3) AS n"""
FREE = "FROM tasks WHERE NOT taken ORDER BY id LIMIT {} FOR UPDATE SKIP LOCKED".format
ROOT = "FROM steps WHERE parent IS NULL ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED"
TAKE = "UPDATE tasks SET taken = true"
JOIN = "SELECT tasks.id FROM tasks JOIN queues ON queues.id = queue WHERE is_open ORDER BY tasks.id LIMIT 1"
CLAIMS = [
    f"{TAKE} WHERE id = (SELECT id {FREE(1)}) RETURNING id",
    f"{TAKE} WHERE id IN (SELECT id {FREE(25)}) RETURNING id",
    f"{TAKE} WHERE id = ANY (ARRAY(SELECT id {FREE(2)})) RETURNING id",
    f"{TAKE} WHERE code = (SELECT code {FREE(1)}) RETURNING id",
    f"{TAKE} FROM (SELECT id {FREE(2)}) AS next WHERE next.id = tasks.id RETURNING tasks.id",
    f"WITH next AS (SELECT id {FREE(2)}) {TAKE} FROM next WHERE next.id = tasks.id RETURNING tasks.id",
    f"WITH next AS (SELECT id {FREE(1)}) {TAKE} WHERE id = (TABLE next) RETURNING id",
    f"WITH gone AS (DELETE FROM tasks WHERE id IN (SELECT id {FREE(3)}) RETURNING id) SELECT sum(id) FROM gone",
    f"SELECT id {FREE(1)}",
    f"SELECT id {FREE('1 OFFSET 2')}",
    "SELECT id FROM tasks WHERE data = '0' ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED",
    "SELECT id FROM tasks ORDER BY queue, data DESC, id LIMIT 2 FOR UPDATE SKIP LOCKED",
    "SELECT id FROM tasks WHERE data = '7' FOR SHARE SKIP LOCKED",
    f"{JOIN} FOR UPDATE OF tasks SKIP LOCKED",
    f"{JOIN} FOR UPDATE SKIP LOCKED",
    "SELECT own.id FROM queues, LATERAL"
    " (SELECT id FROM tasks WHERE queue = queues.id ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED) AS own",
    "DELETE FROM lanes WHERE queue = 1"
    " AND id = (SELECT id FROM lanes WHERE queue = 1 ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED) RETURNING *",
    "DELETE FROM lanes WHERE (queue, id) = (TABLE lanes ORDER BY id, queue LIMIT 1 FOR UPDATE SKIP LOCKED) RETURNING *",
    "DELETE FROM keyless WHERE id = (SELECT id FROM keyless ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED) RETURNING *",
]


@pytest.fixture(scope="module", autouse=True)
def tables(server: SqlServer, database: str) -> None:
    for connection in (server.connect(), psycopg.connect(database, autocommit=True)):
        with connection:
            connection.execute(SCHEMA)
            connection.execute(ROWS)


def claimed(connect: Callable[[], Connection], sql: str, workers: int = 4) -> list[list[Any]]:
    """Returns what each worker gets in its open transaction."""
    found = []
    with ExitStack() as stack:
        for _ in range(workers):
            worker = stack.enter_context(closing(connect()))
            stack.callback(worker.rollback)
            worker.execute("SET TIME ZONE 'Asia/Tokyo'")
            found.append(sorted(worker.execute(sql).fetchall()))
    return found


@pytest.mark.parametrize("sql", sampled(CLAIMS, 8))
def test_each_worker_gets_the_next_free_jobs(
    server: SqlServer, database: str, connection: Connection, sql: str
) -> None:
    assert connection.execute(f"EXPLAIN {sql}").fetchall()
    server.cluster.wait_unlocked()
    assert claimed(lambda: server.connect(autocommit=False), sql) == claimed(lambda: psycopg.connect(database), sql)


@pytest.mark.parametrize(
    "sql",
    [
        f"DELETE FROM steps WHERE id = (SELECT id {ROOT}) RETURNING id",
        f"INSERT INTO steps SELECT id + 40 {ROOT} ON CONFLICT (id) DO UPDATE SET parent = NULL RETURNING id",
        "INSERT INTO queues VALUES ((SELECT id FROM tasks WHERE data = '0' ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED))"
        " RETURNING id",
        "SELECT id FROM (TABLE tasks FOR UPDATE SKIP LOCKED) AS free JOIN (VALUES (40), (41)) AS v (n) ON n + 0 = id"
        " ORDER BY id LIMIT 1 FOR UPDATE OF free SKIP LOCKED",
    ],
)
def test_a_claim_may_need_more_than_the_first_free_rows(server: SqlServer, database: str, sql: str) -> None:
    server.cluster.wait_unlocked()
    ours = claimed(lambda: server.connect(autocommit=False), sql, workers=1)
    assert ours == claimed(lambda: psycopg.connect(database), sql, workers=1)


def test_a_statement_that_would_wait_for_the_skipped_rows_is_refused(connection: Connection) -> None:
    with pytest.raises(psycopg.errors.FeatureNotSupported, match="also reads other rows of tasks"):
        connection.execute(f"{TAKE} WHERE queue = (SELECT queue {FREE(1)})")
    with pytest.raises(psycopg.errors.FeatureNotSupported, match="also reads other rows of lanes"):
        connection.execute(
            "WITH next AS (TABLE lanes LIMIT 2 FOR UPDATE SKIP LOCKED)"
            " DELETE FROM lanes WHERE queue IN (SELECT queue FROM next) AND id IN (SELECT id FROM next)"
        )


@pytest.mark.long
def test_competing_workers_get_each_job_once(server: SqlServer, connection: Connection) -> None:
    connection.execute("CREATE TABLE contested (LIKE tasks INCLUDING ALL)")
    connection.execute("INSERT INTO contested SELECT * FROM tasks WHERE id <= 20")

    def work(_: int) -> list[tuple[int]]:
        with server.connect() as worker:
            return list(iter(lambda: worker.execute(CLAIMS[0].replace("tasks", "contested")).fetchone(), None))

    with ThreadPoolExecutor(4) as pool:
        assert sorted(id for jobs in pool.map(work, range(4)) for (id,) in jobs) == list(range(1, 21))
