"""The client of a cancelled write hears a final error, so it does not try the write again."""

from __future__ import annotations

from contextlib import closing

from nodes.reports.workload import WorkloadReport
from tests.sim.env.cluster import NODES
from tests.sim.env.timeline import SECOND
from tests.sim.scripting import begin_transaction, wait_for_response
from tests.sim.simulation import Simulation
from tests.sim.workloads.operations import DDL_TABLES
from txstore.errors import TransactionAborted
from txstore.protocol import ids
from txstore.protocol.messages import CancelRequest, TxnOp


def test_a_cancelled_write_to_one_shard_waits_for_the_answer_of_the_fenced_shard() -> None:
    """After "outcome unknown", the client would find that the attempt has aborted, and would make another."""
    simulation = Simulation(7, "calm")
    with closing(simulation.cluster):
        simulation.set_up()
        simulation.cluster.run(5 * SECOND)
        driver = simulation.cluster.driver(NODES[0])
        assert driver is not None
        update = [("increment", [DDL_TABLES[0], 1])]
        _, send = begin_transaction(simulation, driver)
        assert isinstance(send(TxnOp.RUN, 1, update), list)
        write = simulation.submit(update, NODES[0], no_retry=True, timeout_ms=10_000)
        simulation.cluster.run(SECOND // 2)
        (txn,) = write.txns
        assert WorkloadReport().respond(driver, CancelRequest(0, ids.to_text(txn))).running
        simulation.look_up_status(txn, True, NODES[1])
        error = wait_for_response(simulation, write)
        assert isinstance(error, TransactionAborted)
        assert (error.info.sqlstate, error.info.retryable) == ("57014", False)
