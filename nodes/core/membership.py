"""A group changes its members one voter at a time, through entries in its own log (Ongaro's dissertation, chapter 4).

A node joins as a learner and becomes a voter once it has caught up. Then the leaving node is removed. The operator's
commands and the balancer's group moves are kept in the cluster membership, which is part of the members of `s0` and
reaches every node. Each group's current leader derives its `next_step` from it, so a change survives any number of
failovers.

*Invariants*: consecutive sets of voters differ by at most one node, so their majorities overlap. A former member may
return to a group, because its node remembers how it has voted (`ReplicatedLog.tombstone`). Node numbers are never
reused.
*Left out*: joint consensus, which changes many voters at once. See docs/architecture/cluster.md#members.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from enum import StrEnum
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from nodes.core.locality import Locality
from txstore.errors import BadRequest, NotFound
from txstore.protocol.ids import MAX_NODE, node_name
from txstore.protocol.placement import BalancerSettings, GroupMoveKind

CONFIG_CHANGE_PREFIX = b"\xc1"  # starts an entry that changes the members; MessagePack never starts with this byte


class NodeDescriptor(msgspec.Struct, array_like=True, frozen=True):
    """Holds the identity and address of a node that joined after the bootstrap."""

    node: int
    incarnation: bytes
    host: str
    port: int


class GroupMove(msgspec.Struct, array_like=True, frozen=True):
    """Describes a decision of the balancer: `group` must get these `voters`, or split.

    If the move `hands_over`, the first voter also becomes the leader. `is_retired` says whether the group had split
    when this was planned. `cancel_slot` is 0 unless an operator or the balancer has cancelled the move: all memberships
    from that slot of `s0` on say so. The other fields are as in GroupMoveInfo (txstore/protocol/placement.py).
    """

    kind: GroupMoveKind
    group: str
    voters: tuple[int, ...]
    reason: str
    source: int = 0
    target: int = 0
    hands_over: bool = False
    is_retired: bool = False
    id: int = 0
    begun_ms: int = 0
    ended_ms: int = 0
    cancel_reason: str = ""
    cancel_slot: int = 0

    def is_irrevocable(self, members: Members) -> bool:
        """Returns whether a group with these members has taken the step after which the move cannot be cancelled."""
        if self.kind == GroupMoveKind.SPLIT:
            return members.split is not None
        if self.kind in (GroupMoveKind.MOVE, GroupMoveKind.ADD_REPLICA):
            return self.target in members.voters
        return members.voters == self.voters

    def is_being_cancelled(self, members: Members) -> bool:
        """Returns whether the move was cancelled in time, as far as these members of its group show."""
        return self.cancel_slot > 0 and not self.is_irrevocable(members)


class ClusterMembership(msgspec.Struct, array_like=True, frozen=True):
    """Lists the changes to the cluster's nodes since the bootstrap, and holds the balancer's state.

    `leaving` maps a node to its successor (0: any node with room). `removed` holds the numbers of all removed nodes,
    including initial nodes. `deleted` maps each retired shard that no longer has replicas to the timestamp of its
    split. The remaining fields belong to the balancer: its `settings`, the `dead` nodes, and the running and latest
    ended moves.
    """

    joined: tuple[NodeDescriptor, ...] = ()
    leaving: dict[int, int] = {}
    removed: tuple[int, ...] = ()
    deleted: dict[int, int] = {}
    settings: BalancerSettings = BalancerSettings()
    dead: tuple[int, ...] = ()
    moves: tuple[GroupMove, ...] = ()
    ended_moves: tuple[GroupMove, ...] = ()
    last_move_id: int = 0
    localities: dict[int, Locality] = {}  # only those that the cluster identity lacks, or that have changed


class Split(msgspec.Struct, array_like=True, frozen=True):
    """Records that a shard has split. It has all commits to its hash slots up to `ts`, and takes no more. Its children
    begin with these `voters`.
    """

    ts: int
    voters: tuple[int, ...]


class Members(msgspec.Struct, array_like=True, frozen=True):
    """Lists a group's current and former members by node number. The first voter is the preferred leader.

    The `former` members are listed so that they still hear of their removal. Only `s0` uses `membership`.
    `membership_slot` is the slot of `s0` whose cluster membership caused this group's last change. A leader that knows
    only an older cluster membership must not undo that change.
    """

    voters: tuple[int, ...]
    learners: tuple[int, ...] = ()
    former: tuple[int, ...] = ()
    membership: ClusterMembership = ClusterMembership()
    membership_slot: int = 0
    split: Split | None = None  # a retired shard has it (docs/architecture/cluster.md#splits)

    @property
    def all(self) -> tuple[int, ...]:
        return self.voters + self.learners

    @property
    def quorum(self) -> int:
        return len(self.voters) // 2 + 1

    def others(self, me: int) -> tuple[int, ...]:
        return tuple(node for node in self.all if node != me)


class Configuration(NamedTuple):
    """Holds the members that the entry at `slot` set. Slot 0 stands for the bootstrap."""

    slot: int
    members: Members


def descriptor_of(membership: ClusterMembership, node: int) -> NodeDescriptor | None:
    """Returns the descriptor of a node that joined after the bootstrap, or None for any other."""
    return next((descriptor for descriptor in membership.joined if descriptor.node == node), None)


def initial_configuration(*voters: int) -> Configuration:
    return Configuration(0, Members(voters))


class ReplicaAdded(msgspec.Struct, array_like=True, frozen=True, tag=196):
    """This journal record says that the replica joined its group with an empty store, when the `members` of `slot` were
    chosen.
    """

    slot: int
    members: Members

    @property
    def configuration(self) -> Configuration:
        return Configuration(self.slot, self.members)


class ReplicaRemoved(msgspec.Struct, array_like=True, frozen=True, tag=197):
    """This journal record says that the node has no replica of the group since the membership change at `slot`.

    The few records that it must still keep follow (`ReplicatedLog.tombstone`).
    """

    slot: int


class ChangeRefused(Exception):
    """A membership change is unsafe or comes too early. Nothing was appended."""


encode = msgspec.msgpack.Encoder().encode
_decode_members = msgspec.msgpack.Decoder(Members).decode


def encode_members(members: Members) -> bytes:
    return CONFIG_CHANGE_PREFIX + encode(members)


def decode_members(data: bytes) -> Members:
    return _decode_members(data[1:])


def newer(one: Configuration, other: Configuration) -> Configuration:
    """Returns the configuration with the later slot, or the first if the slots are equal."""
    return other if other.slot > one.slot else one


def check_change(old: Members, new: Members, leader: int) -> None:
    """Raises ChangeRefused unless the `leader` may change the members from `old` to `new` in one step.

    At most one voter may come or go, so that every old majority overlaps every new one. A leaving leader must hand over
    first, or it could be the only holder of entries that the others need (case R19 in
    tests/nodes/core/contract/test_members.py).
    """
    if leader not in new.voters:
        raise ChangeRefused(f"n{leader} leads, and has to hand over before it leaves")
    if len(set(new.all)) != len(new.all) or not new.voters:
        raise ChangeRefused(f"the members need a voter and must be distinct: {new}")
    if old.split is not None and new.split != old.split:
        raise ChangeRefused("a split is final")
    if len(set(old.voters) ^ set(new.voters)) > 1:
        raise ChangeRefused(f"changing the voters from {old.voters} to {new.voters} is more than one step")
    if removed := set(old.all + old.former).difference(new.all + new.former):
        raise ChangeRefused(f"a removed node must be listed as a former member: {sorted(removed)}")


def next_step(members: Members, goal: tuple[int, ...], ready: Collection[int], keeps_learners: bool) -> Members | None:
    """Returns the members that a leader should propose next to get the voters `goal`, or None if it must wait or has
    them.

    The steps are, in this order: drop the learners that are not wanted, add a new voter as a learner, promote it,
    remove a surplus voter, and sort the voters. From the voters (1, 2, 3) to the goal (1, 2, 4), it adds the learner 4,
    promotes it, and removes 3.

    The `ready` members have a store and have caught up. The voters change only if a majority of the new ones is ready,
    because the change could otherwise be neither finished nor undone. `keeps_learners` is true for `s0`, which every
    node must have: a voter that it gives up becomes a learner.
    """
    unwanted = [node for node in members.learners if node not in goal and not keeps_learners]
    incoming = [node for node in goal if node not in members.voters]
    outgoing = [node for node in members.voters if node not in goal]
    if unwanted:
        return without(members, unwanted[0])
    if incoming and incoming[0] not in members.learners:
        return with_learner(members, incoming[0])
    if incoming:
        step = promoted(members, incoming[0]) if incoming[0] in ready else members
    elif outgoing:
        step = with_learner(members, outgoing[0]) if keeps_learners else without(members, outgoing[0])
        step = replace(step, voters=(*goal, *outgoing[1:]))
    else:
        step = replace(members, voters=goal)
    return step if step != members and len(set(step.voters).intersection(ready)) >= step.quorum else None


def promoted(members: Members, successor: int, outgoing: int = 0) -> Members:
    """Makes `successor` a voter. It is placed before `outgoing`, to inherit its rank as preferred leader, or last."""
    index = members.voters.index(outgoing) if outgoing else len(members.voters)
    voters = (*members.voters[:index], successor, *members.voters[index:])
    learners = tuple(node for node in members.learners if node != successor)
    return replace(members, voters=voters, learners=learners)


def with_learner(members: Members, node: int) -> Members:
    """Returns the members with `node` as a further learner. It may be a former member."""
    former = tuple(member for member in members.former if member != node)
    return replace(members, learners=(*members.learners, node), former=former)


def without(members: Members, outgoing: int) -> Members:
    """Returns the members with `outgoing` as a former member."""
    voters = tuple(node for node in members.voters if node != outgoing)
    learners = tuple(node for node in members.learners if node != outgoing)
    return replace(members, voters=voters, learners=learners, former=(*members.former, outgoing))


def remove_from_cluster(members: Members, node: int) -> Members:
    """Returns the members of `s0` without a node that has left all other groups."""
    membership = members.membership
    joined = tuple(descriptor for descriptor in membership.joined if descriptor.node != node)
    # A node that was to be replaced by the removed one may be replaced by any other.
    leaving = {
        leaver: 0 if successor == node else successor
        for leaver, successor in membership.leaving.items()
        if leaver != node
    }
    remaining = replace(membership, joined=joined, leaving=leaving, removed=(*membership.removed, node))
    return replace(without(members, node), membership=remaining)


class MembershipAction(StrEnum):
    """The change that an operator requests for a node."""

    ADD = "add"
    REMOVE = "remove"
    REPLACE = "replace"
    KEEP = "keep"  # cancels a removal or a replacement


class MembershipCommand(msgspec.Struct, array_like=True, frozen=True, tag="nodes"):
    """Holds an operator's command to add, remove, replace or keep a `node`.

    ADD uses `descriptor`, and REPLACE uses `successor`. `allow_fewer` allows leaving fewer nodes than a group has
    replicas, or fewer that are up and have room.
    """

    action: str  # a MembershipAction, unless the operator has sent something else
    node: int
    successor: int = 0
    allow_fewer: bool = False
    descriptor: NodeDescriptor | None = None


def apply_command(members: Members, command: MembershipCommand, nodes: Iterable[int], replicas: int) -> Members | None:
    """Returns the members of `s0` after the command, or None if they already reflect it. `nodes` lists all nodes of the
    cluster. An impossible command raises BadRequest or NotFound. The numbers of removed nodes are remembered
    forever."""
    cluster_nodes = set(nodes)
    if command.action == MembershipAction.ADD:
        return _apply_add(members, command, cluster_nodes)
    if command.action == MembershipAction.KEEP:
        return _apply_keep(members, command.node, cluster_nodes)
    if command.action not in list(MembershipAction):
        raise BadRequest(f"{command.action!r} is not a valid action: use one of {', '.join(MembershipAction)}")
    return _apply_remove(members, command, cluster_nodes, replicas)


def _apply_add(members: Members, command: MembershipCommand, cluster_nodes: set[int]) -> Members | None:
    descriptor = command.descriptor
    membership = members.membership
    name = node_name(command.node)
    if not 1 <= command.node <= MAX_NODE:
        raise BadRequest(f"a node has a number from 1 to {MAX_NODE}, not {command.node}")
    if command.node in membership.removed:
        raise BadRequest(f"{name} was removed, and a number is given once: start the node with a new one")
    joined = descriptor_of(membership, command.node)
    if joined is not None and descriptor in (None, joined):
        return None
    if command.node in cluster_nodes:
        raise BadRequest(f"there is a node {name}; give the new one a number of its own, and replace {name} by it")
    if descriptor is None:
        message = f"{name} has not asked to join: start it with `txstore node` or `txstore join`"
        raise NotFound(f"{message}, and wait until it reaches a node of this cluster")
    updated = replace(membership, joined=(*membership.joined, descriptor))
    return replace(with_learner(members, command.node), membership=updated)


def _apply_keep(members: Members, node: int, cluster_nodes: set[int]) -> Members | None:
    """Cancels the removal of a node. The balancer then gives it a share of the replicas again."""
    membership = members.membership
    if node in membership.removed:
        message = f"it is too late, because {node_name(node)} is gone: add it again under a new number"
        raise BadRequest(f"{message}; nothing happened")
    if node not in cluster_nodes:
        raise NotFound(f"there is no node {node_name(node)}")
    if node not in membership.leaving:
        return None
    leaving = {leaver: successor for leaver, successor in membership.leaving.items() if leaver != node}
    return replace(members, membership=replace(membership, leaving=leaving))


def _apply_remove(
    members: Members, command: MembershipCommand, cluster_nodes: set[int], replicas: int
) -> Members | None:
    """Marks the node of a REMOVE or REPLACE as leaving. The balancer then moves its replicas."""
    node = command.node
    membership = members.membership
    successor = command.successor if command.action == MembershipAction.REPLACE else 0
    if node in membership.removed or membership.leaving.get(node) == successor:
        return None
    if node not in cluster_nodes:
        raise NotFound(f"there is no node {node_name(node)}")
    staying = cluster_nodes - set(membership.leaving) - {node}
    if command.action == MembershipAction.REPLACE and successor not in staying:
        raise NotFound(f"{node_name(successor)} cannot take the place of {node_name(node)}: add it first")
    # A voter cannot take a second replica.
    loses_replicas = command.action == MembershipAction.REMOVE or successor in members.voters
    if loses_replicas and (not staying or (len(staying) < replicas and not command.allow_fewer)):
        message = f"without {node_name(node)} there are {len(staying)} nodes for {replicas} replicas of each group"
        raise BadRequest(f"{message}: add a node, or ask for fewer replicas with `cluster balancer --replicas`")
    return replace(members, membership=replace(membership, leaving=membership.leaving | {node: successor}))
