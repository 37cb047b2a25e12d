"""Sessions hold up when they are many, or behind a load balancer."""

from __future__ import annotations

import resource
import socket
import struct
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import psycopg
import pytest

from monitoring.server.pgwire.users import MAX_CONNECTIONS
from tests.support.cluster import HOST
from tests.support.sql_server import SqlServer, serve_sql
from tests.support.waiting import TIMEOUT_S, eventually

CANCEL_REQUEST = struct.pack(">II", 16, 80877102)


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SqlServer]:
    """One node has all transactions, as the local node of a host does."""
    with serve_sql(tmp_path_factory.mktemp("limits"), nodes=1, shards=1, replicas=1) as server:
        server.add_users()
        with server.connect("writer") as connection:
            connection.execute("CREATE TABLE t (id INT PRIMARY KEY)")
        yield server


def test_a_crowd_waits_for_the_workers_and_sleepers_keep_nobody_out(server: SqlServer) -> None:
    clients = 100
    with ThreadPoolExecutor(2 * clients) as pool, ExitStack() as stack:
        writer, *sessions = [stack.enter_context(server.connect("writer")) for _ in range(1 + 2 * clients)]
        writer.execute("""CREATE TABLE events (id int PRIMARY KEY); CREATE TABLE audit (id int PRIMARY KEY);
            CREATE FUNCTION log() RETURNS trigger LANGUAGE plpgsql
                AS 'BEGIN INSERT INTO audit VALUES (NEW.id); RETURN NULL; END';
            CREATE TRIGGER log AFTER INSERT ON events FOR EACH ROW EXECUTE FUNCTION log()""")
        sleeps = [pool.submit(session.execute, "SELECT pg_sleep(600)") for session in sessions[:clients]]
        try:
            inserts = [f"BEGIN; INSERT INTO events VALUES ({id}); COMMIT" for id in range(clients)]
            list(pool.map(psycopg.Connection.execute, sessions[clients:], inserts, timeout=TIMEOUT_S))
        finally:
            for session in sessions[:clients]:
                session.cancel_safe()
        assert {type(sleep.exception(TIMEOUT_S)) for sleep in sleeps} == {psycopg.errors.QueryCanceled}
        assert writer.execute("SELECT count(*) FROM audit").fetchone() == (clients,)


@pytest.mark.long
def test_a_role_gets_a_transaction_on_each_of_its_connections(server: SqlServer) -> None:
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    with ExitStack() as stack:
        sessions = [stack.enter_context(server.connect("writer")) for _ in range(MAX_CONNECTIONS)]
        with pytest.raises(psycopg.OperationalError, match="already has 1000 connections"):
            server.connect("writer")
        for id, session in enumerate(sessions):
            session.execute(f"BEGIN; INSERT INTO t VALUES ({id})")
    with server.connect() as admin:
        assert admin.execute("SELECT count(*) FROM t").fetchone() == (MAX_CONNECTIONS,)


def _cancel_key(server: SqlServer, pid: int) -> bytes:
    code = f"from monitoring.server.pgwire.admin_client import cancel_key; print(cancel_key({pid}).hex())"
    return bytes.fromhex(server.web.manage("shell", "--verbosity", "0", "-c", code).splitlines()[-1])


def _request_cancel(server: SqlServer, key: bytes) -> None:
    with socket.create_connection((HOST, server.port)) as sock:
        sock.sendall(CANCEL_REQUEST + key)
        assert sock.recv(1) == b""


def test_a_statement_is_cancelled_through_another_server(server: SqlServer) -> None:
    with (
        SqlServer(server.cluster, TXSTORE_SERVERS=f"postgresql://{HOST}:{server.port}") as other,
        server.connect("reader") as victim,
        ThreadPoolExecutor(1) as pool,
    ):
        pid = victim.info.backend_pid
        sleeping = pool.submit(victim.execute, "SELECT pg_sleep(50)")
        key = _cancel_key(server, pid)
        _request_cancel(other, key[:-1] + bytes([key[-1] ^ 1]))
        with other.connect("guessed") as stranger, pytest.raises(psycopg.errors.InsufficientPrivilege):
            stranger.execute(f"SELECT pg_cancel_backend({pid})")
        assert not sleeping.done()
        eventually(lambda: _request_cancel(other, key) or sleeping.done())
        assert isinstance(sleeping.exception(), psycopg.errors.QueryCanceled)
        with other.connect("reader") as same_role:
            assert same_role.execute(f"SELECT pg_terminate_backend({pid})").fetchone() == (True,)
        with pytest.raises(psycopg.OperationalError):
            victim.execute("SELECT 1")
