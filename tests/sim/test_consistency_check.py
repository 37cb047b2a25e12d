"""When a row changes in one store without breaking a checksum, the replicas detect and repair it by themselves."""

from __future__ import annotations

from contextlib import ExitStack
from unittest.mock import patch

import pytest

from nodes.core.disk_space import DiskSpace
from nodes.core.engine import Engine, StoreBlocked
from nodes.replicas.consistency_check import INTERVAL_TICKS
from nodes.replicas.driver import Driver
from nodes.storage.sqlite.engine import SqliteEngine
from tests.sim.env.timeline import SECOND
from tests.sim.simulation import Simulation
from txstore.protocol import ids

pytestmark = pytest.mark.slow

CODE = ids.group_code("s1")
PERIOD = INTERVAL_TICKS * SECOND // 20


def change_a_row(simulation: Simulation, driver: Driver) -> None:
    """Changes the rows of the first table that has suitable ones."""
    driver.groups[CODE].flush()
    engine = simulation.cluster.nodes[driver.node].stores.live["s1"]
    assert isinstance(engine, SqliteEngine)
    engine._roll_back()
    for table in engine.tables():
        column = table.columns[-1].name
        existing = [name for (name,) in engine._main.read("SELECT name FROM sqlite_master")]
        if table.physical in existing and engine._main.read(f"SELECT 1 FROM {table.physical} WHERE {column} < 1000"):
            engine._main.execute(f"UPDATE {table.physical} SET {column} = {column} + 1")
            return
    raise AssertionError("there is no row to change")


def rows_of(driver: Driver) -> list[str]:
    driver.groups[CODE].flush()
    store: Engine = driver.groups[CODE].store  # type: ignore[assignment]
    assert isinstance(store, SqliteEngine)
    existing = [name for (name,) in store._main.read("SELECT name FROM sqlite_master ORDER BY name")]
    tables = [table.physical for table in store.tables() if table.physical in existing]
    return [repr(store._main.read(f"SELECT * FROM {table}")) for table in tables]


@pytest.mark.parametrize("is_leader", [False, True], ids=["a follower", "the leader"])
def test_a_replica_that_differs_from_the_majority_gets_a_new_store(is_leader: bool) -> None:
    simulation = Simulation(11, "calm")
    try:
        simulation.set_up()
        simulation.cluster.run(5 * SECOND)
        drivers = simulation.cluster.drivers()
        diverged = next(each for each in drivers if bool(each.groups[CODE].served_epoch) == is_leader)
        expected = rows_of(diverged)
        change_a_row(simulation, diverged)
        assert rows_of(diverged) != expected
        before = diverged.groups[CODE]
        simulation.cluster.run(2 * PERIOD + 10 * SECOND)
        assert "differ from those that a majority" in before.stopped
        for driver in drivers:
            assert driver.groups[CODE].stop_reason == ""
            assert rows_of(driver) == expected
        assert [driver.node for driver in drivers if driver.groups[CODE].consistency.fully_compared_at is not None]
    finally:
        simulation.cluster.close()


@pytest.mark.long
def test_two_stores_that_cannot_be_written_do_not_outvote_the_complete_one() -> None:
    simulation = Simulation(11, "calm")
    try:
        simulation.set_up()
        followers = [driver for driver in simulation.cluster.drivers() if not driver.groups[CODE].served_epoch]
        replicas = [driver.groups[CODE] for driver in simulation.cluster.drivers()]
        with ExitStack() as blocked:
            for driver in followers:
                driver.groups[CODE].flush()
                blocked.enter_context(
                    patch.object(driver.groups[CODE].store, "commit", side_effect=StoreBlocked("full"))
                )
            simulation.submit([("open", list(range(1000, 1020)))], followers[0].node)
            simulation.cluster.run(2 * PERIOD + 10 * SECOND)
            assert len({tuple(rows_of(driver)) for driver in simulation.cluster.drivers()}) == 2
        assert [replica.stopped for replica in replicas] == ["", "", ""]
    finally:
        simulation.cluster.close()


def test_no_store_is_given_up_while_the_others_have_no_room_to_copy_theirs() -> None:
    simulation = Simulation(11, "calm")
    try:
        simulation.set_up()
        simulation.cluster.run(5 * SECOND)
        *others, diverged = sorted(simulation.cluster.drivers(), key=lambda driver: driver.groups[CODE].served_epoch)
        replica = diverged.groups[CODE]
        change_a_row(simulation, diverged)
        with ExitStack() as full:
            for driver in others:
                driver.disk.update(DiskSpace("the disk is full"))
                full.enter_context(patch.object(driver.disk, "update"))
            simulation.cluster.run(2 * PERIOD + 10 * SECOND)
            assert not replica.stopped
        simulation.cluster.run(2 * PERIOD + 10 * SECOND)
        assert "differ from those that a majority" in replica.stopped
    finally:
        simulation.cluster.close()
