"""An ALTER TABLE that waits for row locks does not block DDL on other tables."""

from __future__ import annotations

from nodes.requests import Reply
from nodes.wire.protocol import COMMIT, RUN
from tests.sim.cluster import NODES
from tests.sim.opened import begun
from tests.sim.operations import EXTRAS
from tests.sim.simulation import Simulation
from tests.sim.timeline import SECOND


def test_an_alter_table_that_waits_for_rows_holds_no_catalog_lock() -> None:
    simulation = Simulation(7, "calm")
    try:
        simulation.set_up()
        simulation.cluster.run(5 * SECOND)
        driver = simulation.cluster.driver(NODES[0])
        assert driver is not None
        held, free = EXTRAS
        _, ask = begun(simulation, driver)
        assert isinstance(ask(RUN, 1, [("raise", [held, 1])]), list)
        waits = simulation.submit([("widen", [held, "more", 7])], NODES[1], timeout_ms=10_000)
        simulation.cluster.run(SECOND // 2)
        goes_on = simulation.submit([("widen", [free, "more", 7])], NODES[2])
        simulation.cluster.run(SECOND // 2)
        assert isinstance(goes_on.told, Reply), "the ALTER was blocked by a row of another table"
        assert waits.told is None
        assert isinstance(ask(COMMIT, 2, []), Reply)
        assert isinstance(waits.told, Reply), "the ALTER was not replanned with the newer catalog"
    finally:
        simulation.cluster.close()
