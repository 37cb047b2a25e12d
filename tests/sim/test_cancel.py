"""The client of a cancelled write hears a final error, so it does not try the write again."""

from __future__ import annotations

from contextlib import closing

from nodes.reports.workload import WorkloadReport
from tests.sim.cluster import NODES
from tests.sim.opened import begun
from tests.sim.operations import EXTRAS
from tests.sim.scripting import told
from tests.sim.simulation import Simulation
from tests.sim.timeline import SECOND
from txstore.errors import TransactionAborted
from txstore.protocol import ids
from txstore.protocol.messages import RUN, Cancel


def test_a_cancelled_write_to_one_shard_waits_for_the_answer_of_the_fenced_shard() -> None:
    """After "outcome unknown", the client would find that the attempt has aborted, and would make another."""
    simulation = Simulation(7, "calm")
    with closing(simulation.cluster):
        simulation.set_up()
        simulation.cluster.run(5 * SECOND)
        driver = simulation.cluster.driver(NODES[0])
        assert driver is not None
        update = [("raise", [EXTRAS[0], 1])]
        _, ask = begun(simulation, driver)
        assert isinstance(ask(RUN, 1, update), list)
        write = simulation.submit(update, NODES[0], named=True, timeout_ms=10_000)
        simulation.cluster.run(SECOND // 2)
        (txn,) = write.txns
        assert WorkloadReport().answer(driver, Cancel(0, ids.to_text(txn))).running
        simulation.ask_fate(txn, True, NODES[1])
        error = told(simulation, write)
        assert isinstance(error, TransactionAborted)
        assert (error.info.sqlstate, error.info.retryable) == ("57014", False)
