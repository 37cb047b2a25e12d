"""Guesses which node leads each group.

A node with a replica asks its own log. For other groups it believes the leader that has announced the newest epoch, or
else tries the preferred one. The hint in a refusal overrides that, but only briefly, because it may lead to a node that
never answers. A wrong guess costs a refusal, but never affects correctness.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial

from nodes.constants import SYSTEM_SHARD
from nodes.core.bootstrap import ClusterIdentity
from nodes.core.locality import Locality
from nodes.core.membership import Configuration, Members, initial_configuration
from txstore.protocol.ids import node_name

HINT_TICKS = 10


class Router:
    """`members` maps each group's name to its voters."""

    def __init__(self, members: Mapping[str, tuple[int, ...]]) -> None:
        self.members = dict(members)
        self._local: dict[str, Callable[[], int]] = {}
        self._announced: dict[str, tuple[int, int]] = {}  # (epoch, leader)
        self._hints: dict[str, tuple[int, int]] = {}  # (leader, remaining ticks)

    def on_members(self, group: str, voters: tuple[int, ...]) -> None:
        self.members[group] = voters

    def on_leader(self, group: str, epoch: int, leader: int) -> None:
        """Learns from an announcement who leads in `epoch`."""
        if epoch > self._announced.get(group, (0, 0))[0]:
            self._announced[group] = epoch, leader
            self._hints.pop(group, None)

    def leader_after(self, group: str, epoch: int) -> int:
        """Returns the announced leader if its epoch is later than this one, or else 0."""
        announced_epoch, leader = self._announced.get(group, (0, 0))
        return leader if announced_epoch > epoch else 0

    def on_deleted(self, group: str, node: int) -> None:
        """From now on, this `node` answers for the group itself (deleted_shards.py)."""
        self.members.pop(group, None)
        self.add_local(group, lambda: node)

    def tick(self) -> None:
        self._hints = {group: (leader, ticks - 1) for group, (leader, ticks) in self._hints.items() if ticks > 1}

    def add_local(self, group: str, leader: Callable[[], int]) -> None:
        self._local[group] = leader

    def remove_local(self, group: str) -> None:
        """Stops asking a local replica that has stopped."""
        self._local.pop(group, None)

    def leader_of(self, group: str) -> int:
        """Returns the presumed leader's node number, or 0 if none is known."""
        local = self._local.get(group)
        if local is not None:
            return local()
        if group in self._hints:
            return self._hints[group][0]
        return self.leader_after(group, 0) or self.members.get(group, (0,))[0]

    def explain_timeout(self, group: str, node: int, is_connected: Callable[[int], bool]) -> str:
        """Explains why `node` got no answer from the group's leader."""
        if leader := self.leader_of(group):
            return f"{group} did not answer ({node_name(leader)} seems to lead it)"
        voters = self.members.get(group, ())
        unreachable = [voter for voter in voters if voter != node and not is_connected(voter)]
        missing = f", of which {node_name(node)} does not reach {_names(unreachable)}" if unreachable else ""
        return f"{group} has no leader that {node_name(node)} knows of; it is on {_names(voters)}{missing}"

    def on_leader_hint(self, group: str, refused_by: int, leader: int) -> None:
        """Updates the guess after `refused_by` has answered that it does not lead. `leader` is its hint, or 0."""
        nodes = self.members.get(group)
        if nodes is None or group in self._local or self.leader_of(group) != refused_by:
            return
        following = nodes[(nodes.index(refused_by) + 1) % len(nodes)] if refused_by in nodes else nodes[0]
        self._hints[group] = (following if leader in (0, refused_by) else leader), HINT_TICKS

    def on_peer_lost(self, peer: int) -> None:
        for group in self.members:
            self.on_leader_hint(group, peer, 0)


def _names(nodes: Iterable[int]) -> str:
    return ", ".join(map(node_name, sorted(nodes)))


def initial_placement(
    nodes: int, shards: int, replicas: int, localities: Mapping[int, Locality] | None = None
) -> dict[str, tuple[int, ...]]:
    """Maps each group to its initial voters, with the preferred leader first. `s0` has one on each of up to five hosts.
    The shards and the coordinator groups (three, or one per node if there are fewer) are placed round-robin, but skip a
    node whose host or zone they have. A cluster with fewer nodes than replicas has the groups of a full one, and the
    nodes that join fill their vacancies.

    Each start of a node computes this again, so the result for existing data must never change."""
    planned = max(nodes, replicas)
    where = {node: (localities or {}).get(node, Locality(node_name(node))) for node in range(1, planned + 1)}

    def crowding(others: Sequence[int], node: int) -> tuple[int, int]:
        hosts, zones = [where[each].host for each in others], [where[each].zone for each in others]
        return hosts.count(where[node].host), zones.count(where[node].zone) if where[node].zone else 0

    order = sorted(where, key=lambda node: crowding(range(1, node), node))  # hosts and zones take turns

    def ring(start: int, count: int) -> tuple[int, ...]:
        places = [order[(start + i) % planned] for i in range(planned)]
        voters: list[int] = []
        for _ in range(min(count, nodes)):
            free = [node for node in places if node <= nodes and node not in voters]
            voters.append(min(free, key=partial(crowding, voters)))
        return tuple(voters)

    stride = max(1, nodes // 3)  # keeps the coordinator groups apart
    groups = {f"c{i + 1}": ring(i * stride, replicas) for i in range(min(3, planned))}
    host_count = len({each.host for each in where.values()})  # on one machine, each node counts as a host
    groups["s0"] = ring(0, max(replicas, min(5, host_count if host_count > 1 else nodes)))
    groups.update({f"s{i}": ring(i, replicas) for i in range(1, shards + 1)})
    return groups


def initial_configurations(identity: ClusterIdentity) -> dict[str, Configuration]:
    """Returns each group's members at the bootstrap. Every node reads the catalog, so it is at least a learner of
    `s0`."""
    voters = initial_placement(len(identity.incarnations), identity.shards, identity.replicas, identity.localities)
    configurations = {group: initial_configuration(*each) for group, each in voters.items()}
    learners = tuple(sorted(set(identity.incarnations).difference(voters[SYSTEM_SHARD])))
    return configurations | {SYSTEM_SHARD: Configuration(0, Members(voters[SYSTEM_SHARD], learners))}
