"""Nodes leave groups and return to them, with their real journals and stores (docs/architecture/cluster.md#members)."""

from __future__ import annotations

from typing import Any

import pytest

from nodes.constants import Constants
from nodes.core.membership import without
from nodes.messages import MembersAnnouncement
from nodes.replicas.group import Group
from tests.sim import coverage
from tests.sim.env.timeline import MS, SECOND
from tests.sim.faults import FAULT_PHASE
from tests.sim.scripting import until
from tests.sim.simulation import Simulation
from tests.support.tiers import sampled
from txstore.protocol import ids

pytestmark = pytest.mark.slow


def leaders(simulation: Simulation) -> dict[str, Group]:
    groups = [group for driver in simulation.cluster.drivers() for group in driver.groups.values()]
    return {group.group: group for group in groups if group.served_epoch}


def remove(leader: Group, node: int) -> None:
    """The cluster has no other node for the vacancy, so this one will return."""
    leader.driver.placement.reconfigure(leader, without(leader.configuration.members, node))
    leader.driver.wake()


class Removal:
    """Has a follower of one group removed. `driver` is that of the follower's node."""

    def __init__(self, name: str) -> None:
        constants = Constants(segment_bytes=2_000, journal_segments=1)
        self.simulation = Simulation(1, "members", constants=constants)
        self.simulation.set_up()
        self.leader = leaders(self.simulation)[name]
        self.code = ids.group_code(name)
        self.node = self.leader.node % 3 + 1
        remove(self.leader, self.node)

    @property
    def driver(self) -> Any:
        return self.simulation.cluster.driver(self.node)

    def until_deleted(self) -> None:
        until(self.simulation, lambda: self.code not in self.driver.groups)

    def until_started(self) -> Any:
        until(self.simulation, lambda: self.code in self.driver.groups)
        return self.driver.groups[self.code]

    def finish(self) -> None:
        until(self.simulation, lambda: not self.simulation.replacement.pending_reason())
        self.simulation.wait_for_quiescence()
        self.simulation.check_history()


@pytest.mark.parametrize("name", ["s1", "c1"])
def test_a_tombstone_survives_the_deletion_of_its_segment_and_a_restart(name: str) -> None:
    removal = Removal(name)
    simulation = removal.simulation
    removal.driver.placement._begin = lambda code, message: None
    removal.until_deleted()
    removed_at = removal.driver.placement.removed_at[removal.code]
    segment = removal.driver.journal.segment
    while removal.driver.compaction.released < segment + 4:
        simulation.until_committed([("add", [account, 1]) for account in range(4)], removal.leader.node)
    for _ in range(10):  # released segments are deleted when the next one begins
        simulation.until_committed([("add", [account, 1]) for account in range(4)], removal.leader.node)
    simulation.cluster.crash(removal.node, power=True)
    simulation.cluster.start(removal.node)
    replica = removal.until_started()
    assert replica.log.first_slot > removed_at
    assert replica.log.needs_snapshot
    assert not replica.failure
    removal.finish()


def test_a_replica_does_not_start_until_the_old_store_is_deleted() -> None:
    removal = Removal("s1")
    env = removal.driver.env
    held = []
    in_thread = env.in_thread
    env.in_thread = lambda *job: held.append(job)
    removal.until_deleted()
    until(removal.simulation, lambda: removal.node in removal.driver.placement.members("s1").learners)
    removal.simulation.advance(SECOND)
    assert removal.code not in removal.driver.groups
    env.in_thread = in_thread
    for job in held:
        in_thread(*job)
    removal.finish()


def test_a_removed_replica_that_is_ahead_of_the_announcement_asks_for_a_new_one() -> None:
    removal = Removal("c1")
    removal.leader.reconfigure = lambda members: None  # type: ignore[method-assign]
    placement = removal.driver.placement
    seen = []
    receive = placement.on_announcement

    def outdate_first(code: int, message: MembersAnnouncement) -> None:
        if code == removal.code and removal.node not in message.members.all and not seen:
            seen.append(message)
            message.applied_slot = 0
        receive(code, message)

    placement.on_announcement = outdate_first
    until(removal.simulation, lambda: seen)
    assert removal.code in removal.driver.groups
    removal.simulation.advance(300 * MS)
    assert removal.code not in removal.driver.groups


@pytest.mark.fuzz
@pytest.mark.parametrize("offset", sampled(range(30), 30))
def test_followers_are_removed_and_return_under_faults(seed: int, offset: int) -> None:
    simulation = Simulation(seed + offset, "members")

    def remove_followers() -> None:
        for name, leader in leaders(simulation).items():
            members = leader.configuration.members
            process = simulation.cluster.nodes[leader.node].process
            is_settled = leader.log.configuration == leader.configuration and len(members.all) == 3
            if name != "s0" and is_settled and process and not process.is_paused and simulation.rng.random() < 0.3:
                remove(leader, simulation.rng.choice(members.others(leader.node)))

    def plan() -> None:
        for at in range(0, FAULT_PHASE - SECOND, 300 * MS):
            simulation.schedule.at(at, "remove followers", remove_followers)

    simulation.replacement.plan = plan  # type: ignore[method-assign]
    with coverage.counting():
        simulation.run()
