"""Describes a cluster as the balancer sees it at one moment, and says where a replica may go.

The description may be outdated. That can cost a needless move, but never data: a group's leader checks each step.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

import msgspec

from nodes.constants import SYSTEM_SHARD
from nodes.core.locality import Locality, count_neighbors
from nodes.core.membership import ClusterMembership, GroupMove, Members
from nodes.sql.shard_map import ShardMap
from txstore.protocol.ids import node_name, node_names
from txstore.protocol.placement import GroupMoveKind

DISK_MARGIN = 1.25  # a copy needs this multiple of the store's size, because a store grows while it is copied
AMPLE_CUSHIONS = 2  # a disk has ample room with this many cushions to spare, and is filling with less than one


class NodeState(msgspec.Struct, frozen=True):
    """Describes one node, from its last NodeReport.

    `down_ms` is how long it has been down, and 0 for a node that is up. The host is "" if the node has never reported.
    """

    locality: Locality
    spare_bytes: int = 0
    down_ms: int = 0
    has_clients: bool = False
    cushion_bytes: int = 0
    uncopyable: tuple[str, ...] = ()


class GroupState(msgspec.Struct, frozen=True):
    """Describes one group, from its members and the nodes' reports (see LeaderReport).

    `leader` is 0 if it has none. `stores` has the nodes that are up and have a store. `load` counts requests per
    second, and `hot_ms` is how long that has been above the setting `split_load`. The group `is_current` if its leader
    reports these `members` as stable, and `is_informed` if that leader also knows the current membership.
    """

    name: str
    members: Members
    leader: int
    stores: frozenset[int]
    used_bytes: int = 0
    load: int = 0
    hot_ms: int = 0
    is_divisible: bool = True
    is_expired: bool = False
    is_current: bool = True
    is_informed: bool = True

    @property
    def voters(self) -> tuple[int, ...]:
        return self.members.voters

    @property
    def is_retired(self) -> bool:
        """Returns whether this is a shard that has split."""
        return self.members.split is not None

    @property
    def shard(self) -> int:
        """Returns the number of a user shard, and 0 for the other groups."""
        return int(self.name[1:]) if self.name[0] == "s" else 0

    @property
    def unavailable(self) -> tuple[int, ...]:
        """Returns the voters that are down or have no store."""
        return tuple([node for node in self.voters if node not in self.stores])


class ClusterState(msgspec.Struct, frozen=True):
    """Holds all that the balancer decides by: the nodes by number, the groups by name, and the cluster membership.

    The cluster `is_steady` if no node has come or gone for a while. The `initial_` fields date from the bootstrap.
    """

    nodes: dict[int, NodeState]
    groups: dict[str, GroupState]
    membership: ClusterMembership
    shards: ShardMap
    initial_replicas: int
    initial_system_voters: int
    is_steady: bool = True
    clock_ms: int = 0
    initial_localities: dict[int, Locality] = {}
    membership_slot: int = 0  # the slot of `s0` that has set the membership


def has_majority(voters: tuple[int, ...], available: Iterable[int]) -> bool:
    return 2 * len(set(voters).intersection(available)) > len(voters)


def size_text(size: float) -> str:
    return f"{size / (1 << 20):,.1f} MiB"


class Constraints:
    """Answers what is allowed in one state of the cluster. It counts the running moves as if they had ended.

    Each of three lists of nodes narrows the one before: the `staying` nodes are not leaving, the `alive` ones are not
    dead, and the `usable` ones are up and have disk space. `moves` has the running moves by group.
    """

    def __init__(self, state: ClusterState) -> None:
        self.state = state
        membership = state.membership
        self.replicas = membership.settings.replicas or state.initial_replicas
        self.moves = {move.group: move for move in membership.moves}
        self.staying = [node for node in state.nodes if node not in membership.leaving]
        self.alive = [node for node in self.staying if node not in membership.dead]
        self.usable = [node for node in self.alive if self.is_up(node) and state.nodes[node].spare_bytes > 0]
        hosts = {node: node_state.locality.host for node, node_state in state.nodes.items() if node_state.locality.host}
        self._hosts = hosts if len(set(hosts.values())) > 1 else {}  # on one machine, each node counts as a host
        self._zones = {
            node: node_state.locality.zone for node, node_state in state.nodes.items() if node_state.locality.zone
        }
        # The running moves will take these bytes. They count by machine, because its nodes may share a disk.
        self._reserved: Counter[str] = Counter()
        self._released: Counter[int] = Counter()  # they will free these bytes, by node
        for move in membership.moves:
            if move.source not in move.voters and move.group in state.groups:
                self._released[move.source] += state.groups[move.group].used_bytes
            if move.kind == GroupMoveKind.SPLIT:
                growing = move.voters
            elif move.kind in (GroupMoveKind.MOVE, GroupMoveKind.ADD_REPLICA):
                growing = (move.target,)
            else:
                growing = ()
            for node in growing if move.group in state.groups else ():
                self._reserved[hosts.get(node, "")] += state.groups[move.group].used_bytes

    def is_up(self, node: int) -> bool:
        return node in self.state.nodes and not self.state.nodes[node].down_ms

    def goal(self, group: GroupState) -> tuple[int, ...]:
        """Returns the voters that the group will have after its running move, if it has one."""
        return self.moves[group.name].voters if group.name in self.moves else group.voters

    def host_count(self, nodes: list[int]) -> int:
        return len({self._hosts.get(node, node_name(node)) for node in nodes})

    def wanted_voters(self, group: GroupState) -> int:
        """Returns how many voters the group should have. `s0` keeps its initial number if there are hosts for them."""
        if group.name != SYSTEM_SHARD:
            return self.replicas
        return max(self.replicas, min(self.state.initial_system_voters, self.host_count(self.alive)))

    def crowding(self, group: GroupState, source: int, node: int) -> tuple[int, int]:
        """Counts the voters besides `source` that share a host with `node`, and those that share a zone."""
        return count_neighbors(self._hosts, self._zones, [voter for voter in group.voters if voter != source], node)

    def places(self, group: GroupState, source: int, nodes: Iterable[int]) -> list[int]:
        """Returns those of the `nodes` that may get the replica of `source`, or a new one if `source` is 0.

        A replica may share its new host with no more of the group's other voters than it does now. That is usually
        none, but a cluster that began on one machine has several.
        """
        shared = self.crowding(group, source, source)[0]
        return [node for node in nodes if node not in group.voters and self.crowding(group, source, node)[0] <= shared]

    def targets(self, group: GroupState, source: int) -> list[int]:
        """Returns the places that can take the replica now."""
        if self.copy_obstacle(group):
            return []
        return [node for node in self.places(group, source, self.usable) if self.has_room(node, group.used_bytes)]

    def copy_obstacle(self, group: GroupState) -> str:
        """Returns why no voter can send its store to a new replica, or "".

        The leader first copies the store on its own disk, or else hands over. A node whose disk is full takes no group
        over. `s0` needs no copy for a move, because every node has it.
        """
        nodes = self.state.nodes
        holders = [node for node in group.voters if node in group.stores]
        lacking = [node for node in holders if group.name in nodes[node].uncopyable]
        may_lead = [node for node in holders if node == group.leader or nodes[node].spare_bytes > 0]
        if group.name == SYSTEM_SHARD or not lacking or set(may_lead).difference(lacking):
            return ""
        return f"no voter has room for a copy of its store to send: make room on one of {node_names(holders)}"

    def has_room(self, node: int, size: int) -> bool:
        """Returns whether the node can take a store of `size` bytes, besides the running moves to its machine."""
        node_state = self.state.nodes[node]
        return node_state.spare_bytes > DISK_MARGIN * (size + self._reserved[node_state.locality.host])

    def is_filling(self, node: int) -> bool:
        """Returns whether the node is close to refusing writes, even once the running moves have ended."""
        node_state = self.state.nodes[node]
        return self.is_up(node) and node_state.spare_bytes + self._released[node] < node_state.cushion_bytes

    def relieves_disk(self, move: GroupMove) -> bool:
        """Returns whether the move takes a replica off a node that is close to refusing writes at present."""
        source = self.state.nodes.get(move.source)
        return move.kind == GroupMoveKind.MOVE and source is not None and source.spare_bytes < source.cushion_bytes

    def has_ample_room(self, node: int, size: int) -> bool:
        """Returns whether the node would be far from filling with a further store of `size` bytes."""
        return self.has_room(node, size + AMPLE_CUSHIONS * self.state.nodes[node].cushion_bytes)

    def is_needed_by_children(self, group: GroupState) -> bool:
        """Returns whether a retired shard must stay where it is, because a child builds its stores from it."""
        if not group.is_retired:
            return False
        shards = self.state.shards
        live = [shard for shard in shards.children_of(group.shard) if shard not in shards.retired]
        children = [self.state.groups.get(f"s{shard}") for shard in live]
        return not all(child is not None and has_majority(child.voters, child.stores) for child in children)

    def split_obstacle(self, group: GroupState) -> str:
        """Returns why a live user shard cannot split now, or ""."""
        shards = self.state.shards
        if len(shards.slots_of(group.shard)) < 2:
            return "it has only one hash slot"
        if group.unavailable:
            return f"its replica on {node_names(group.unavailable)} is down or has no store"
        machines = [self.state.nodes[node].locality.host for node in group.voters]
        for node, machine in zip(group.voters, machines, strict=True):
            if node not in self.staying:
                return f"{node_name(node)} is leaving"
            if not self.has_room(node, group.used_bytes * machines.count(machine)):
                return f"{node_name(node)} has no room for another {size_text(group.used_bytes)}"
        return ""
