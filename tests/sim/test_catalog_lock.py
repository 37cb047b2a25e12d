"""DDL does not hold up work on tables that it does not change."""

from __future__ import annotations

from contextlib import closing

import pytest

from tests.sim.env.cluster import NODES
from tests.sim.env.timeline import SECOND
from tests.sim.scripting import SqlClient, begin_transaction, wait_for_response
from tests.sim.simulation import Simulation
from tests.sim.workloads.operations import DDL_TABLES
from txstore.protocol import ids
from txstore.protocol.messages import TxnOp
from txstore.protocol.requests import Reply

pytestmark = pytest.mark.slow


def test_an_alter_table_that_waits_for_rows_holds_no_catalog_lock() -> None:
    simulation = Simulation(7, "calm")
    try:
        simulation.set_up()
        simulation.cluster.run(5 * SECOND)
        driver = simulation.cluster.driver(NODES[0])
        assert driver is not None
        held, free = DDL_TABLES
        _, send = begin_transaction(simulation, driver)
        assert isinstance(send(TxnOp.RUN, 1, [("increment", [held, 1])]), list)
        waits = simulation.submit([("add_column", [held, "more", 7])], NODES[1], timeout_ms=10_000)
        simulation.cluster.run(SECOND // 2)
        unblocked = simulation.submit([("add_column", [free, "more", 7])], NODES[2])
        simulation.cluster.run(SECOND // 2)
        assert isinstance(unblocked.response, Reply), "the ALTER was blocked by a row of another table"
        assert waits.response is None
        assert isinstance(send(TxnOp.COMMIT, 2, []), Reply)
        assert isinstance(waits.response, Reply), "the ALTER was not replanned with the newer catalog"
    finally:
        simulation.cluster.close()


@pytest.mark.parametrize(
    ("late", "is_committed"),
    [
        ("IF NOT EXISTS t (id INT PRIMARY KEY)", True),
        ("other (id SERIAL PRIMARY KEY, u INT UNIQUE)", True),
        ("other (id INT)", False),
    ],
)
def test_an_outdated_create_table_leaves_the_table_alone_that_has_got_its_id(late: str, is_committed: bool) -> None:
    """It would otherwise wait for the transactions in that table, or abort the younger ones."""
    simulation = Simulation(7, "calm")
    with closing(simulation.cluster) as cluster:
        simulation.set_up()
        cluster.run(5 * SECOND)
        leader = cluster.drivers()[0].gateway.host.leader_of("s0")
        behind = next(node for node in NODES if node != leader)
        cluster.network_faults.cut_logs = {(leader, behind, ids.group_code("s0"))}
        create = "CREATE TABLE t (id INT PRIMARY KEY)"
        if is_committed:
            wait_for_response(simulation, simulation.submit([("schema", [create])], leader))
        _, send = begin_transaction(simulation, cluster.drivers()[NODES.index(leader)])
        assert isinstance(send(TxnOp.RUN, 1, [("schema", ["SELECT * FROM t" if is_committed else create])]), list)
        outdated = simulation.submit([("schema", [f"CREATE TABLE {late}"])], behind, timeout_ms=2_000)
        cluster.run(SECOND // 2)
        cluster.network_faults.clear()
        assert isinstance(wait_for_response(simulation, outdated), Reply)
        assert isinstance(send(TxnOp.COMMIT, 2, []), Reply)


def test_two_changes_that_were_planned_with_the_same_ids_get_different_ones() -> None:
    """Each expects the next ids. One that gets them is not planned again, and the other one must be."""
    client = SqlClient(Simulation(7, "calm"))
    with closing(client.simulation.cluster):
        client.query("CREATE TABLE first (id INT)")
        before = client.driver.gateway.catalog.version
        creations = [client.send(f"CREATE TABLE {name} (id INT)") for name in ("a", "b")]
        assert [type(wait_for_response(client.simulation, creation)) for creation in creations] == [Reply, Reply]
        rows = client.query("SELECT id FROM txstore_tables WHERE name IN ('a', 'b')").results[0].rows
        assert len({id for (id,) in rows}) == 2
        # Each takes one number for its table and one for its commit, because object ids have only 32 bits.
        assert client.driver.gateway.catalog.version == before + 4


def test_a_change_that_does_nothing_leaves_the_catalog_as_it_is() -> None:
    """Services send such statements at each start. A new version would cost all nodes their cached plans."""
    client = SqlClient(Simulation(7, "calm"))
    with closing(client.simulation.cluster):
        client.query("CREATE TABLE t (id INT)")
        before = client.driver.gateway.catalog.version
        assert isinstance(client.query("CREATE TABLE IF NOT EXISTS t (id INT)"), Reply)
        assert client.driver.gateway.catalog.version == before
