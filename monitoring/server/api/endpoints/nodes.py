"""Lists, adds, removes and replaces nodes.

The cluster has recorded a command by the time it answers. The groups then move in the background, and GET shows their
progress. Repeating a command changes nothing. The Celery worker runs each command, as a function of
monitoring/server/operations/audit.py, and the view waits for its result.
"""

from typing import Annotated, Self

from msgspec import Struct

from monitoring.server import store
from monitoring.server.api import choices, fields
from monitoring.server.api.base import ApiRequest, StoreView, endpoint
from monitoring.server.api.fields import Input, NodeNumber, doc
from monitoring.server.models import OPERATE, Via
from monitoring.server.operations import audit, members
from monitoring.server.operations.tasks import run_in_worker
from txstore.protocol import requests


@fields.schema_name("NodeOrder")
class MembershipReply(Struct):
    """The state that the cluster has recorded for the node. Its groups move in the background."""

    node: NodeNumber
    state: Annotated[choices.NodeState, doc("A waiting node has asked to join.")]
    successor: Annotated[NodeNumber | None, doc("The replacement of a leaving node; null for any node with room.")]

    @classmethod
    def of(cls, nodes: requests.NodeRemovals, node: int) -> Self:
        if node in nodes.removed:
            state = members.Membership.GONE
        elif node in nodes.leaving:
            state = members.Membership.LEAVING
        else:
            state = members.Membership.MEMBER
        return cls(node, state, nodes.leaving.get(node) or None)


class Member(MembershipReply):
    """A node that belongs to the cluster, has asked to join it, or has left it."""

    address: str | None
    up: bool
    ready: Annotated[bool, doc("The node takes requests.")]
    groups: Annotated[list[str], doc("The groups that have a replica on the node.")]


class Nodes(Struct):
    """All nodes that the cluster knows."""

    results: list[Member]


class Successor(fields.Timeout, kw_only=True):
    """Names the node that replaces another."""

    node: Annotated[NodeNumber, doc("The member that takes over the replicas.")]


class Removal(Input):
    """The options for removing a node."""

    fewer_replicas: Annotated[bool, doc("Remove the node even if too few remain for all replicas.")] = False


class NodesView(StoreView):
    """Lists the nodes."""

    @endpoint("nodes", "List the members, and the nodes that are joining, leaving or gone")
    def get(self, request: ApiRequest) -> Nodes:
        status = store.on_behalf_of(request.user).status(wide=True)
        return Nodes([fields.copy_fields(member, Member) for member in members.members(status)])


class NodeView(StoreView):
    """Adds or removes one node."""

    required_permissions = {"PUT": OPERATE, "DELETE": OPERATE}

    @endpoint("add_node", "Add a node that has asked to join", errors=(504,))
    def put(self, request: ApiRequest, node: NodeNumber, body: fields.Timeout) -> MembershipReply:
        nodes = run_in_worker(audit.add_node, [node], request.user.get_username(), Via.REST, body.timeout_ms / 1000)
        return MembershipReply.of(nodes, node)

    @endpoint("remove_node", "Remove a node; other nodes take over its replicas", errors=(504,))
    def delete(self, request: ApiRequest, node: NodeNumber, query: Removal) -> MembershipReply:
        nodes = run_in_worker(audit.remove_node, [node, query.fewer_replicas], request.user.get_username(), Via.REST)
        return MembershipReply.of(nodes, node)


class SuccessorView(StoreView):
    """Replaces one node with another."""

    required_permissions = {"PUT": OPERATE}

    @endpoint("replace_node", "Replace a node, dead or alive, with another member", errors=(504,))
    def put(self, request: ApiRequest, node: NodeNumber, body: Successor) -> MembershipReply:
        user = request.user.get_username()
        nodes = run_in_worker(audit.replace_node, [node, body.node], user, Via.REST, body.timeout_ms / 1000)
        return MembershipReply.of(nodes, node)


class RemovalView(StoreView):
    """Cancels the removal or replacement of a node."""

    required_permissions = {"DELETE": OPERATE}

    @endpoint("cancel_removal", "Cancel the removal or replacement of a node", errors=(504,))
    def delete(self, request: ApiRequest, node: NodeNumber) -> MembershipReply:
        nodes = run_in_worker(audit.cancel_removal, [node], request.user.get_username(), Via.REST)
        return MembershipReply.of(nodes, node)
