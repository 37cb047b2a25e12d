"""Describes the cluster's state and the balancer's work for operators."""

from __future__ import annotations

from msgspec.structs import replace

from nodes.constants import SYSTEM_SHARD
from nodes.core.balancer.messages import NodeReport
from nodes.core.balancer.planner import Planner, mark_dead
from nodes.core.balancer.state import ClusterState, Constraints, GroupState
from nodes.core.membership import GroupMove
from txstore.protocol.ids import node_name
from txstore.protocol.placement import (
    GroupMoveInfo,
    GroupMoveKind,
    GroupMoveState,
    GroupPlacement,
    NodePlacement,
    NodeState,
    Obstacle,
    PlacementView,
)


def placement_view(state: ClusterState, reports: dict[int, NodeReport]) -> PlacementView:
    """Returns the nodes, the groups, the moves (newest first) and the obstacles, as an operator sees them.

    The cluster is settled if the state of every group is known, no node is leaving or awaited, and no move runs or is
    due.
    """
    state = mark_dead(state)
    membership = state.membership
    constraints = Constraints(state)
    # A move that only waits for a steady cluster counts as due.
    findings = list(Planner(replace(state, is_steady=True)).findings())
    groups = sorted(state.groups.values(), key=lambda group: (group.name[0], int(group.name[1:])))
    leaderless = [Obstacle(group.name, "it has no leader, so it cannot move") for group in groups if not group.leader]
    obstacles = [finding for finding in findings if isinstance(finding, Obstacle)]
    is_known = all(group.is_current and set(group.unavailable) <= set(membership.dead) for group in groups)
    is_waiting = bool(membership.leaving) or not all(constraints.is_up(node) for node in constraints.alive)
    running = [_running(move, state.groups[move.group], reports) for move in membership.moves]
    return PlacementView(
        nodes=[_node(state, node, reports.get(node)) for node in sorted(state.nodes)],
        groups=[_group(state, group) for group in groups],
        moves=[*[_move(move) for move in membership.ended_moves], *running][::-1],
        obstacles=leaderless + obstacles,
        settings=replace(membership.settings, replicas=constraints.replicas),
        is_settled=is_known and not is_waiting and not running and len(obstacles) == len(findings),
    )


def _node(state: ClusterState, node: int, report: NodeReport | None) -> NodePlacement:
    node_state = state.nodes[node]
    membership = state.membership
    live = [group for group in state.groups.values() if group.name != SYSTEM_SHARD and not group.is_retired]
    held = [group for group in live if node in group.voters]
    if not node_state.down_ms:
        health = NodeState.UP
    elif node in membership.dead:
        health = NodeState.DEAD
    else:
        health = NodeState.DOWN
    return NodePlacement(
        node=node,
        host=node_state.locality.host,
        zone=node_state.locality.zone,
        state=NodeState.LEAVING if node in membership.leaving else health,
        free_bytes=None if report is None else report.free_bytes,
        used_bytes=0 if report is None else sum([report.stores.get(group.name, 0) for group in held]),
        replicas=len(held),
        leaders=[group.leader for group in held].count(node),
        down_ms=node_state.down_ms,
    )


def _group(state: ClusterState, group: GroupState) -> GroupPlacement:
    slots = state.shards.slots_of(group.shard)
    return GroupPlacement(
        group=group.name,
        voters=group.voters,
        learners=group.members.learners,
        leader=group.leader,
        used_bytes=group.used_bytes,
        load=group.load,
        is_hot=group.hot_ms > 0 and group.shard > 0 and not group.is_retired,
        is_retired=group.is_retired,
        slots=(slots.start, slots.stop - 1) if group.shard else None,
        unavailable=group.unavailable,
    )


def _move(move: GroupMove) -> GroupMoveInfo:
    """Describes a move that has ended."""
    state = GroupMoveState.CANCELLED if move.cancel_reason else GroupMoveState.DONE
    info = GroupMoveInfo(move.id, move.kind, move.group, move.source, move.target, move.reason, state, move.begun_ms)
    return replace(info, ended_ms=move.ended_ms, phase=move.cancel_reason)


def _running(move: GroupMove, group: GroupState, reports: dict[int, NodeReport]) -> GroupMoveInfo:
    """Describes a running move, with the phase that its group's members and its leader's report show."""
    info = replace(_move(move), state=GroupMoveState.RUNNING)
    report = reports[group.leader].leads.get(group.name) if group.leader in reports else None
    if report is None:
        return replace(info, phase="waiting for a leader")
    if move.is_being_cancelled(group.members):
        return replace(info, phase="being cancelled")
    if move.kind == GroupMoveKind.SPLIT:
        return replace(info, phase=report.phase or "starting")
    if move.target and move.target not in group.voters:
        phase = f"copying to {node_name(move.target)}" if move.target in group.members.learners else "starting"
        return replace(info, phase=phase, copied_bytes=report.copied_bytes, total_bytes=report.total_bytes)
    if move.source in group.voters and move.source not in move.voters:
        return replace(info, phase=f"removing the replica on {node_name(move.source)}")
    return replace(info, phase=f"handing over to {node_name(move.voters[0])}" if move.hands_over else "finishing")
