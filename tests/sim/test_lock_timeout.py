"""Checks that every kind of request gives up its wait for a lock after its lock timeout, and blocks nobody then."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing

import pytest

from tests.sim.env.timeline import MS
from tests.sim.scripting import SqlClient, staged, wait_for_response
from tests.sim.simulation import Simulation
from txstore.protocol.messages import TxnOp
from txstore.protocol.requests import Reply, Statement

LIMIT_MS = 300


@pytest.fixture(scope="module")
def client() -> Iterator[SqlClient]:
    client = SqlClient(Simulation(7, "calm"))
    with closing(client.simulation.cluster):
        for sql in ("CREATE TABLE t (id INT PRIMARY KEY, a INT)", "INSERT INTO t SELECT generate_series(1, 9), 0"):
            assert isinstance(client.query(sql), Reply)
        yield client


@pytest.fixture(autouse=True)
def holder(client: SqlClient) -> Iterator[None]:
    id = client.begin("UPDATE t SET a = 1 WHERE id = 1")
    yield
    assert client.call(id, TxnOp.ROLLBACK) == []


@pytest.mark.parametrize(
    "sql",
    [
        "UPDATE t SET a = 2 WHERE id = 1",
        "UPDATE t SET a = 2",
        "INSERT INTO t VALUES (1) ON CONFLICT DO NOTHING",
        "SELECT * FROM t FOR SHARE",
        "ALTER TABLE t ADD b INT",
        "ALTER TABLE t ADD CHECK (a < 9)",
        "CREATE INDEX ON t (a)",
    ],
)
def test_a_request_gives_up_and_those_behind_it_go_on(client: SqlClient, sql: str) -> None:
    waiting = client.send(sql, LIMIT_MS)
    client.simulation.cluster.run(LIMIT_MS * MS)
    assert not waiting.response
    behind = client.send("UPDATE t SET a = 0 WHERE id IN (2, 3, 4, 5, 6, 7, 8, 9)")
    assert wait_for_response(client.simulation, waiting).info.sqlstate == "55P03"
    assert isinstance(wait_for_response(client.simulation, behind), Reply)
    assert not staged(client.driver)


def test_a_transaction_keeps_its_locks_and_goes_on_from_a_savepoint(client: SqlClient) -> None:
    id = client.begin("UPDATE t SET a = 5 WHERE id IN (2, 3, 4, 5, 6, 7, 8, 9)")
    client.call(id, TxnOp.SAVEPOINT)
    assert client.call(id, TxnOp.RUN, Statement("DELETE FROM t", lock_timeout_ms=LIMIT_MS)).info.sqlstate == "55P03"
    for key in range(2, 10):
        assert client.query(f"DELETE FROM t WHERE id = {key}", 1).info.sqlstate == "55P03"
    client.call(id, TxnOp.ROLLBACK_TO)
    assert isinstance(client.call(id, TxnOp.COMMIT), Reply)
    assert client.query("SELECT count(*) FROM t WHERE a = 5").results[0].rows == [[8]]
