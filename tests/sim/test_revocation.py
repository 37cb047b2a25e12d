"""Checks that a REVOKE preempts older transactions, and that these still happen completely or not at all."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing

import pytest

from tests.sim.env.timeline import MS
from tests.sim.scripting import SqlClient, wait_for_response
from tests.sim.simulation import Simulation
from txstore.protocol.messages import TxnOp
from txstore.protocol.requests import Reply, Statement

ROWS = 9
PAUSE_MS = 500


@pytest.fixture(scope="module")
def client() -> Iterator[SqlClient]:
    client = SqlClient(Simulation(7, "calm"))
    with closing(client.simulation.cluster):
        assert isinstance(client.query("CREATE TABLE t (id INT PRIMARY KEY, a INT)"), Reply)
        assert isinstance(client.query(f"INSERT INTO t SELECT generate_series(1, {ROWS}), 0"), Reply)
        yield client


def stay_busy(client: SqlClient, txn: str, duration_ms: int) -> None:
    """An idle transaction would time out."""
    for passed_ms in range(0, duration_ms, PAUSE_MS):
        client.call(txn, TxnOp.RUN, Statement("SELECT 1"))
        client.simulation.cluster.run(min(PAUSE_MS, duration_ms - passed_ms) * MS)


def commits_during_a_revoke(client: SqlClient, delay_ms: int) -> bool:
    assert isinstance(client.query("GRANT UPDATE ON t TO PUBLIC"), Reply)
    holder = client.begin(f"UPDATE t SET a = {delay_ms}")
    revoke = client.send("REVOKE UPDATE ON t FROM PUBLIC")
    stay_busy(client, holder, delay_ms)
    is_committed = isinstance(client.call(holder, TxnOp.COMMIT), Reply)
    assert isinstance(wait_for_response(client.simulation, revoke), Reply)
    written = client.query(f"SELECT count(*) FROM t WHERE a = {delay_ms}").results[0].rows
    assert written == [[ROWS if is_committed else 0]]
    return is_committed


@pytest.mark.long
def test_a_commit_that_races_with_its_preemption_is_atomic(client: SqlClient) -> None:
    """The bisection ends at the moment of the preemption."""
    early_ms = 4_000
    late_ms = 6_000
    assert commits_during_a_revoke(client, early_ms)
    assert not commits_during_a_revoke(client, late_ms)
    while late_ms - early_ms > 4:
        middle_ms = (early_ms + late_ms) // 2
        if commits_during_a_revoke(client, middle_ms):
            early_ms = middle_ms
        else:
            late_ms = middle_ms


def test_a_grant_preempts_nobody(client: SqlClient) -> None:
    holder = client.begin("UPDATE t SET a = 1")
    grant = client.send("GRANT DELETE ON t TO PUBLIC")
    stay_busy(client, holder, 6_000)
    assert isinstance(client.call(holder, TxnOp.COMMIT), Reply)
    assert isinstance(wait_for_response(client.simulation, grant), Reply)
