"""Derives the state of each node, and the progress of joining and leaving, for the commands and the admin.

It reads the cluster's *wide* status, which covers all nodes (nodes/reports/status.py).
"""

from dataclasses import dataclass
from enum import StrEnum
from typing import Any

from txstore.protocol.ids import node_name


class Membership(StrEnum):
    """How a node belongs to the cluster."""

    MEMBER = "member"
    LEAVING = "leaving"  # it was removed, but still has replicas
    WAITING = "waiting"  # it asks to join
    GONE = "gone"  # it was removed, and has no replica


ClusterStatus = dict[str, Any]


@dataclass(frozen=True)
class NodeState:
    """Describes one node. `successor` replaces it if it is leaving, and 0 means any node with room. It is `up` if it
    answers, and `ready` if it takes requests. Only the number of a removed node is known."""

    node: int
    state: Membership
    address: str = ""
    successor: int = 0
    up: bool = False
    ready: bool = False
    groups: tuple[str, ...] = ()

    @property
    def name(self) -> str:
        return node_name(self.node)

    @property
    def state_text(self) -> str:
        if self.state == Membership.LEAVING:
            successor = node_name(self.successor) if self.successor else "any node with room"
            return f"leaving, {successor} takes its place"
        return "asks to join" if self.state == Membership.WAITING else self.state


def members(status: ClusterStatus) -> list[NodeState]:
    """Returns all nodes, sorted by number."""
    # This maps each leaving node to its successor.
    leaving = dict(status["leaving"])
    nodes = [NodeState(node, Membership.GONE) for node in status["gone"]]
    nodes += [NodeState(node, Membership.WAITING, address, up=True) for node, address, _ in status["waiting"]]
    for entry in status["nodes"]:
        node = entry["node"]
        state = Membership.LEAVING if node in leaving else Membership.MEMBER
        is_up = bool(entry["up"])
        is_ready = bool(entry["ready"])
        groups = groups_of(status, node)
        nodes.append(NodeState(node, state, entry["address"], leaving.get(node, 0), is_up, is_ready, groups))
    return sorted(nodes, key=lambda member: member.node)


def member(status: ClusterStatus, node: int) -> NodeState | None:
    """Returns the state of one node, or None if the cluster has never heard of it."""
    return next((candidate for candidate in members(status) if candidate.node == node), None)


def groups_of(status: ClusterStatus, node: int) -> tuple[str, ...]:
    """Returns the groups that have a replica on the node."""
    return tuple(group["group"] for group in status["groups"] if node in (*group["members"], *group["learners"]))


def joining_progress(status: ClusterStatus, node: int) -> str:
    """Returns why an added node does not serve yet, or "" if it does."""
    joining = member(status, node)
    if joining is None or joining.state == Membership.WAITING:
        return f"{node_name(node)} was added, but does not know it yet"
    if joining.state != Membership.GONE and not joining.ready:
        return f"{joining.name} {'is copying the catalog' if joining.up else 'does not answer'}"
    return ""


def leaving_progress(status: ClusterStatus, node: int) -> str:
    """Returns what a leaving node still holds, or "" if it is gone."""
    leaver = member(status, node)
    if leaver is None or leaver.state == Membership.GONE:
        return ""
    if not leaver.groups:
        return f"{leaver.name} holds no replica any more, and is being removed"
    groups = leaver.groups
    return f"{leaver.name} is still in {len(groups)} of {len(status['groups'])} groups: {' '.join(groups)}"
