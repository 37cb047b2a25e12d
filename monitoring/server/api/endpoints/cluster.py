"""Shows the cluster's status and its shards, and moves the leader of a group.

The move is an operator's command, so the Celery worker runs it (`run_in_worker`).
"""

from typing import Annotated, Any, Literal, cast

from msgspec import Struct

from monitoring.server import store
from monitoring.server.api import fields
from monitoring.server.api.base import ApiRequest, StoreView, endpoint
from monitoring.server.api.fields import Count, NodeNumber, Page, PageQuery, doc, matching
from monitoring.server.models import OPERATE, Via
from monitoring.server.operations import audit
from monitoring.server.operations.tasks import run_in_worker

GroupName = Annotated[str, matching("[cs][0-9]+")]


class Replica(Struct):
    """A group's member on one node, and how far it has got in the group's log."""

    node: NodeNumber
    role: Literal["leader", "candidate", "follower", "building", "stopped"]
    applied_slot: Count
    chosen_slot: Count
    last_slot: Count
    lag: Count
    stopped: str


class Group(Struct):
    """A replicated log with its replicas. It belongs to a shard or to a coordinator."""

    group: GroupName
    kind: Literal["coordinator", "shard"]
    leader: int | None
    epoch: Count
    members: Annotated[list[NodeNumber], doc("The voters.")]
    learners: list[NodeNumber]
    compared_ago_ms: Annotated[int | None, doc("The time since the replicas last compared some rows.")]
    whole_compared_ago_ms: Annotated[int | None, doc("The time since they finished comparing all rows.")]
    replicas: list[Replica]
    retired: Annotated[bool, doc("The shard has split, and will be deleted.")] = False
    split_waiting_ms: Annotated[int | None, doc("The time for which its split has waited for transactions.")] = None


class Node(Struct):
    """A node of the cluster, as the answering node sees it."""

    node: NodeNumber
    name: str
    address: str
    up: bool
    ready: Annotated[bool | None, doc("The node takes requests.")]
    error: str
    version: Annotated[str | None, doc("The version of txstore that the node runs.")] = None


class InDoubt(Struct):
    """The transactions that a shard has prepared without having heard their outcome."""

    count: Count
    oldest_ms: Count


class Cluster(Struct):  # nodes/reports/status.py produces it as a dictionary; these are its stable fields
    """The view of one node, including what the other nodes reported to it within a second."""

    node: NodeNumber
    cluster_id: str
    waiting: Annotated[list[list[Any]], doc("Number, address and incarnation of each node that asks to join.")]
    leaving: Annotated[list[list[Count]], doc("Each leaving node and its successor; 0 means any node with room.")]
    gone: list[NodeNumber]
    nodes: list[Node]
    groups: list[Group]
    in_doubt: InDoubt
    aborts: Annotated[dict[str, Count], doc("Aborted attempts by cause, since the nodes started.")]


class Slots(Struct):
    """A range of hash slots, from `first` to `last`. The hash of a row's shard key chooses its slot."""

    first: Count
    last: Count


class Shard(Struct):
    """A shard holds the rows of its hash slots. The system shard has no slots."""

    name: fields.ShardName
    kind: Literal["system", "user"]
    slots: list[Slots]
    members: Annotated[list[NodeNumber], doc("The nodes that hold a replica.")]
    leader: Annotated[int | None, doc("The leader, as far as the answering node knows.")]


class Shards(Page[Shard]):
    """One page of the shards."""


class ShardQuery(PageQuery):
    """Asks for one page of the shards."""

    after: fields.ShardName = ""


class Leader(fields.Timeout, kw_only=True):
    """Names the node that should lead a group."""

    node: Annotated[NodeNumber, doc("The new leader.")]


class Leadership(Struct):
    """The leader that a group has after the transfer."""

    group: GroupName
    leader: NodeNumber
    epoch: Annotated[Count, doc("The leader's term or ballot.")]


class ClusterView(StoreView):
    """Shows the status of the whole cluster."""

    @endpoint("cluster", "Show nodes, groups, leaders, lag and in-doubt transactions")
    def get(self, request: ApiRequest) -> Cluster:
        # `Cluster` only documents the status, which is passed on as the nodes have sent it.
        return cast("Cluster", store.on_behalf_of(request.user).status(wide=True))


class ShardsView(StoreView):
    """Lists the shards."""

    @endpoint("shards", "List the shards in the order of their numbers")
    def get(self, request: ApiRequest, query: ShardQuery) -> Shards:
        # The names are compared by their numbers, so that s10 comes after s9.
        shards = [
            fields.copy_fields(
                shard, Shard, kind="user" if shard.slots else "system", slots=[Slots(*bounds) for bounds in shard.slots]
            )
            for shard in store.on_behalf_of(request.user).shards()
            if not query.after or int(shard.name[1:]) > int(query.after[1:])
        ]
        return Shards.of(request.path, query, shards, lambda shard: shard.name)


class LeaderView(StoreView):
    """Transfers the leadership of a group."""

    required_permissions = {"PUT": OPERATE}

    @endpoint("transfer_leader", "Make a node the leader of a group", errors=(504,))
    def put(self, request: ApiRequest, group: GroupName, body: Leader) -> Leadership:
        user = request.user.get_username()
        timeout = body.timeout_ms / 1000
        leadership = run_in_worker(audit.transfer_leader, [group, body.node], user, Via.REST, timeout)
        return fields.copy_fields(leadership, Leadership)
