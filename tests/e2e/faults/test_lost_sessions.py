"""A session lives in one node. These tests take that node, or the link to it, away."""

from __future__ import annotations

from collections.abc import Iterator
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


def test_a_commit_at_a_frozen_node_ends_with_an_id_that_can_be_fenced(server: SqlServer) -> None:
    server.cluster.wait_ready(caught_up=True)
    with server.connect() as session:
        txn, node = begin_insert(session, "frozen")
        server.cluster.pause(node)
        with pytest.raises(psycopg.errors.TransactionResolutionUnknown, match=txn):
            session.execute("COMMIT")
    with server.connect() as other:
        assert other.execute("SELECT txstore.fence(%s)", [txn]).fetchone() == ("aborted",)
        server.cluster.resume(node)
        server.cluster.wait_ready(caught_up=True)
        other.execute("INSERT INTO t VALUES ('frozen')")
