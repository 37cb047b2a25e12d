"""Builds a fake view of the balancer."""

from __future__ import annotations

from txstore.protocol.placement import (
    BalancerSettings,
    GroupMoveInfo,
    GroupPlacement,
    NodePlacement,
    Obstacle,
    PlacementView,
)

MIB = 1 << 20
NOW_MS = 1_700_000_000_000


def placement(nodes: int = 4, shards: int = 3) -> PlacementView:
    """s1 is hot and moves from n1 to n4, n3 is down, and one more shard has split. Each host has two nodes."""
    groups = [GroupPlacement("s0", (1, 2, 3), tuple(range(4, nodes + 1)), 1, MIB, 0, unavailable=(3,))]
    for at in range(shards):
        voters = tuple((at + step) % nodes + 1 for step in range(3))
        size = (100 + 137 * at % 800) * MIB
        slots = (at * 1024 // shards, (at + 1) * 1024 // shards - 1)
        learners, load = ((), 53 * at % 400) if at else ((4,), 1_500)
        leader = next(node for node in voters if node != 3)
        down = (3,) if 3 in voters else ()
        groups.append(GroupPlacement(f"s{at + 1}", voters, learners, leader, size, load, not at, False, slots, down))
    retired = GroupPlacement(f"s{shards + 1}", (1, 2, 3), (), 1, 900 * MIB, 0, is_retired=True, slots=(0, 511))
    moves = [
        GroupMoveInfo(2, "move", "s1", 1, 4, "n4 has less data", "running", NOW_MS, 0, "copying", 25 * MIB, 100 * MIB),
        GroupMoveInfo(1, "split", retired.group, 0, 0, "it is too large", "done", NOW_MS - 9_000, NOW_MS - 5_000),
    ]
    obstacles = [Obstacle("s2", "it cannot move while n3 is down")]
    found = [_node(node, groups[1:]) for node in range(1, nodes + 1)]
    return PlacementView(found, [*groups, retired], moves, obstacles, BalancerSettings(replicas=3), False)


def _node(node: int, shards: list[GroupPlacement]) -> NodePlacement:
    host = (node + 1) // 2
    held = [each for each in shards if node in each.voters]
    counts = sum(each.used_bytes for each in held), len(held), sum(each.leader == node for each in held)
    state, down_ms = ("down", 30_000) if node == 3 else ("up", 0)
    return NodePlacement(node, f"db{host:02}", f"eu-{host % 3}", state, 50_000 * MIB, *counts, down_ms)
