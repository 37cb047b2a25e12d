"""Ends a run of the profile "late" with quiet times, in which the groups forget."""

from __future__ import annotations

from typing import TYPE_CHECKING
from uuid import UUID

from tests.sim.env.timeline import SECOND
from tests.sim.workloads.operations import ACCOUNTS, Steps, shard_of

if TYPE_CHECKING:
    from tests.sim.simulation import Simulation


def light_traffic(simulation: Simulation) -> None:
    """Sends light traffic so that all groups forget, while late duplicates and repeats of expiring keys arrive."""
    simulation.idempotency.plan_expiries()
    for _ in range(15):
        for account in range(ACCOUNTS):
            simulation.until_committed([("add", [account, 1])])
        simulation.advance(2 * SECOND)


def idle(simulation: Simulation) -> None:
    """Leaves one gateway and all but one shard idle until the commit groups have forgotten ids of that time.

    That gateway then writes to the idle shards, and every request must commit.
    """
    idle_node = simulation.rng.choice(simulation.cluster.members())
    busy_shard = simulation.rng.randint(1, simulation.shards)
    others = [node for node in simulation.cluster.members() if node != idle_node]
    accounts: dict[bool, list[int]] = {True: [], False: []}
    for account in range(ACCOUNTS):
        accounts[shard_of(account, simulation.shards) == busy_shard].append(account)
    for _ in range(simulation.cluster.constants.outcomes_kept_ms // 2_000 + 5):
        steps: Steps = [("add", [simulation.rng.choice(accounts[True]), 1])]
        simulation.until_committed(steps, simulation.rng.choice(others), _new_key(simulation))
        simulation.advance(2 * SECOND)
    idle_accounts = accounts[False]
    simulation.until_committed(
        [("add", [account, 1]) for account in idle_accounts],
        idle_node,
        simulation.rng.choice(("", _new_key(simulation))),
    )
    for account in idle_accounts:
        simulation.until_committed([("add", [account, 1])], idle_node, _new_key(simulation))
    simulation.advance(2 * SECOND)


def _new_key(simulation: Simulation) -> str:
    return str(UUID(int=simulation.rng.getrandbits(128)))
