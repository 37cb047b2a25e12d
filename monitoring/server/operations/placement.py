"""Describes the balancer's view in words, for the commands and the admin.

The balancer decides where replicas and leaders go, and which shards split (docs/architecture/cluster.md#balancer). Each
of these steps is a *move*.
"""

from txstore.protocol.ids import node_name
from txstore.protocol.placement import GroupMoveInfo, GroupMoveKind, GroupMoveState, NodeState, PlacementView

SETTINGS = {
    "replicas": "The replicas of each group.",
    "dead_after_s": "The replicas of a node that is down for this many seconds are rebuilt elsewhere; 0: never.",
    "split_bytes": "A shard with more bytes is split; 0: never.",
    "split_load": "A shard with more requests per second is hot; 0: never.",
    "split_load_after_s": "A shard that stays hot for this many seconds is split, if that can help.",
    "copy_bytes_per_s": "A node sends copies at this rate at most; 0: no limit.",
    "max_moves": "The balancer begins nothing while this many moves and splits run.",
}
"""Explains the numbers in BalancerSettings."""

_TITLES = {
    GroupMoveKind.MOVE: "move {group} from {source} to {target}",
    GroupMoveKind.ADD_REPLICA: "add a replica of {group} on {target}",
    GroupMoveKind.REMOVE_REPLICA: "remove the replica of {group} from {source}",
    GroupMoveKind.LEADER: "make {target} the leader of {group}",
    GroupMoveKind.SPLIT: "split {group}",
}


def title(move: GroupMoveInfo) -> str:
    """Says what a move does, such as "move s1 from n2 to n4"."""
    return _TITLES[move.kind].format(group=move.group, source=node_name(move.source), target=node_name(move.target))


def progress(move: GroupMoveInfo) -> str:
    """Says what a running move is doing, or how a move has ended."""
    if move.state != GroupMoveState.RUNNING:
        return f"{move.state}: {move.phase}" if move.phase else move.state
    share = f" ({move.copied_bytes / move.total_bytes:.0%})" if move.total_bytes else ""
    return f"{move.phase or GroupMoveState.RUNNING}{share}"


def running(view: PlacementView) -> list[GroupMoveInfo]:
    return [move for move in view.moves if move.state == GroupMoveState.RUNNING]


def summary(view: PlacementView) -> str:
    """Says in one sentence what the balancer is doing."""
    count = len(running(view))
    moves = f"{count} move{' is' if count == 1 else 's are'} running"
    if view.settings.is_paused:
        return f"The balancer is paused, but {moves}." if count else "The balancer is paused."
    if count:
        return f"{moves}."
    if down := [node_name(node.node) for node in view.nodes if node.state == NodeState.DOWN]:
        return f"The balancer waits for {', '.join(down)} to return."
    if view.obstacles:
        return "The balancer cannot do all that is needed."
    return "The cluster is balanced." if view.is_settled else "The balancer is preparing its next move."
