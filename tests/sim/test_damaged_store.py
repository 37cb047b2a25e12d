"""A replica recovers from a damaged store although its disk is full at first."""

from __future__ import annotations

from tests.sim.env.timeline import SECOND
from tests.sim.lockstep import Client, lockstep
from txstore.errors import StoreDamaged
from txstore.protocol import ids


def test_a_replica_of_the_catalog_restarts_when_its_disk_has_room_again() -> None:
    with lockstep("CREATE TABLE t (id int PRIMARY KEY)") as cluster:
        stores = cluster.nodes[3].stores
        driver = cluster.drivers()[2]
        code = ids.group_code("s0")
        assert stores.damage("s0")
        stores.has_space = lambda: False
        driver.groups[code].fail(StoreDamaged("a page is bad"))
        cluster.run(5 * SECOND)
        assert driver.groups[code].stopped
        assert cluster.lost() == {(3, "s0")}
        stores.has_space = lambda: True
        cluster.run_until(lambda: not driver.groups[code].stop_reason)
        assert cluster.lost() == set()
        assert Client(cluster, 3).rows("SELECT * FROM t", timeout_ms=5_000) == []
