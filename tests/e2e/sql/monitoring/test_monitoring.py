"""pg_stat_statements, pg_stat_database, the signals, and the predefined roles of monitors."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from typing import Any

import psycopg
import pytest
from psycopg import errors
from psycopg.rows import dict_row

from tests.support.sql_server import SqlServer
from tests.support.waiting import eventually

Connection = psycopg.Connection[Any]

PASSWORD = "a long secret 17"
COUNTERS = "xact_commit, xact_rollback, deadlocks, tup_inserted, tup_updated, tup_deleted, tup_fetched"


@pytest.fixture(scope="module")
def admin(server: SqlServer) -> Iterator[Connection]:
    with server.connect() as outside:
        outside.execute("CREATE DATABASE monitored")
        outside.execute(f"CREATE USER monitor PASSWORD '{PASSWORD}'")
        with server.connect(dbname="monitored") as connected:
            connected.execute("CREATE EXTENSION pg_stat_statements")
            connected.execute("CREATE TABLE items (id int PRIMARY KEY, n int)")
            yield connected
        outside.execute("DROP DATABASE monitored WITH (FORCE)")


@pytest.fixture
def monitor(server: SqlServer, admin: Connection) -> Iterator[Connection]:
    with server.connect("monitor", password=PASSWORD, dbname="monitored") as connected:
        yield connected


def counters(connection: Connection) -> Counter[str]:
    query = f"SELECT {COUNTERS} FROM pg_stat_database WHERE datname = 'monitored'"
    return Counter(connection.cursor(row_factory=dict_row).execute(query).fetchone())


def test_a_statement_is_counted_at_once_and_only_some_roles_see_or_reset_it(
    admin: Connection, monitor: Connection
) -> None:
    for number in range(3):
        admin.execute(f"SELECT n AS marked FROM items WHERE id = {number} UNION ALL SELECT 1")
    query = """SELECT query, calls, rows, min_exec_time <= mean_exec_time, shared_blks_hit FROM pg_stat_statements
        JOIN pg_database AS d ON d.oid = dbid WHERE datname = 'monitored' AND userid = 'admin'::regrole AND calls = 3"""
    shown = [("SELECT n AS marked FROM items WHERE id = $1 UNION ALL SELECT $2", 3, 3, True, None)]
    assert monitor.execute(query).fetchall() == [("<insufficient privilege>", 3, 3, True, None)]
    admin.execute("GRANT pg_monitor TO monitor")
    assert monitor.execute(query).fetchall() == shown
    assert monitor.execute("SELECT bool_and(state IS NOT NULL) FROM pg_stat_activity").fetchone() == (True,)
    with pytest.raises(errors.InsufficientPrivilege):
        monitor.execute("SELECT pg_stat_statements_reset()")

    admin.execute("SELECT pg_stat_statements_reset(0, dbid, queryid) FROM pg_stat_statements WHERE query ~ 'marked'")
    assert monitor.execute(query).fetchall() == []
    since = "SELECT count(*), stats_reset FROM pg_stat_statements, pg_stat_statements_info WHERE query ~ '^CREATE'"
    ((_, before),) = monitor.execute(f"{since} GROUP BY 2")
    admin.execute("SELECT pg_stat_statements_reset()")
    assert monitor.execute(f"{since} GROUP BY 2").fetchall() == []
    assert monitor.execute("SELECT stats_reset > %s FROM pg_stat_statements_info", [before]).fetchone() == (True,)


def test_a_database_counts_the_transactions_that_its_clients_see(connection: Connection, admin: Connection) -> None:
    before = counters(connection)
    admin.execute("INSERT INTO items VALUES (1, 0), (2, 0), (3, 0)")
    admin.execute("BEGIN; UPDATE items SET n = 1 WHERE id = 1; COMMIT; DELETE FROM items WHERE id = 3")
    for _ in range(3):  # the later ones take the short path
        admin.execute("SELECT n FROM items WHERE id = 1")
    with admin.transaction(force_rollback=True):
        admin.execute("SELECT n FROM items WHERE id = 1")
    with suppress(errors.UndefinedTable):
        admin.execute("TABLE missing")
    admin.execute(
        "MERGE INTO items USING (VALUES (2), (4)) AS v (id) ON items.id = v.id"
        " WHEN MATCHED THEN UPDATE SET n = 2 WHEN NOT MATCHED THEN INSERT VALUES (v.id, 0)"
    )
    admin.execute("DO $$ BEGIN DELETE FROM items WHERE id = 4; END $$")
    expected = Counter(xact_commit=8, xact_rollback=2, tup_inserted=4, tup_updated=2, tup_deleted=2, tup_fetched=4)
    # A shard may apply a commit after the client has its answer.
    eventually(lambda: counters(connection) - before == expected, lambda: str(counters(connection) - before))
    others = (
        "SELECT numbackends, checksum_failures, stats_reset < now() FROM pg_stat_database WHERE datname = 'monitored'"
    )
    assert connection.execute(others).fetchall() == [(1, None, True)]


@pytest.mark.long
def test_pg_stat_statements_has_the_members_of_the_real_extension(admin: Connection, database: str) -> None:
    members = """SELECT proname, pg_get_function_arguments(oid), pg_get_function_result(oid) FROM pg_proc
        WHERE proname ~ '^pg_stat_statements' ORDER BY 1"""
    with psycopg.connect(database) as real:
        real.execute("CREATE EXTENSION pg_stat_statements")
        assert admin.execute(members).fetchall() == real.execute(members).fetchall()


def test_the_requests_of_the_python_client_are_counted(server: SqlServer, connection: Connection) -> None:
    connection.execute("CREATE TABLE requested (id int PRIMARY KEY)")
    with server.cluster.client() as client:

        def ends() -> tuple[int, int]:
            answers = client.totals().totals
            counted = [totals for answer in answers for totals in answer.databases if totals.namespace == ""]
            return sum(totals.xact_commit for totals in counted), sum(totals.xact_rollback for totals in counted)

        commits, rollbacks = ends()
        client.execute("INSERT INTO requested VALUES (1)")
        with suppress(ZeroDivisionError), client.transaction() as txn:
            txn.execute("INSERT INTO requested VALUES (2)")
            raise ZeroDivisionError
        assert ends() == (commits + 1, rollbacks + 1)


@pytest.mark.long
def test_a_deadlock_is_counted(server: SqlServer, connection: Connection, admin: Connection) -> None:
    admin.execute("INSERT INTO items VALUES (11, 0), (12, 0)")
    before = counters(connection)
    with server.connect(dbname="monitored") as rival, ThreadPoolExecutor(2) as threads:
        admin.execute("BEGIN; DELETE FROM items WHERE id = 11")
        rival.execute("BEGIN; DELETE FROM items WHERE id = 12")
        threads.submit(admin.execute, "DELETE FROM items WHERE id = 12")
        threads.submit(rival.execute, "DELETE FROM items WHERE id = 11")
        threads.shutdown()
        admin.execute("ROLLBACK")
        rival.execute("ROLLBACK")
    assert (counters(connection) - before)["deadlocks"] == 1


def test_a_query_signals_sessions_with_postgresqls_rights(
    server: SqlServer, admin: Connection, monitor: Connection
) -> None:
    terminate = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE pid = %s"
    admin.execute(f"CREATE USER sleeper PASSWORD '{PASSWORD}'")
    with closing(server.connect("sleeper", password=PASSWORD)) as victim, ThreadPoolExecutor(1) as threads:
        pid = victim.info.backend_pid
        with pytest.raises(errors.InsufficientPrivilege):
            monitor.execute(terminate, [pid])
        admin.execute("GRANT pg_signal_backend TO monitor")
        with pytest.raises(errors.InsufficientPrivilege):
            monitor.execute(terminate, [admin.info.backend_pid])
        monitor.execute(f"EXPLAIN {terminate % pid}")
        sleeping = threads.submit(victim.execute, "SELECT pg_sleep(50)")
        cancel = "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE usename = 'sleeper'"
        eventually(lambda: monitor.execute(cancel) and sleeping.done())
        assert isinstance(sleeping.exception(), errors.QueryCanceled)
        assert monitor.execute(terminate, [pid]).fetchall() == [(True,)]
        with pytest.raises(psycopg.OperationalError):
            victim.execute("SELECT 1")
    assert monitor.execute("SELECT pg_cancel_backend(n) FROM (VALUES (0)) AS pids (n)").fetchall() == [(False,)]


@pytest.mark.parametrize(
    "sql",
    [
        "DO $$ BEGIN PERFORM pg_terminate_backend(pg_backend_pid()); END $$",
        "INSERT INTO items SELECT 99, pg_cancel_backend(0)::int",
        "DO $$ BEGIN PERFORM FROM pg_statistic; END $$",
        "DO $$ BEGIN EXECUTE 'TABLE pg_toast.pg_toast_2619'; END $$",
        "DO $$ BEGIN PERFORM FROM pg_authid; END $$",
        "CREATE VIEW samples AS SELECT starelid FROM pg_statistic; DO $$ BEGIN PERFORM FROM samples; END $$",
        "CREATE FUNCTION sampled() RETURNS int8 RETURN (SELECT count(*) FROM pg_statistic); SELECT sampled()",
    ],
)
def test_code_neither_signals_nor_reads_the_embedded_servers_statistics(admin: Connection, sql: str) -> None:
    with pytest.raises(errors.FeatureNotSupported):
        admin.execute(sql)


def test_a_writer_cannot_signal_the_sessions_of_others(
    server: SqlServer, admin: Connection, monitor: Connection
) -> None:
    admin.execute(f"CREATE USER author PASSWORD '{PASSWORD}' IN ROLE writers")
    with server.connect("author", password=PASSWORD) as writer:
        for role in ("NONE", "postgres", "pg_signal_backend", "monitor"):
            writer.execute(f"SET ROLE {role}")
            with pytest.raises(errors.InsufficientPrivilege, match="terminate"):
                writer.execute("SELECT pg_terminate_backend(%s)", [monitor.info.backend_pid])


def test_the_texts_are_statements_with_parameters(admin: Connection) -> None:
    admin.execute("""SELECT n::numeric(5, 2) AS explained, count(*) FROM items
        WHERE id IN (1, 2) AND n > -1 AND to_jsonb(n) ? 'key' GROUP BY 1 ORDER BY 2 DESC LIMIT 3""")
    ((text,),) = admin.execute("SELECT query FROM pg_stat_statements WHERE query ~ 'AS explained'")
    admin.execute(f"PREPARE shown AS {text}")
    assert admin.execute("EXECUTE shown (0, 0, 'key', 1)").fetchall() == []
    with pytest.raises(errors.FeatureNotSupported, match="GENERIC_PLAN"):
        admin.execute(f"EXPLAIN (GENERIC_PLAN) {text}")


def test_rights_on_the_extension_that_would_not_hold_are_refused(admin: Connection) -> None:
    admin.execute("GRANT SELECT ON pg_stat_statements TO monitor")
    for sql in (
        "REVOKE SELECT ON public.pg_stat_statements FROM PUBLIC",
        "GRANT EXECUTE ON FUNCTION pg_stat_statements_reset TO monitor",
    ):
        with pytest.raises(errors.FeatureNotSupported):
            admin.execute(sql)
