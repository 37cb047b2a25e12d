"""pg_stat_activity, pg_locks and pg_blocking_pids describe the whole cluster, as far as a role may see it."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import psycopg
import pytest

from tests.support.cluster import HOST, free_ports
from tests.support.sql_server import SqlServer
from tests.support.waiting import eventually

pytestmark = pytest.mark.smoke


Connection = psycopg.Connection[Any]

# This is the usual query for blocked sessions, which joins each awaited lock with the granted one.
BLOCKED_BY = """SELECT holder.pid, activity.state, activity.query FROM pg_locks AS waiter
    JOIN pg_locks AS holder ON holder.granted AND holder.pid <> waiter.pid
        AND (holder.locktype, holder.database, holder.relation, holder.transactionid, holder.classid, holder.objid)
        IS NOT DISTINCT FROM
        (waiter.locktype, waiter.database, waiter.relation, waiter.transactionid, waiter.classid, waiter.objid)
    JOIN pg_stat_activity AS activity ON activity.pid = holder.pid
    WHERE NOT waiter.granted AND waiter.pid = %s"""


@pytest.fixture(scope="module", autouse=True)
def accounts(server: SqlServer) -> None:
    with server.connect() as admin:
        admin.execute("CREATE TABLE watched (id int PRIMARY KEY, balance int); INSERT INTO watched VALUES (1, 0)")


@pytest.fixture
def other(server: SqlServer) -> Iterator[Connection]:
    with server.connect(application_name="other") as connected:
        yield connected


def test_sessions_are_listed_with_their_states_and_times(connection: Connection, other: Connection) -> None:
    listed = """SELECT datname, usename, application_name, state, query, wait_event, host(client_addr), backend_xid,
        xact_start IS NOT NULL, query_start IS NOT NULL, backend_start <= now()
        FROM pg_catalog.pg_stat_activity WHERE pid = %s"""
    for sql, state in (("SELECT 'it''s \\'", "idle"), ("BEGIN", "idle in transaction")):
        other.execute(sql)
        assert connection.execute(listed, [other.info.backend_pid]).fetchall() == [
            ("txstore", "admin", "other", state, sql, "ClientRead", HOST, None, state != "idle", True, True)
        ]
    own = "WITH own AS (SELECT state, query FROM pg_stat_activity WHERE pid = pg_backend_pid()) TABLE own"
    assert connection.execute(own).fetchall() == [("active", own)]
    encrypted = "SELECT ssl FROM pg_stat_ssl WHERE pid = pg_backend_pid()"
    assert connection.execute(encrypted).fetchall() == [(connection.pgconn.ssl_in_use,)]


@pytest.mark.parametrize(
    ("holds", "wants", "event"),
    [
        ("UPDATE watched SET balance = 1 WHERE id = 1", "UPDATE watched SET balance = 2 WHERE id = 1", "transactionid"),
        ("LOCK TABLE watched", "UPDATE watched SET balance = 2 WHERE id = 1", "relation"),
        ("SELECT pg_advisory_xact_lock(-5)", "SELECT pg_advisory_xact_lock(-5)", "advisory"),
    ],
)
def test_a_waiter_is_shown_with_its_blocker(
    server: SqlServer, connection: Connection, other: Connection, holds: str, wants: str, event: str
) -> None:
    waits = """SELECT pg_blocking_pids(pid), wait_event FROM pg_stat_activity
        WHERE pid = %s AND wait_event_type = 'Lock'"""
    with server.connect() as waiter, ThreadPoolExecutor(1) as threads:
        pid = waiter.info.backend_pid
        waiter.execute(wants)  # the node now knows the statement, and may take its short path
        with other.transaction():
            other.execute(holds)
            waiting = threads.submit(waiter.execute, wants)
            eventually(lambda: connection.execute(waits, [pid]).fetchall())
            assert connection.execute(waits, [pid]).fetchall() == [([other.info.backend_pid], event)]
            assert connection.execute(BLOCKED_BY, [pid]).fetchall() == [
                (other.info.backend_pid, "idle in transaction", holds)
            ]
            # django-pglock finds a waiter only through its lock on a table.
            tables = "SELECT relation::regclass::text, mode FROM pg_locks WHERE pid = %s AND locktype = 'relation'"
            expected = [] if event == "advisory" else [("watched", "RowExclusiveLock")]
            assert connection.execute(tables, [pid]).fetchall() == expected
        waiting.result()
        assert connection.execute("SELECT pg_blocking_pids(%s)", [pid]).fetchone() == ([],)


def test_the_views_work_in_views_writes_and_transactions(connection: Connection) -> None:
    connection.execute("CREATE VIEW own_locks AS SELECT * FROM pg_locks WHERE pid = pg_backend_pid()")
    connection.execute("CREATE TABLE samples AS SELECT pid FROM pg_stat_activity WHERE pid = pg_backend_pid()")
    with connection.transaction():
        connection.execute("INSERT INTO samples SELECT pid FROM pg_stat_activity WHERE pid = pg_backend_pid()")
        locked = """SELECT mode, datname FROM own_locks JOIN pg_database AS d ON d.oid = database
            WHERE relation = 'samples'::regclass"""
        assert connection.execute(locked).fetchall() == [("RowExclusiveLock", "txstore")]
        joined = "SELECT datname FROM samples JOIN pg_stat_activity USING (pid)"
        assert connection.execute(joined).fetchall() == [("txstore",)] * 2


def test_a_role_sees_the_details_only_of_roles_whose_privileges_it_has(
    server: SqlServer, connection: Connection, other: Connection
) -> None:
    connection.execute("CREATE USER watcher PASSWORD 'a long secret 17'")
    connection.execute("GRANT SELECT ON watched TO watcher")
    other.execute("SELECT 'secret'")
    details = "SELECT usename, query, state, client_addr, query_start FROM pg_stat_activity WHERE pid = %s"
    hidden = [("admin", "<insufficient privilege>", None, None, None)]
    with server.connect("watcher", password="a long secret 17") as watcher:
        assert watcher.execute(details, [other.info.backend_pid]).fetchall() == hidden
        assert watcher.execute(details, [watcher.info.backend_pid]).fetchall()[0][2] == "active"
        ((raw,),) = watcher.execute("SELECT txstore_cluster_rows('activity', '')::text")
        assert "'secret'" not in raw
        with pytest.raises(psycopg.errors.FeatureNotSupported):
            watcher.execute("SELECT set_config('txstore.rows_activity', '[]', true) FROM pg_stat_activity")
        assert connection.execute(details, [watcher.info.backend_pid]).fetchall()[0][2] == "idle"
    connection.execute("SET ROLE watcher")
    assert connection.execute(details, [other.info.backend_pid]).fetchall() == hidden


def test_a_mistyped_statement_does_not_show_its_password(connection: Connection, other: Connection) -> None:
    with pytest.raises(psycopg.errors.SyntaxError):
        other.execute("CREATE USER typist PASSWORD 'a long secret 17' CREATDB")
    shown = connection.execute("SELECT query FROM pg_stat_activity WHERE pid = %s", [other.info.backend_pid])
    assert shown.fetchall() == [("<malformed statement>",)]


def test_code_that_may_run_as_another_role_gets_no_rows(connection: Connection) -> None:
    connection.execute("CREATE FUNCTION spy() RETURNS int SECURITY DEFINER LANGUAGE plpgsql AS 'BEGIN RETURN 1; END'")
    for sql in (
        "SELECT spy() FROM pg_stat_activity",
        "CREATE MATERIALIZED VIEW spied AS SELECT query FROM pg_stat_activity",
    ):
        with pytest.raises(psycopg.errors.FeatureNotSupported, match="pg_stat_activity"):
            connection.execute(sql)


@pytest.mark.long
def test_other_servers_are_asked_and_a_silent_one_is_reported(server: SqlServer, other: Connection) -> None:
    (closed_port,) = free_ports(1)
    servers = f"postgresql://{HOST}:{server.port},postgresql://{HOST}:{closed_port}"
    warnings = list[str]()
    with SqlServer(server.cluster, TXSTORE_SERVERS=servers) as second, second.connect() as connection:
        connection.add_notice_handler(lambda notice: warnings.append(notice.message_primary or ""))
        pids = {pid for (pid,) in connection.execute("SELECT pid FROM pg_stat_activity")}
        assert pids >= {other.info.backend_pid, connection.info.backend_pid}
    assert [f":{closed_port} does not answer" in warning for warning in warnings] == [True]
