"""Changes the members of a group under test."""

from __future__ import annotations

from nodes.core.membership import Members, promoted, with_learner, without
from nodes.core.replicated_log import ReplicatedLog
from tests.nodes.core.contract.log_cluster import LogCluster

Core = type[ReplicatedLog]


def reconfigure(cluster: LogCluster, leader: int, members: Members) -> int:
    """Proposes new members and returns their slot."""
    slot = cluster[leader].reconfigure(members, cluster[leader].epoch)
    cluster.pump(leader)
    return slot


def members(cluster: LogCluster, node: int) -> Members:
    return cluster[node].configuration.members


def join(cluster: LogCluster, node: int) -> None:
    """Lets n1 add the node as a learner, and waits until it has caught up."""
    reconfigure(cluster, 1, with_learner(members(cluster, 1), node))
    cluster.run_until(lambda: cluster.join_record(1) is not None)
    join_record = cluster.join_record(1)
    assert join_record is not None
    cluster.join(node, join_record)
    cluster.run_until(lambda: cluster[1].is_caught_up(node))


def replace(cluster: LogCluster, outgoing: int, node: int) -> None:
    """Lets n1 promote the learner `node`, and then remove `outgoing`."""
    reconfigure(cluster, 1, promoted(members(cluster, 1), node, outgoing))
    cluster.run_until(lambda: cluster[1].is_config_stable)
    reconfigure(cluster, 1, without(members(cluster, 1), outgoing))
    cluster.run_until(lambda: cluster[1].is_config_stable)
