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
from nodes.gateway.interactive import MAX_OPEN_PER_USER
from tests.support.cluster import HOST
from tests.support.sql_server import SqlServer, serve_sql
from tests.support.waiting import eventually

CANCEL_REQUEST = struct.pack(">II", 16, 80877102)


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SqlServer]:
    """One node has all transactions, as the local node of a host does."""
    with serve_sql(tmp_path_factory.mktemp("limits"), nodes=1, shards=1, replicas=1) as server:
        server.add_users()
        with server.connect("writer") as connection:
            connection.execute("CREATE TABLE t (id INT PRIMARY KEY)")
        yield server


@pytest.mark.long
def test_a_role_gets_its_connections_and_transactions_and_then_an_error(server: SqlServer) -> None:
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    assert (MAX_CONNECTIONS, MAX_OPEN_PER_USER) == (1_000, 500)
    with ExitStack() as stack:
        sessions = [stack.enter_context(server.connect("writer")) for _ in range(MAX_CONNECTIONS)]
        with pytest.raises(psycopg.OperationalError, match="already has 1000 connections"):
            server.connect("writer")
        for id, session in enumerate(sessions[:MAX_OPEN_PER_USER]):
            session.execute(f"BEGIN; INSERT INTO t VALUES ({id})")
        with pytest.raises(psycopg.errors.ConfigurationLimitExceeded):
            sessions[-1].execute("SET statement_timeout = 0; BEGIN; INSERT INTO t VALUES (-1)")
    with server.connect() as admin:
        assert admin.execute("SELECT count(*) FROM t").fetchone() == (MAX_OPEN_PER_USER,)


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
