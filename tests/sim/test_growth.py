"""A cluster that begins with one node gets its other replicas, and spreads its leaders, as nodes join."""

from __future__ import annotations

from collections import Counter
from functools import partial

import pytest

from nodes.constants import Constants
from tests.sim import coverage
from tests.sim import simulation as simulation_module
from tests.sim.checks import quiescence
from tests.sim.env.cluster import SimCluster
from tests.sim.env.timeline import MS, SECOND
from tests.sim.scripting import until
from tests.sim.simulation import Simulation
from tests.support.tiers import sampled

pytestmark = pytest.mark.slow


@pytest.mark.fuzz
@pytest.mark.parametrize("offset", sampled(range(12), 12))
def test_one_node_grows_into_three_under_crashes_and_can_then_be_lost(monkeypatch, seed: int, offset: int) -> None:
    monkeypatch.setattr(simulation_module, "SimCluster", partial(SimCluster, initial=(1,)))
    simulation = Simulation(seed + offset, "members", constants=Constants(rebalance_after_ms=200))
    simulation.growth.is_enabled = False  # that workload ends by waiting for all members, but n1 stays down
    cluster = simulation.cluster
    rng = simulation.rng
    simulation.set_up()
    simulation.plan_traffic(30, 6 * SECOND)
    simulation.schedule.at(0, "add two nodes", lambda: simulation.replacement.grow(2, 3))
    for _ in range(4):
        simulation.advance(rng.randint(100, 1_500) * MS)
        cluster.crash(victim := rng.choice((1, 2, 3)))
        simulation.advance(rng.randint(0, 500) * MS)
        cluster.nodes[victim].start()
    until(simulation, lambda: not simulation.replacement.pending_reason())

    def are_leaders_spread() -> bool:
        """The oracle counts twice."""
        placement = cluster.drivers()[0].placement
        leaders = Counter(placement.members(name).voters[0] for name in [*placement.all_members(), "c1"])
        return not placement.membership.moves and min(leaders[node] for node in (1, 2, 3)) >= 2

    until(simulation, are_leaders_spread)
    until(simulation, lambda: not quiescence.misplaced_leader(cluster.drivers()))
    cluster.decommission(1)
    simulation.advance(5 * SECOND)
    with coverage.counting():
        simulation.check_progress()
    simulation.wait_for_quiescence()
    simulation.check_history()


@pytest.mark.fuzz
@pytest.mark.parametrize("offset", sampled(range(6), 6))
def test_a_node_that_missed_a_replacement_makes_a_majority_with_the_new_one(seed: int, offset: int) -> None:
    simulation = Simulation(seed + offset, "members")
    cluster = simulation.cluster
    simulation.set_up()
    cluster.crash(3)
    simulation.schedule.at(0, "replace n1", lambda: simulation.replacement.replace(1, 4))
    until(simulation, lambda: bool(simulation.replacement.leaving) and not simulation.replacement.pending_reason())
    for node in (2, 4):
        cluster.crash(node)
    simulation.advance(SECOND)  # so that no announcement of a leader is under way
    for node in (3, 4):
        cluster.nodes[node].start()

    def served() -> set[str]:
        return {each.group for driver in cluster.drivers() for each in driver.groups.values() if each.served_epoch}

    until(simulation, lambda: served() == set(cluster.initial_groups()))


@pytest.mark.parametrize("nodes", [7, pytest.param(50, marks=pytest.mark.long)])
def test_initial_nodes_beyond_five_are_learners_of_s0_and_serve(monkeypatch, nodes: int) -> None:
    initial = tuple(range(1, nodes + 1))
    monkeypatch.setattr(simulation_module, "SimCluster", partial(SimCluster, initial=initial))
    simulation = Simulation(1, "members", constants=Constants())
    cluster = simulation.cluster
    simulation.set_up()
    cluster.crash(nodes)
    cluster.start(nodes)
    simulation.plan_traffic(20, SECOND)
    simulation.advance(2 * SECOND)
    for driver in cluster.drivers():
        members = driver.placement.members("s0")
        assert (members.voters, members.learners) == (initial[:5], initial[5:])
        assert driver.is_ready
        assert driver.applied_slot("s0") > 1
    simulation.wait_for_quiescence()
    simulation.check_history()
