"""A replica recovers from a damaged store, even if its disk is full at first."""

from __future__ import annotations

from unittest.mock import Mock

from tests.sim.env.timeline import SECOND
from tests.sim.lockstep import Client, lockstep
from txstore.errors import StoreDamaged, StoreError, Unavailable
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


def test_damage_that_a_worker_finds_fails_its_request_and_replaces_the_store() -> None:
    with lockstep(shards=1) as cluster:
        groups = cluster.drivers()[2].groups
        code = ids.group_code("s1")
        damaged_store = groups[code].store
        assert cluster.nodes[3].stores.damage("s1")
        work = Mock(run=Mock(side_effect=StoreDamaged("a page is bad")))
        errors: list[StoreError | None] = []
        groups[code].work(work, 0, 1_000, lambda _, error: errors.append(error))
        cluster.run_until(lambda: errors)
        assert isinstance(errors[0], Unavailable)
        assert "a page is bad; nothing happened" in str(errors[0])
        cluster.run_until(lambda: groups[code].store is not damaged_store and not groups[code].stop_reason)
        assert cluster.lost() == set()
