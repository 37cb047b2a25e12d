"""Checks what splits and moves leave on the nodes, and what clients notice of them.

reference_model.py checks the logs of a shard and its children, and snapshots.py that no read follows a split.
"""

from __future__ import annotations

from nodes.replicas.group import Group
from nodes.storage.sqlite.engine import SqliteEngine
from tests.sim.checks.history import MIN_TIMEOUT_SHARE, check_engine
from tests.sim.checks.reference_model import SPLITS, ReferenceModel, require
from tests.sim.env.cluster import SimCluster
from tests.sim.env.timeline import MS
from tests.sim.workloads.operations import Operation
from txstore.errors import StoreError


def check_first_state(model: ReferenceModel, group: Group) -> None:
    """Compares a store that a split has just built with the model's."""
    first = model.first_states.get(group.group)
    store = group.store
    name = f"the new {group.group} on n{group.node}"
    if first is not None and isinstance(store, SqliteEngine) and store.applied == 1:
        check_engine(first, store, name)
        require(store.watermarks.horizon == first.watermarks.horizon, SPLITS, f"{name} has another horizon")


def check_routes(operations: list[Operation]) -> None:
    """A one-shot request follows a split while it has time. If it allows one attempt, its client makes the next."""
    for operation in operations:
        response = operation.response
        if isinstance(response, StoreError) and "has split" in str(response) and not operation.opened_at:
            is_late = operation.responded_at - operation.begun_at >= operation.timeout_ms * MS * MIN_TIMEOUT_SHARE
            is_repeated = operation.no_retry and response.info.retryable
            require(is_late or is_repeated, SPLITS, f"operation {operation.number} got {response!r}")


def misplaced_replica(model: ReferenceModel, cluster: SimCluster) -> str:
    """Describes a node whose map, replicas or stores differ from what the logs say, or returns ""."""
    for driver in cluster.drivers():
        if set(driver.shards.names) != set(model.live_shards()):
            return f"n{driver.node} routes to {driver.shards.names}"
        groups = {name: each.members for name, each in driver.placement.initial_configs.items()} | model.members
        wanted = {name for name, members in groups.items() if driver.node in members.all} - model.deleted
        replicas = {group.group for group in driver.groups.values() if not group.stop_reason}
        for kind, found in (("replicas", replicas), ("stores", set(cluster.nodes[driver.node].stores.durable))):
            if found != wanted:
                return f"n{driver.node} lacks the {kind} {sorted(wanted - found)}, and keeps {sorted(found - wanted)}"
    return ""
