"""A session lives in one node. These tests take that node, or the link to it, away."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import psutil
import psycopg
import pytest

from tests.support import timeouts
from tests.support.cluster import running_cluster
from tests.support.sql_server import SqlServer
from tests.support.waiting import eventually
from txstore.config.data_dir import DataDir
from txstore.protocol import ids


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SqlServer]:
    with (
        running_cluster(tmp_path_factory.mktemp("sessions"), shards=1) as cluster,
        SqlServer(cluster, **{timeouts.VARIABLE: ""}) as server,
    ):
        with server.connect() as connection:
            connection.execute("CREATE TABLE t (name text PRIMARY KEY)")
        yield server


def begin_insert(session: psycopg.Connection[Any], name: str) -> tuple[str, int]:
    """Returns the id of the transaction, and its node."""
    session.execute(f"BEGIN; INSERT INTO t VALUES ('{name}')")
    ((txn,),) = session.execute("SHOW txstore.transaction")
    return txn, ids.node_of(ids.from_text(txn))


@pytest.mark.long
def test_a_session_goes_on_while_its_link_gets_a_new_certificate(server: SqlServer) -> None:
    def connections_to(node: int) -> set[Any]:
        found = psutil.Process(server.process.pid).net_connections()
        return {each.laddr for each in found if ":".join(map(str, each.raddr)) == server.cluster.addresses[node]}

    with server.connect() as session:
        _, node = begin_insert(session, "renewed")
        before = connections_to(node)
        DataDir(server.cluster.directory).renew_certificates(force=True)
        eventually(lambda: session.execute("SELECT repeat('x', 1000000)") and not before & connections_to(node))
        assert session.execute("COMMIT").statusmessage == "COMMIT"


@pytest.mark.parametrize("fault", [pytest.param("kill", marks=pytest.mark.smoke), "stop"])
def test_an_idle_session_hears_that_its_node_has_gone(server: SqlServer, fault: str) -> None:
    server.cluster.wait_ready(caught_up=True)
    with server.connect() as session:
        _, node = begin_insert(session, fault)
        getattr(server.cluster, fault)(node)
        with server.connect() as other:
            other.execute("INSERT INTO t VALUES (%s)", [fault])
        with pytest.raises(psycopg.errors.AdminShutdown, match=f"n{node}"):
            session.execute("COMMIT")


@pytest.mark.parametrize("sql", ["COMMIT", pytest.param("SELECT 1", marks=pytest.mark.long)])
def test_a_statement_at_a_frozen_node_hears_that_its_transaction_is_rolled_back(server: SqlServer, sql: str) -> None:
    server.cluster.wait_ready(caught_up=True)
    with server.connect() as session:
        txn, node = begin_insert(session, sql)
        server.cluster.pause(node)
        with pytest.raises(psycopg.errors.AdminShutdown, match="is rolled back"):
            session.execute(sql)
    with server.connect() as other:
        assert other.execute("SELECT txstore.fate(%s)", [txn]).fetchone() == ("aborted",)
        server.cluster.resume(node)
        server.cluster.wait_ready(caught_up=True)
        other.execute("INSERT INTO t VALUES (%s)", [sql])


@pytest.mark.parametrize("in_block", [True, pytest.param(False, marks=pytest.mark.long)])
def test_a_write_that_waits_while_its_node_is_killed_is_rolled_back(server: SqlServer, in_block: bool) -> None:
    server.cluster.wait_ready(caught_up=True)
    name = f"waits {in_block}"
    with server.connect() as session, ThreadPoolExecutor(1) as pool:
        _, node = begin_insert(session, f"{name}, first")
        if not in_block:
            session.execute("COMMIT")
        with server.connect_avoiding(node) as holder:
            begin_insert(holder, name)
            waiting = pool.submit(session.execute, f"INSERT INTO t VALUES ('{name}')")
            running = "SELECT 1 FROM pg_stat_activity WHERE pid = %s AND wait_event_type = 'Lock'"
            with server.connect_avoiding(node) as other:
                eventually(lambda: other.execute(running, [session.info.backend_pid]).fetchone())
            server.cluster.kill(node)
            with pytest.raises(psycopg.errors.AdminShutdown, match="is rolled back"):
                waiting.result()
            holder.execute("ROLLBACK")
            holder.execute("INSERT INTO t VALUES (%s)", [name])
