"""A failed read or write of a store stops its replica. The node and its other groups keep running."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any
from unittest.mock import Mock

import pytest

from nodes.constants import Constants
from nodes.core.txn.messages import Finish
from nodes.core.txn.participant.state import FLUSH_TICKS
from nodes.core.txn.participant.state_machine import Shard
from nodes.replicas.driver import Driver
from nodes.replicas.group import Group
from nodes.sql.fragments import Fragment
from tests.nodes.core.txn.fakes import execute
from tests.sim.env.timeline import MS, SECOND
from tests.sim.lockstep import lockstep
from tests.sim.simulation import ACCOUNTS, Simulation
from tests.sim.workloads.operations import INITIAL_BALANCE, Steps, shard_of
from tests.support.tiers import long
from txstore.errors import ReplicaStopped, StoreDamaged
from txstore.protocol import ids
from txstore.protocol.requests import Reply

pytestmark = pytest.mark.slow


def fails(*arguments: Any) -> Any:
    raise ReplicaStopped("disk I/O error")


def ticks(driver: Driver, group: Group, patch: pytest.MonkeyPatch) -> None:
    assert isinstance(group.machine, Shard)
    patch.setattr(group.machine.state, "flush", fails)
    for _ in range(FLUSH_TICKS):
        driver.tick()


def receives_request(driver: Driver, group: Group, patch: pytest.MonkeyPatch) -> None:
    patch.setattr(group.store, "evaluate", fails)
    txn = ids.new_txn_id(1 << 60, 2, 1, 1, "c1", b"cluster")
    quick = Fragment(0, "SELECT 1", [], [], [], False, point=True)  # a worker evaluates anything else
    driver.receive(2, [(group.code, execute(txn, quick, finish=Finish.PREPARE))])


@pytest.mark.parametrize("trigger", [ticks, receives_request])
def test_a_failing_store_stops_only_its_replica(
    monkeypatch: pytest.MonkeyPatch, trigger: Callable[[Driver, Group, pytest.MonkeyPatch], None]
) -> None:
    simulation = Simulation(11, "calm")
    try:
        simulation.set_up()
        simulation.cluster.run(10 * SECOND)
        driver = next(each for each in simulation.cluster.drivers() if each.groups[ids.group_code("s1")].served_epoch)
        broken, healthy = (driver.groups[ids.group_code(name)] for name in ("s1", "s2"))
        trigger(driver, broken, monkeypatch)
        assert (broken.stopped, healthy.stopped) == ("disk I/O error", "")
        assert broken.served_epoch == 0
        driver.tick()  # the stopped replica gets no more ticks
        assert driver.applied_slot("s1") == -1 < driver.applied_slot("s2")
    finally:
        simulation.cluster.close()


def revert_store(simulation: Simulation) -> tuple[Driver, Driver, int]:
    """Adds 7 to an account of `s1`, and lets a follower's store silently forget that. Returns the leader, the follower
    and the account."""
    simulation.set_up()
    simulation.cluster.run(5 * SECOND)
    code = ids.group_code("s1")
    leader = next(each for each in simulation.cluster.drivers() if each.groups[code].served_epoch)
    follower = next(each for each in simulation.cluster.drivers() if each is not leader)
    stores = simulation.cluster.nodes[follower.node].stores
    before = stores.live["s1"]._main.db.serialize("main")
    account = next(account for account in range(ACCOUNTS) if shard_of(account, follower.shards.initial) == 1)
    simulation.until_committed([("add", [account, 7])])
    simulation.cluster.run(3 * SECOND)
    stores._after_reopen["s1"] = before
    stores._sampled_commit.pop("s1", None)
    assert stores.lose("s1", raises_error=False)
    return leader, follower, account


@pytest.mark.parametrize("seed", [7, long(8), long(9)])
@pytest.mark.parametrize("step_name", ["read", "sum"])  # a worker runs the second one
def test_a_follower_whose_store_has_fallen_back_serves_no_stale_read(seed: int, step_name: str) -> None:
    simulation = Simulation(seed, "calm", constants=Constants())  # an idle shard then rarely writes
    try:
        _, follower, account = revert_store(simulation)
        steps: Steps = [(step_name, [account] if step_name == "read" else [])]
        expected = INITIAL_BALANCE * (1 if step_name == "read" else ACCOUNTS) + 7
        for _ in range(5):
            request = simulation.stale.submit(steps, follower.node, 400, 0)
            simulation.cluster.run(100 * MS)
            assert not isinstance(request.response, Reply) or int(request.response.results[0].rows[0][0]) == expected
        assert "is not at the applied slot" in follower.groups[ids.group_code("s1")].stopped
        simulation.cluster.run(4 * SECOND)
        assert isinstance(request.response, Reply)
        assert int(request.response.results[0].rows[0][0]) == expected
    finally:
        simulation.cluster.close()


@pytest.mark.long
@pytest.mark.parametrize("seed", [7, 8, 9])
def test_a_follower_whose_store_has_fallen_back_does_not_lead(seed: int) -> None:
    """The follower got no error and has written nothing since. As leader it would serve old data and diverge."""
    simulation = Simulation(seed, "calm")
    try:
        leader, transferee, account = revert_store(simulation)
        code = ids.group_code("s1")
        leader.groups[code].transfer_leadership(transferee.node)
        leader.wake()
        for _ in range(100):
            simulation.cluster.run(10 * MS)
            assert transferee.groups[code].served_epoch == 0, "the follower became the leader"
        assert "is not at the applied slot" in transferee.groups[code].stopped
        request = simulation.submit([("add", [account, 1])], transferee.node, timeout_ms=8_000)
        simulation.cluster.run(8 * SECOND)
        replicas = [driver.groups[code] for driver in simulation.cluster.drivers()]
        assert [replica.node for replica in replicas if replica.stopped] == [transferee.node]
        assert sum(replica.served_epoch > 0 for replica in replicas) == 1
        assert request.response is not None
    finally:
        simulation.cluster.close()


def test_damage_that_is_found_when_a_timestamp_arrives_stops_only_its_replica() -> None:
    with lockstep() as cluster:
        leader = cluster.leader_of("s1")
        leader.timestamp(Mock(side_effect=StoreDamaged("a page is damaged")))
        cluster.run_until(lambda: cluster.leader_of("s1") not in (None, leader))
        assert "a page is damaged" in leader.stopped
