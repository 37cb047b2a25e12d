"""Checks that a change of privileges goes on beside the writers of its table, and that neither disturbs the other."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager

import pytest

from nodes.core.txn.participant.spilling import MAX_BUFFERED_ROWS
from tests.sim.env.timeline import SECOND
from tests.sim.scripting import SqlClient, SqlTransaction
from tests.sim.simulation import Simulation
from tests.sim.workloads.operations import as_received
from txstore.protocol.messages import TxnOp
from txstore.protocol.requests import Reply

pytestmark = pytest.mark.slow

IS_GRANTED = "SELECT has_table_privilege('public', 't', 'UPDATE')"
REVOKE = "REVOKE UPDATE ON t FROM PUBLIC"


@contextmanager
def granted_table() -> Iterator[SqlClient]:
    client = SqlClient(Simulation(7, "calm"))
    with closing(client.simulation.cluster):
        for sql in ("CREATE TABLE t (id INT PRIMARY KEY, a INT)", "GRANT UPDATE ON t TO PUBLIC"):
            assert isinstance(client.query(sql), Reply)
        yield client


def begin(client: SqlClient, *statements: str) -> SqlTransaction:
    txn = SqlTransaction(client.simulation, client.driver)
    for sql in statements:
        txn.rows(sql)
    return txn


def value(client: SqlClient, sql: str) -> object:
    reply = client.query(sql)
    assert isinstance(reply, Reply), reply
    return as_received(reply).results[0].rows[0][0]


def test_a_writer_outlives_a_revoke() -> None:
    with granted_table() as client:
        writer = begin(client, "INSERT INTO t SELECT generate_series(1, 9), 0")
        assert isinstance(client.query(REVOKE), Reply)
        writer.rows("UPDATE t SET a = 1")
        writer.commit()
        assert (value(client, "SELECT sum(a) FROM t"), value(client, IS_GRANTED)) == (9, False)


def test_an_open_revoke_hides_no_commit_and_a_large_commit_does_not_publish_it() -> None:
    rows = 4 * MAX_BUFFERED_ROWS
    with granted_table() as client:
        revoker = begin(client, REVOKE, "GRANT SELECT ON t TO PUBLIC")
        assert isinstance(client.query("INSERT INTO t VALUES (0, 0)"), Reply)
        assert value(client, "SELECT count(*) FROM t") == 1
        begin(client, f"INSERT INTO t SELECT generate_series(1, {rows}), 0", "UPDATE t SET a = 1 WHERE id = 0").commit()
        assert value(client, "SELECT count(*) FROM t") == rows + 1
        revoker.call(TxnOp.ROLLBACK)
        assert isinstance(client.query("ALTER TABLE t ADD b INT"), Reply)
        assert (value(client, "SELECT count(*) FROM t"), value(client, IS_GRANTED)) == (rows + 1, True)


@pytest.mark.parametrize("other", ["ALTER TABLE t ADD b INT", "GRANT SELECT ON t TO PUBLIC"])
def test_another_change_of_the_table_waits_and_keeps_the_revoke(other: str) -> None:
    with granted_table() as client:
        revoker = begin(client, REVOKE)
        changer = begin(client)
        changer.blocked(other)
        revoker.commit()
        changer.result()
        changer.commit()
        assert value(client, IS_GRANTED) is False


def test_a_change_that_waits_for_a_writer_does_not_hold_off_a_revoke() -> None:
    with granted_table() as client:
        writer = begin(client, "INSERT INTO t VALUES (1, 0)")
        changer = begin(client)
        changer.blocked("ALTER TABLE t ADD b INT")
        assert isinstance(client.query(REVOKE), Reply)
        writer.commit()
        changer.result()
        changer.commit()
        assert (value(client, "SELECT count(*) FROM t WHERE b IS NULL"), value(client, IS_GRANTED)) == (1, False)


def test_new_leaders_undo_an_open_revoke_and_keep_the_commits_beside_it() -> None:
    with granted_table() as client:
        cluster = client.simulation.cluster
        begin(client, REVOKE, "GRANT SELECT ON t TO PUBLIC")
        assert isinstance(client.query("INSERT INTO t SELECT generate_series(1, 9), 1"), Reply)
        for node in list(cluster.nodes):
            cluster.crash(node, power=True)
        for node in list(cluster.nodes):
            cluster.start(node)
        cluster.run(5 * SECOND)
        assert isinstance(client.query("ALTER TABLE t ADD b INT"), Reply)
        assert (value(client, "SELECT sum(a) FROM t"), value(client, IS_GRANTED)) == (9, True)
