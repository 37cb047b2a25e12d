"""Defines what operators see of the balancer, and what they can tell it (docs/architecture/cluster.md#balancer).

The *balancer* runs in the leader of the shard `s0`. It decides which nodes have the replicas and the leader of each
replicated *group*, and which shards split.
"""

from __future__ import annotations

from enum import StrEnum

import msgspec


class NodeState(StrEnum):
    """The state of a node, as the balancer sees it."""

    UP = "up"
    DOWN = "down"
    DEAD = "dead"  # it has been down for so long that its replicas are rebuilt elsewhere
    LEAVING = "leaving"

    __repr__ = str.__repr__  # users see a plain string


class GroupMoveKind(StrEnum):
    """The kind of change that a group move makes."""

    MOVE = "move"  # moves a replica to another node
    ADD_REPLICA = "add"
    REMOVE_REPLICA = "remove"
    LEADER = "leader"  # hands the leadership to another replica
    SPLIT = "split"

    __repr__ = str.__repr__  # users see a plain string


class GroupMoveState(StrEnum):
    """Says whether a group move is running, or how it has ended."""

    RUNNING = "running"
    DONE = "done"
    CANCELLED = "cancelled"

    __repr__ = str.__repr__  # users see a plain string


MAX_REPLICAS = 7  # of one group
# These are the fewest shards that show two-phase commit. Each further one widens commits and lookups by index.
DEFAULT_INITIAL_SHARDS = 2
MAX_INITIAL_SHARDS = 999  # of a new cluster


class BalancerSettings(msgspec.Struct, array_like=True, frozen=True):
    """The settings by which operators steer the balancer.

    A paused balancer finishes its running group moves, and then follows only the orders of operators.
    """

    is_paused: bool = False
    replicas: int = 0  # of each group; 0 stands for the number at the bootstrap, which a view fills in
    dead_after_s: int = 600  # the replicas of a node that is down for this long are rebuilt elsewhere; 0: never
    split_bytes: int = 1 << 30  # a larger shard is split; 0: never
    split_load: int = 2_500  # a shard with more requests per second is hot; 0: never
    split_load_after_s: int = 60  # a shard that stays hot for this long is split, if that can help
    copy_bytes_per_s: int = 32 << 20  # a node sends copies of stores at this rate at most; 0: no limit
    max_moves: int = 4  # the balancer begins no move or split while this many are running


class NodePlacement(msgspec.Struct, array_like=True, frozen=True):
    """Describes one node: where it is, its state, and how much it holds.

    `used_bytes`, `replicas` and `leaders` leave out retired shards and `s0`. A node that is down shows its last report,
    and `free_bytes` is None without one.
    """

    node: int
    host: str
    zone: str
    state: NodeState
    free_bytes: int | None
    used_bytes: int
    replicas: int
    leaders: int
    down_ms: int = 0  # how long it has been down; this also tells whether a leaving node is down


class GroupPlacement(msgspec.Struct, array_like=True, frozen=True):
    """Describes one group: the nodes that have its replicas, its size and its load.

    The first voter is the preferred leader, and `leader` is 0 if there is none. `load` counts the requests per second
    at the leader. `unavailable` has the voters that are down or have no store.
    """

    group: str
    voters: tuple[int, ...]
    learners: tuple[int, ...]
    leader: int
    used_bytes: int
    load: int
    is_hot: bool = False
    is_retired: bool = False
    slots: tuple[int, int] | None = None  # the first and the last hash slot of a user shard
    unavailable: tuple[int, ...] = ()


class GroupMoveInfo(msgspec.Struct, array_like=True, frozen=True):
    """Describes a group move or a split. `source` gives up a replica or the leadership, and `target` gets it; either
    may be 0. `phase` says what a running move is doing, or why it was cancelled. Times are in milliseconds since
    1970."""

    id: int
    kind: GroupMoveKind
    group: str
    source: int
    target: int
    reason: str
    state: GroupMoveState
    begun_ms: int
    ended_ms: int = 0
    phase: str = ""
    copied_bytes: int = 0
    total_bytes: int = 0  # 0 unless a store is being copied


class Obstacle(msgspec.Struct, array_like=True, frozen=True):
    """Says in a sentence what the balancer cannot do for a group, and why."""

    group: str
    message: str


class PlacementView(msgspec.Struct, array_like=True, frozen=True):
    """Holds what the leader of `s0` knows. `moves` has the running ones and then the recent ones, newest first.
    `is_settled` says that nothing is running or due, and that no node is down or leaving, apart from dead ones."""

    nodes: list[NodePlacement]
    groups: list[GroupPlacement]
    moves: list[GroupMoveInfo]
    obstacles: list[Obstacle]
    settings: BalancerSettings
    is_settled: bool


class SplitShard(msgspec.Struct, array_like=True, frozen=True, tag="split"):
    """An operator's order to split the shard `group`."""

    group: str


class MoveReplica(msgspec.Struct, array_like=True, frozen=True, tag="move"):
    """An operator's order to move the replica of `group` from the node `source` to the node `target`."""

    group: str
    source: int
    target: int


class CancelGroupMove(msgspec.Struct, array_like=True, frozen=True, tag="cancel"):
    """An operator's order to cancel the running move or split of `group`, or only the one with this `id`."""

    group: str
    id: int = 0


class ChangeSettings(msgspec.Struct, array_like=True, frozen=True, tag="settings"):
    """An operator's order to change settings.

    `changes` maps names of fields of BalancerSettings to their new values.
    """

    changes: dict[str, int | bool]


BalancerOrder = SplitShard | MoveReplica | CancelGroupMove | ChangeSettings
