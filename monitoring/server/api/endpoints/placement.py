"""Shows where the replicas are, and gives orders to the balancer.

The cluster has recorded an order by the time it answers, and `GET placement` shows the progress. The Celery worker runs
each order, as a function of monitoring/server/operations/audit.py, and the view waits for its result.
"""

from typing import Annotated, Literal, Self

from msgspec import Meta, Struct
from msgspec.structs import asdict

from monitoring.server import store
from monitoring.server.api import fields
from monitoring.server.api.base import ApiRequest, StoreView, endpoint
from monitoring.server.api.endpoints.cluster import GroupName, Slots
from monitoring.server.api.fields import Count, NodeNumber, copy_fields, doc
from monitoring.server.models import OPERATE, READ, Via
from monitoring.server.operations import audit
from monitoring.server.operations.placement import SETTINGS
from monitoring.server.operations.tasks import run_in_worker
from txstore.protocol import placement

Setting = Annotated[int, Meta(ge=0, le=2**53)]


class NodePlacement(Struct):
    """A summary of the data that one node holds, and of the room that it has left."""

    node: NodeNumber
    host: str | None
    zone: str | None
    state: Literal["up", "down", "dead", "leaving"]
    down_ms: Count
    free_bytes: Count | None
    used_bytes: Annotated[Count, doc("Like `replicas` and `leaders`, it leaves out retired shards and `s0`.")]
    replicas: Count
    leaders: Count


class GroupPlacement(Struct):
    """Where the replicas of one group are, and how large and busy the group is."""

    group: GroupName
    slots: Slots | None
    leader: NodeNumber | None
    voters: Annotated[list[NodeNumber], doc("The first one is the preferred leader.")]
    learners: list[NodeNumber]
    unavailable: Annotated[list[NodeNumber], doc("The voters that are down or have no store yet.")]
    used_bytes: Count
    load: Annotated[Count, doc("The requests per second at the leader.")]
    is_hot: bool
    is_retired: Annotated[bool, doc("The shard has split, and will be deleted.")]


class Move(Struct):
    """One action of the balancer on a group: it moves, adds or removes a replica, moves the leader, or splits."""

    id: Count
    kind: Literal["move", "add", "remove", "leader", "split"]
    group: GroupName
    source: NodeNumber | None
    target: NodeNumber | None
    reason: str
    state: Literal["running", "done", "cancelled"]
    phase: Annotated[str, doc("What a running move is doing, or why it was cancelled.")]
    begun_ms: Annotated[Count, doc("In milliseconds since 1970.")]
    ended_ms: Count | None
    copied_bytes: Count
    total_bytes: Annotated[Count | None, doc("The size of the store that is being copied.")]


class Obstacle(Struct):
    """An obstacle says what the balancer cannot do for a group, and why."""

    group: str
    message: str


class Placement(Struct):
    """Where all replicas are, and what the balancer is doing about it."""

    nodes: list[NodePlacement]
    groups: list[GroupPlacement]
    moves: Annotated[list[Move], doc("The running moves and splits, and then the recent ones.")]
    obstacles: list[Obstacle]
    is_settled: Annotated[bool, doc("Nothing is running, and the balancer has no next move.")]

    @classmethod
    def of(cls, view: placement.PlacementView) -> Self:
        return cls(
            # `free_bytes` is passed on as it is, because 0 means a full disk and must not become null.
            [copy_fields(node, NodePlacement, free_bytes=node.free_bytes) for node in view.nodes],
            [copy_fields(group, GroupPlacement, slots=group.slots and Slots(*group.slots)) for group in view.groups],
            [copy_fields(move, Move) for move in view.moves],
            [copy_fields(obstacle, Obstacle) for obstacle in view.obstacles],
            view.is_settled,
        )


class BalancerSettings(Struct):
    """The settings by which the balancer places replicas and splits shards."""

    is_paused: Annotated[bool, doc("A paused balancer follows only the orders of operators.")]
    replicas: Annotated[Count, doc(SETTINGS["replicas"])]
    dead_after_s: Annotated[Count, doc(SETTINGS["dead_after_s"])]
    split_bytes: Annotated[Count, doc(SETTINGS["split_bytes"])]
    split_load: Annotated[Count, doc(SETTINGS["split_load"])]
    split_load_after_s: Annotated[Count, doc(SETTINGS["split_load_after_s"])]
    copy_bytes_per_s: Annotated[Count, doc(SETTINGS["copy_bytes_per_s"])]
    max_moves: Annotated[Count, doc(SETTINGS["max_moves"])]


class BalancerChanges(fields.Timeout):
    """A setting that is left out keeps its value."""

    is_paused: bool | None = None
    replicas: Annotated[int, Meta(ge=1, le=placement.MAX_REPLICAS)] | None = None
    dead_after_s: Setting | None = None
    split_bytes: Setting | None = None
    split_load: Setting | None = None
    split_load_after_s: Setting | None = None
    copy_bytes_per_s: Setting | None = None
    max_moves: Setting | None = None


class MoveOrder(fields.Timeout, kw_only=True):
    """Orders the balancer to move a group's replica from one node to another."""

    source: Annotated[NodeNumber, doc("The node that gives up its replica.")]
    target: Annotated[NodeNumber, doc("The node that gets one.")]


class PlacementView(StoreView):
    """Shows the placement of the replicas."""

    @endpoint("placement", "Show the replicas on each node, their sizes and loads, and the moves")
    def get(self, request: ApiRequest) -> Placement:
        return Placement.of(store.on_behalf_of(request.user).placement())


class SplitView(StoreView):
    """Orders the split of a shard."""

    required_permissions = {"PUT": OPERATE}

    @endpoint("split_shard", "Split a shard into two", errors=(504,))
    def put(self, request: ApiRequest, shard: fields.ShardName, body: fields.Timeout) -> Placement:
        user = request.user.get_username()
        return Placement.of(run_in_worker(audit.split_shard, [shard], user, Via.REST, body.timeout_ms / 1000))


class GroupMovesView(StoreView):
    """Orders the move of a replica, or cancels a move or a split."""

    required_permissions = {"POST": OPERATE, "DELETE": OPERATE}

    @endpoint("move_replica", "Move a replica to another node", errors=(504,))
    def post(self, request: ApiRequest, group: GroupName, body: MoveOrder) -> Placement:
        user = request.user.get_username()
        arguments = [group, body.source, body.target]
        return Placement.of(run_in_worker(audit.move_replica, arguments, user, Via.REST, body.timeout_ms / 1000))

    @endpoint("cancel_move", "Cancel the running move or split of a group", errors=(504,))
    def delete(self, request: ApiRequest, group: GroupName) -> Placement:
        return Placement.of(run_in_worker(audit.cancel_move, [group], request.user.get_username(), Via.REST))


class BalancerView(StoreView):
    """Shows and changes the balancer's settings."""

    required_permissions = {"GET": READ, "POST": OPERATE}

    @endpoint("balancer", "Show the balancer's settings")
    def get(self, request: ApiRequest) -> BalancerSettings:
        return copy_fields(store.on_behalf_of(request.user).placement().settings, BalancerSettings)

    @endpoint("configure_balancer", "Change the balancer's settings, or pause or resume it", errors=(504,))
    def post(self, request: ApiRequest, body: BalancerChanges) -> BalancerSettings:
        changes = {name: value for name, value in asdict(body).items() if value is not None}
        user = request.user.get_username()
        timeout = changes.pop("timeout_ms") / 1000
        view = run_in_worker(audit.configure_balancer, [changes], user, Via.REST, timeout)
        return copy_fields(view.settings, BalancerSettings)
