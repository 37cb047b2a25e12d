"""Checks the orders of operators, and turns them into changes of the cluster membership.

*Invariants*: an order that is repeated changes nothing more. A refusal names its reason, and nothing has happened.
"""

from __future__ import annotations

from collections import Counter

import msgspec
from msgspec.structs import asdict, replace

from nodes.constants import SYSTEM_SHARD
from nodes.core.balancer.planner import CANCELLED, begin, cancel, replica_move, split_move
from nodes.core.balancer.state import ClusterState, Constraints, GroupState, has_majority, size_text
from nodes.core.membership import (
    ClusterMembership,
    GroupMove,
    Members,
    MembershipAction,
    MembershipCommand,
    apply_command,
)
from txstore.errors import BadRequest, NotFound
from txstore.protocol.ids import node_name, node_names
from txstore.protocol.placement import (
    MAX_REPLICAS,
    BalancerOrder,
    BalancerSettings,
    CancelGroupMove,
    ChangeSettings,
    GroupMoveKind,
    MoveReplica,
    SplitShard,
)

ORDERED = "an operator has ordered it"
# With a `split_bytes` below the size of an empty store, every shard would split until it has a single hash slot.
MIN_SPLIT_BYTES = 256 << 10
# These settings have their own (lowest, highest) values. All others range from 0 to 2**50.
_RANGES = {"is_paused": (0, 1), "replicas": (1, MAX_REPLICAS), "max_moves": (1, 64)}


def apply_order(state: ClusterState, order: BalancerOrder | MembershipCommand) -> Members:
    """Returns the members of `s0` after the order, which are the same if they reflect it already. Raises BadRequest or
    NotFound."""
    members = state.groups[SYSTEM_SHARD].members
    constraints = Constraints(state)
    if isinstance(order, MembershipCommand):
        changed = apply_command(members, order, state.nodes, constraints.replicas)
        if changed is not None and order.action == MembershipAction.KEEP:
            needless = [move for move in state.membership.moves if _is_for_leaving(move, order.node)]
            return replace(changed, membership=_cancel_moves(state, changed.membership, needless))
        if changed is not None and order.action != MembershipAction.ADD:
            after = Constraints(replace(state, membership=changed.membership))
            _check_majorities(constraints, order)
            _check_removal(constraints, after, order)
            _check_targets(after, order)
        return changed or members
    if isinstance(order, CancelGroupMove):
        return replace(members, membership=_cancel_moves(state, state.membership, [move_to_cancel(state, order)]))
    if isinstance(order, ChangeSettings):
        settings = _settings(state.membership.settings, order)
        return replace(members, membership=replace(state.membership, settings=settings))
    move = _split(constraints, order) if isinstance(order, SplitShard) else _move(constraints, order)
    membership = state.membership
    membership = _adopted(membership, order) if move is None else begin(membership, move, state.clock_ms)
    return replace(members, membership=membership)


def _adopted(membership: ClusterMembership, order: SplitShard | MoveReplica) -> ClusterMembership:
    """Marks the running move that does what the order asks for as ordered, because the balancer may have begun it."""
    kind = GroupMoveKind.SPLIT if isinstance(order, SplitShard) else GroupMoveKind.MOVE
    moves = [
        replace(move, reason=ORDERED) if (move.group, move.kind) == (order.group, kind) else move
        for move in membership.moves
    ]
    return replace(membership, moves=tuple(moves))


def is_urgent(membership: ClusterMembership, move: GroupMove, voters: tuple[int, ...]) -> bool:
    """Returns whether a running move of a group with these `voters` may abort the transactions that hold it up.

    That is so if an operator has ordered it, or if the removal of a node or the rebuild of a replica waits for its end.
    """
    has_last_place = len(membership.moves) >= membership.settings.max_moves
    delays_removal = any(has_last_place or node in voters for node in membership.leaving)
    return move.reason == ORDERED or delays_removal or any(node in membership.dead for node in move.voters)


def _refusal(message: str) -> BadRequest:
    return BadRequest(f"{message}; nothing happened")


def _check_majorities(constraints: Constraints, command: MembershipCommand) -> None:
    """Raises BadRequest if a group of the leaving node has lost its majority, so that it cannot change its members."""
    for group in [] if command.allow_fewer else constraints.state.groups.values():
        down = [node for node in group.voters if not constraints.is_up(node)]
        if command.node in group.voters and not has_majority(group.voters, set(group.voters).difference(down)):
            problem = f"{group.name} has no majority without {node_names(down)}, so it cannot change its members"
            raise _refusal(f"{problem}: bring a node back, or run `txstore recover` (docs/how-to/lost-majority.md)")


def _check_removal(before: Constraints, after: Constraints, command: MembershipCommand) -> None:
    """Raises BadRequest if a removal would leave too few hosts, or a group without a majority.

    `before` and `after` describe the cluster without and with the command. A replica that is down counts towards no
    majority, so only the groups in which the node has a working store are checked.
    """
    name = node_name(command.node)
    hosts = after.host_count(after.staying)
    former_hosts = before.host_count([node for node in before.staying if node != command.successor])
    if hosts < min(after.replicas, former_hosts) and not command.allow_fewer:
        message = f"without {name} there are {hosts} hosts for {after.replicas} replicas of each group"
        raise _refusal(f"{message}: add a host, or ask for fewer replicas with `cluster balancer --replicas`")
    for group in after.state.groups.values():
        if command.node in group.voters and command.node in group.stores:
            staying = [node for node in group.voters if node in after.staying]
            successors = after.targets(group, command.node)[: len(group.voters) - len(staying)]
            if not has_majority((*staying, *successors), group.stores.union(successors)):
                remedy = f"bring back or replace {node_names(group.unavailable)}" if group.unavailable else "add a node"
                raise _refusal(f"without {name}, {group.name} would have no majority: {remedy} first")


def _check_targets(after: Constraints, command: MembershipCommand) -> None:
    """Raises BadRequest if a replica of a leaving node has a place to go to, but cannot be copied there.

    `after` describes the cluster with the command. A node that has never reported gets the benefit of the doubt,
    because it has only just been added.
    """
    nodes = after.state.nodes
    source = command.node
    groups = [group for group in after.state.groups.values() if source in after.goal(group)]
    planned: Counter[str] = Counter()  # the bytes that each machine gets
    for group in [] if command.allow_fewer else sorted(groups, key=lambda held: -held.used_bytes):
        places = after.places(group, source, after.staying)
        places = [command.successor] if command.successor in places else places
        is_replaced = places and len(after.goal(group)) <= after.wanted_voters(group)
        if not is_replaced or not all(nodes[node].locality.host for node in places):
            continue
        up = [node for node in places if after.is_up(node)]
        left = {node: nodes[node].spare_bytes - planned[nodes[node].locality.host] for node in up}
        target = max(up, key=left.__getitem__, default=0)
        host = nodes[target].locality.host if target else ""
        if not target or not after.has_room(target, group.used_bytes + planned[host]):
            problem = (
                f"there is no room for it on {node_names(up)}"
                if up
                else f"{node_names(places)} would get it, but is down"
            )
            remedy = "make room" if up else "bring that back"
            raise _refusal(f"{group.name} cannot leave {node_name(source)}: {problem}. First {remedy}, or add a node")
        if obstacle := after.copy_obstacle(group):
            raise _refusal(f"{group.name} cannot leave {node_name(source)}: {obstacle}")
        if host != nodes[source].locality.host:  # within a machine, each move frees what it has taken
            planned[host] += group.used_bytes


def _is_for_leaving(move: GroupMove, node: int) -> bool:
    """Returns whether the move takes a replica off a node that was leaving."""
    return move.source == node and node not in move.voters and move.reason != ORDERED


def _cancel_moves(state: ClusterState, membership: ClusterMembership, cancelled: list[GroupMove]) -> ClusterMembership:
    """Cancels those of the moves that are running."""
    moves = [cancel(state, move, CANCELLED) if move in cancelled else move for move in membership.moves]
    return replace(membership, moves=tuple(moves))


def move_to_cancel(state: ClusterState, order: CancelGroupMove) -> GroupMove:
    """Returns the move that the order means, which can be cancelled or is so already. Raises BadRequest or NotFound."""
    name = order.group
    membership = state.membership
    moves = [move for move in (*membership.ended_moves, *membership.moves) if move.group == name]
    move = next((move for move in reversed(moves) if order.id in (0, move.id)), None)
    is_retired = name in [f"s{shard}" for shard in state.shards.retired] or _group(state, name).is_retired
    if is_retired and (move is None or not move.is_retired):
        raise _refusal(f"it is too late, because {name} has split, and shards never merge")
    if move is None:
        raise NotFound(f"{name} is not being moved or split; nothing happened")
    is_done = move not in membership.moves and not move.cancel_reason
    if is_done or move.is_irrevocable(_group(state, name).members):
        raise _refusal(f"it is too late, because {name} has its new voters: move the replica back if you want to")
    return move


def _settings(settings: BalancerSettings, order: ChangeSettings) -> BalancerSettings:
    """Returns the settings with the order's changes. Raises BadRequest for an unknown name or a value out of range."""
    for name, value in order.changes.items():
        if name not in settings.__struct_fields__:
            raise _refusal(f"the balancer has no setting {name!r}: use one of {', '.join(settings.__struct_fields__)}")
        low, high = _RANGES.get(name, (0, 1 << 50))
        if not low <= value <= high:
            raise _refusal(f"{name} must be from {low} to {high:,}, not {value}")
        if name == "split_bytes" and 0 < value < MIN_SPLIT_BYTES:
            raise _refusal(f"split_bytes must be 0 or at least {MIN_SPLIT_BYTES:,}, not {value}")
    changed = asdict(settings) | {name: int(value) for name, value in order.changes.items()}
    return msgspec.convert(list(changed.values()), BalancerSettings, strict=False)  # this makes `is_paused` a bool


def _group(state: ClusterState, name: str) -> GroupState:
    if name not in state.groups:
        raise NotFound(f"there is no group {name}: the placement lists all; nothing happened")
    return state.groups[name]


def is_early(state: ClusterState, order: SplitShard | MoveReplica) -> bool:
    """Returns whether the order's group has yet to report its leader or a replica, as right after its parent's split.

    The caller should then wait a little before it applies the order, which would be refused now.
    """
    constraints = Constraints(state)
    group = state.groups.get(order.group)
    if group is None or group.is_retired or group.name in constraints.moves:
        return False
    awaits_store = isinstance(order, SplitShard) and any(constraints.is_up(node) for node in group.unavailable)
    return awaits_store or not group.is_current


def _busy_reason(constraints: Constraints, group: GroupState) -> str:
    """Returns why the group cannot take an order at the moment, or ""."""
    if (move := constraints.moves.get(group.name)) is not None:
        return (
            f"it is being {'split' if move.kind == GroupMoveKind.SPLIT else 'moved'}, so try again when that has ended"
        )
    return "" if group.is_current else "it has no leader, or its members are changing, so try again soon"


def _split(constraints: Constraints, order: SplitShard) -> GroupMove | None:
    """Returns the split that the order asks for, or None if it is running or done. Raises BadRequest or NotFound."""
    running = constraints.moves.get(order.group)
    retired = constraints.state.shards.retired
    is_running = running is not None and running.kind == GroupMoveKind.SPLIT and not running.cancel_slot
    if order.group in [f"s{shard}" for shard in retired] or is_running:
        return None
    group = _group(constraints.state, order.group)
    if not group.shard:
        raise _refusal(f"{group.name} cannot split: only the shards of user tables can")
    if reason := _busy_reason(constraints, group) or constraints.split_obstacle(group):
        raise _refusal(f"{group.name} cannot split: {reason}")
    return split_move(group, ORDERED)


def _move(constraints: Constraints, order: MoveReplica) -> GroupMove | None:
    """Returns the move that the order asks for. Raises BadRequest or NotFound.

    Returns None for a repeated order: the group's latest move, running or done, is already this one.
    """
    state = constraints.state
    source = order.source
    target = order.target
    group = _group(state, order.group)
    earlier = [
        logged for logged in (*state.membership.ended_moves, *state.membership.moves) if logged.group == group.name
    ]
    for last in earlier[-1:]:
        is_cancelled = last.is_being_cancelled(group.members) if last in state.membership.moves else last.cancel_reason
        if (last.kind, last.source, last.target) == (GroupMoveKind.MOVE, source, target) and not is_cancelled:
            return None
    if target not in state.nodes:
        raise NotFound(f"there is no node {node_name(target)}: add it first; nothing happened")
    if source not in group.voters:
        raise NotFound(f"{node_name(source)} has no replica of {group.name}: it is on {node_names(group.voters)}")
    move = replica_move(group, source, target, ORDERED)
    if reason := _busy_reason(constraints, group) or _move_obstacle(constraints, group, move):
        raise _refusal(f"{group.name} cannot move to {node_name(target)}: {reason}")
    return move


def _move_obstacle(constraints: Constraints, group: GroupState, move: GroupMove) -> str:
    """Returns why the replica cannot go to the move's target, or ""."""
    target = move.target
    if group.is_retired:
        return "it has split, and will be deleted"
    if target in group.voters or not constraints.places(group, move.source, [target]):
        return f"that {'node' if target in group.voters else 'host'} has a replica of it already"
    if target not in constraints.alive or not constraints.is_up(target):
        return "that node is down or leaving"
    if not constraints.has_room(target, group.used_bytes):
        return f"that node has no room for {size_text(group.used_bytes)}"
    if obstacle := constraints.copy_obstacle(group):
        return obstacle
    if group.unavailable and move.source in group.stores and not has_majority(move.voters, group.stores):
        return f"its majority would depend on the new replica, so move the one on {node_names(group.unavailable)} first"
    return ""
