"""Checks each message from a client, passes it to the gateway or the fan-out, and sends the answer.

The gateway (nodes/gateway/) runs statements and asks the leaders of groups. The fan-out (nodes/reports/fan_out.py)
collects reports from all nodes.

A connection's role comes from its certificate. Only an operator may change the cluster, and an application is held to
its rights (rights.py).
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from msgspec.structs import replace

from nodes.constants import ORACLE_GROUP
from nodes.core.membership import MembershipAction, MembershipCommand, NodeDescriptor
from nodes.core.oracle import at_ms
from nodes.gateway.authorization.ownership import ANY_USER, SYSTEM_USER, cancel_error
from nodes.gateway.gateway import Gateway
from nodes.gateway.sessions.manager import SessionManager
from nodes.gateway.tasks import Canceller, deadline_after
from nodes.messages import response_codec
from nodes.network.connection import Connection
from nodes.reports import listing, trace_annotations
from nodes.reports.fan_out import FanOut, not_bootstrapped
from nodes.reports.redaction import redacted
from nodes.resources import LoopLoad
from nodes.runtime.priority import PrioritySigner
from nodes.runtime.rights import restrict
from txstore.errors import BadRequest, ErrorInfo, Forbidden, StoreError, Unavailable, internal_error
from txstore.protocol import ids, messages
from txstore.protocol.applications import role_of
from txstore.protocol.credentials import CredentialRole
from txstore.protocol.messages import (
    AttemptStarted,
    BeginRequest,
    BeginResponse,
    CancelRequest,
    ErrorResponse,
    ExecuteRequest,
    ExecuteResponse,
    NodeList,
    TxnLookupRequest,
    TxnOp,
    TxnRequest,
    TxnResponse,
)
from txstore.protocol.relay import NodeState
from txstore.protocol.requests import OpenTxnInfo, Reply, Statement, are_values
from txstore.protocol.roles import ADMIN
from txstore.protocol.visibility import Visibility

MAX_NODES_WITH_HINT = 3  # a larger cluster recommends no gateway: the oracle's leader is its busiest node already
_TRANSACTIONAL = (ExecuteRequest, BeginRequest, TxnRequest)  # these run statements; every other message is a request
SchemaRequest = listing.CatalogRequest | messages.AccessRequest | messages.RolesRequest
ReportRequest = (
    messages.TransactionsRequest
    | messages.TraceRequest
    | messages.WorkloadRequest
    | TxnLookupRequest
    | messages.VisibilityRequest
)
REFRESH_MS = 500  # a report waits this long for the catalog
# Only operators may send these.
_ADMIN_COMMANDS = (messages.TransferLeaderRequest, messages.ChangeNodesRequest, messages.BalancerOrderRequest)


class ClientHandler:
    """Serves the messages of all clients of one node. The transport calls `receive` and `on_lost`.

    `gateway()` and `sessions()` are None until the cluster is bootstrapped. The fan-out answers requests that concern
    all nodes. `nodes()` returns the list of nodes that replies pass on to clients.
    """

    def __init__(
        self,
        priority_secret: Callable[[], bytes],
        gateway: Callable[[], Gateway | None],
        fan_out: FanOut,
        load: LoopLoad | None = None,
        nodes: Callable[[], NodeList] = lambda: NodeList(0, {}),
        sessions: Callable[[], SessionManager | None] = lambda: None,
    ) -> None:
        self._sessions = sessions
        self._nodes = nodes
        self._sent_nodes: dict[Connection, NodeList] = {}  # the last list that each connection got
        self._gateway = gateway
        self._fan_out = fan_out
        self._load = load or LoopLoad()
        self._priority_secret = priority_secret
        # The functions that stop each connection's unanswered requests, by request id.
        self._running: dict[Connection, dict[int, Canceller]] = {}

    def receive(self, connection: Connection, message: Any) -> None:
        """Handles one message. An unexpected exception in a request becomes an error reply, because a client that
        retried it would otherwise crash every node. That is safe: a request changes no state machine here, and any
        work that it queues runs in a later turn, where an exception does end the node.

        Messages that run statements get no such guard, because an attempt or session must not be left half changed. The
        gateway itself reports errors that a request, its SQL or its values cause before that point.
        """
        if type(message) is messages.RelayRequest and connection.role != CredentialRole.APPLICATION:
            self._on_relay(connection, message)
            return
        if not 0 <= message.user <= ids.MAX_USER:
            reason = f"a user is a number from 0 to {ids.MAX_USER}, not {message.user}; nothing happened"
            _send_error(connection, message.request_id, BadRequest(reason))
            return
        if connection.role == CredentialRole.OPERATOR:
            if isinstance(message, TxnRequest | TxnLookupRequest | CancelRequest) and message.user == SYSTEM_USER:
                message.user = ANY_USER  # an operator may use or end the transactions of all users
        elif isinstance(message, _ADMIN_COMMANDS):
            reason = "only operators may ask for this: it needs their credential, not that of clients; nothing happened"
            _send_error(connection, message.request_id, Forbidden(reason))
            return
        if connection.role == CredentialRole.APPLICATION:
            message.origin = None
            try:
                restrict(message, connection.certificate)
            except Forbidden as refusal:
                _send_error(connection, message.request_id, refusal)
                return
        if isinstance(message, _TRANSACTIONAL):
            self._on_transactional(connection, message)
            return
        try:
            self._on_query(connection, message)
        except Exception as error:
            _send_error(connection, message.request_id, internal_error(error))

    def on_lost(self, connection: Connection) -> None:
        """Cancels the work of a client that has disconnected."""
        self._sent_nodes.pop(connection, None)
        for stop in list(self._running.pop(connection, {}).values()):
            stop()
        if (sessions := self._sessions()) is not None:
            sessions.on_lost(connection)

    def _on_relay(self, connection: Connection, message: messages.RelayRequest) -> None:
        """Passes on a batch from an SQL server, which relays its clients' sessions (txstore/protocol/relay.py)."""
        if (sessions := self._sessions()) is None:
            _send(connection, messages.RelayResponse([NodeState()]))
        else:
            sessions.receive(connection, message.items, partial(self._send_batch, connection))

    def _send_batch(self, connection: Connection, items: list[Any]) -> None:
        connection.send_now(response_codec.encode(messages.RelayResponse(items, self._unsent_nodes(connection))))

    def _unsent_nodes(self, connection: Connection) -> NodeList | None:
        """Returns the list of nodes if this connection has not got it yet, and notes it as sent. Otherwise returns
        None.
        """
        nodes = self._nodes()
        if self._sent_nodes.get(connection) is nodes or not connection.is_open:
            return None
        self._sent_nodes[connection] = nodes
        return nodes

    def _on_transactional(self, connection: Connection, message: ExecuteRequest | BeginRequest | TxnRequest) -> None:
        gateway = self._gateway()
        if gateway is None:
            _send_error(connection, message.request_id, not_bootstrapped())
        elif isinstance(message, ExecuteRequest):
            self._on_execute(gateway, connection, message)
        elif isinstance(message, BeginRequest):
            self._on_begin(gateway, connection, message)
        else:
            self._on_txn_request(gateway, connection, message)

    def _on_query(self, connection: Connection, message: Any) -> None:
        """Dispatches a request that runs no statements."""
        if isinstance(message, messages.StatusRequest):
            response = partial(_status_response, message.user if connection.role == CredentialRole.APPLICATION else 0)
            self._fan_out.status(message.wide, self._responder(connection, message.request_id, response))
            return
        if isinstance(message, messages.MetricsRequest):
            self._fan_out.metrics(self._responder(connection, message.request_id, messages.MetricsResponse))
            return
        gateway = self._gateway()
        if gateway is None:
            _send_error(connection, message.request_id, not_bootstrapped())
        elif isinstance(message, SchemaRequest):
            self._on_schema(gateway, connection, message)
        elif isinstance(message, messages.ChangesRequest | messages.VersionsRequest):
            self._on_changes(gateway, connection, message)
        elif isinstance(message, messages.ShardsRequest):
            _send(connection, messages.ShardsResponse(message.request_id, listing.shards(gateway.host)))
        elif isinstance(message, messages.TransferLeaderRequest):
            callback = self._responder(connection, message.request_id, messages.TransferLeaderResponse)
            gateway.rpc.transfer_leader(message.group, message.to, message.timeout_ms, callback)
        elif isinstance(message, messages.ChangeNodesRequest):
            self._on_change_nodes(gateway, connection, message)
        elif isinstance(message, messages.PlacementRequest | messages.BalancerOrderRequest):
            order = message.order if isinstance(message, messages.BalancerOrderRequest) else None
            callback = self._responder(connection, message.request_id, messages.PlacementResponse)
            gateway.rpc.placement(order, message.timeout_ms, callback)
        elif isinstance(message, messages.CommitsRequest):
            self._fan_out.list_commits(
                message, self._responder(connection, message.request_id, messages.CommitsResponse)
            )
        elif isinstance(message, CancelRequest) and (refusal := cancel_error(message.id, message.user)) is not None:
            _send_error(connection, message.request_id, refusal)
        elif isinstance(message, messages.AnnotateRequest):
            _on_annotate(gateway, connection, message)
        else:
            self._on_report(gateway, connection, message)

    def _on_report(self, gateway: Gateway, connection: Connection, message: ReportRequest) -> None:
        """Answers a request whose report may quote statements, with what its user may see.

        Unless the user may see everything, this node's catalog first catches up, so that it misses no REVOKE. It waits
        only briefly, because reports matter most while the cluster has no majority.
        """
        visibility = partial(gateway.statements.authorizer.visibility, message.user, _certified_role(connection))

        def report(_: StoreError | None) -> None:
            try:
                self._report(gateway, connection, message, visibility())
            except Exception as error:  # as in `receive`
                _send_error(connection, message.request_id, internal_error(error))

        # No privilege on a database decides what a status shows, and a client may need it urgently.
        if isinstance(message, TxnLookupRequest) or visibility().is_unlimited:
            report(None)
        else:
            gateway.rpc.refresh_catalog(deadline_after(gateway.host.now, REFRESH_MS), report)

    def _report(self, gateway: Gateway, connection: Connection, message: ReportRequest, visibility: Visibility) -> None:
        def responder(response: Callable[[int, Any], messages.ToClient]) -> Callable[[Any], None]:
            respond = self._responder(connection, message.request_id, response)
            return lambda report: respond(redacted(report, message.user, visibility))

        if isinstance(message, messages.VisibilityRequest):
            _send(connection, messages.VisibilityResponse(message.request_id, visibility))
        elif isinstance(message, messages.TransactionSearchRequest):
            self._fan_out.search(message, responder(messages.TransactionsResponse), visibility)
        elif isinstance(message, messages.TransactionsRequest):
            callback = responder(messages.TransactionsResponse)
            self._fan_out.transactions(message.filter, message.limit, message.after, callback, None, visibility)
        elif isinstance(message, messages.TraceRequest):
            self._fan_out.trace(message.id, responder(messages.TraceResponse))
        elif isinstance(message, TxnLookupRequest):
            callback = responder(messages.TxnLookupResponse)
            gateway.rpc.txn_status(message.id, message.fence, message.timeout_ms, callback, message.since, message.user)
        else:
            self._fan_out.workload(message, responder(messages.WorkloadResponse))

    def _on_begin(self, gateway: Gateway, connection: Connection, message: BeginRequest) -> None:
        horizon = gateway.attempts.newest_ts - at_ms(gateway.host.constants.txn_timeout_ms)
        priority = self._priority(connection, message, horizon)
        if priority is not None:
            callback = self._responder(connection, message.request_id, self._begin_response)
            gateway.interactive.begin(message.user, priority, callback)

    def _begin_response(self, request_id: int, info: OpenTxnInfo) -> BeginResponse:
        return BeginResponse(request_id, info, self._signer().to_text(ids.priority_of(ids.from_text(info.id))))

    def _on_txn_request(self, gateway: Gateway, connection: Connection, message: TxnRequest) -> None:
        if _accept(connection, message, message.statements):
            # A commit is answered like a one-shot request.
            response = self._execute_response if message.op == TxnOp.COMMIT else TxnResponse
            callback = self._responder(connection, message.request_id, response)
            running = self._running.setdefault(connection, {})
            if not message.seq:  # a client that numbers its calls may reconnect and ask for the answer
                running[message.request_id] = lambda: gateway.interactive.abandon(message)
            gateway.interactive.handle(message, callback)

    def _on_execute(self, gateway: Gateway, connection: Connection, message: ExecuteRequest) -> None:
        """Submits a one-shot request. The client gets each attempt's id before that attempt begins."""
        priority = self._priority(connection, message)
        statements = message.request.statements + message.request.conditions
        if priority is None or not _accept(connection, message, statements):
            return

        def on_started(txn: str) -> None:
            if not connection.is_open:
                raise Unavailable("the client has gone, so nothing was begun")
            _send(connection, AttemptStarted(message.request_id, txn))

        callback = self._responder(connection, message.request_id, self._execute_response)
        running = self._running.setdefault(connection, {})
        # The gateway may answer before `submit` returns. The answer then removes this placeholder.
        running[message.request_id] = lambda: None
        stop = gateway.submit(message.request, message.user, message.single_attempt, priority, on_started, callback)
        if message.request_id in running:  # it is not over yet
            running[message.request_id] = stop

    def _on_changes(
        self, gateway: Gateway, connection: Connection, message: messages.ChangesRequest | messages.VersionsRequest
    ) -> None:
        running = self._running.setdefault(connection, {})
        # As in `_on_execute`, an immediate answer removes this placeholder.
        running[message.request_id] = lambda: None
        is_feed = isinstance(message, messages.ChangesRequest)
        response = messages.ChangesResponse if is_feed else messages.VersionsResponse
        stop = gateway.feeds.handle(message, self._responder(connection, message.request_id, response))
        if message.request_id in running:
            running[message.request_id] = stop

    def _execute_response(self, request_id: int, reply: Reply) -> ExecuteResponse:
        """Returns the response for a reply, with the gateway that the client should use next (0: any).

        A small cluster recommends the node that leads the oracle's group, because a gateway there gets timestamps and
        commit decisions without a network hop. That node stops recommending itself while its event loop is busy.
        """
        gateway = self._gateway()
        nodes = self._nodes()
        if gateway is None or len(nodes.addresses) - len(nodes.leaving) > MAX_NODES_WITH_HINT:
            return ExecuteResponse(request_id, reply)
        leader = gateway.host.leader_of(ORACLE_GROUP)
        is_busy = leader == gateway.host.node and self._load.is_high()
        return ExecuteResponse(request_id, reply, 0 if is_busy else leader)

    def _on_change_nodes(self, gateway: Gateway, connection: Connection, message: messages.ChangeNodesRequest) -> None:
        """Passes a command to add, remove or replace a node to the gateway.

        A joining node may have contacted any node, so all are first asked for its descriptor.
        """

        def submit(descriptor: NodeDescriptor | None) -> None:
            command = MembershipCommand(
                message.action, message.node, message.successor, message.fewer_replicas, descriptor
            )
            callback = self._responder(connection, message.request_id, messages.ChangeNodesResponse)
            gateway.rpc.change_nodes(command, message.timeout_ms, callback)

        if message.action == MembershipAction.ADD:
            self._fan_out.joining_node(message.node, submit)
        else:
            submit(None)

    def _on_schema(self, gateway: Gateway, connection: Connection, message: SchemaRequest) -> None:
        """Answers a request about the schema or the roles, once this node's catalog has caught up."""

        def callback(error: StoreError | None) -> None:
            try:
                if error is not None:
                    raise error
                _send(connection, _from_catalog(gateway, connection, message))
            except StoreError as failure:
                _send_error(connection, message.request_id, failure)

        gateway.rpc.refresh_catalog(deadline_after(gateway.host.now, message.timeout_ms), callback)

    def _priority(
        self, connection: Connection, message: ExecuteRequest | BeginRequest, horizon: int = 0
    ) -> bytes | None:
        """Returns the priority that the message brings from an earlier attempt (priority.py), or b"" if it has none.

        If the priority is forged, belongs to another user or is older than the timestamp `horizon`, this sends an error
        and returns None. An ExecuteRequest has no horizon, because its priority wins conflicts only until that one
        request ends.
        """
        if not message.priority:
            return b""
        try:
            priority = self._signer().from_text(message.priority)
        except ValueError:
            reason = "the age did not come from an error: send it unchanged, or leave it out"
        else:
            if message.user not in (SYSTEM_USER, ids.owner_of(priority)):
                reason = "the age belongs to another user: leave it out"
            elif ids.time_of(priority) < horizon:
                reason = "the age is older than a transaction may become: leave it out"
            else:
                return priority
        _send_error(connection, message.request_id, BadRequest(f"{reason}; nothing happened", sqlstate="22023"))
        return None

    def _responder(
        self, connection: Connection, request_id: int, make_response: Callable[[int, Any], messages.ToClient]
    ) -> Callable[[Any], None]:
        """Returns the callback that answers the request: with ErrorResponse for an error, else with `make_response`."""

        def callback(result: Any) -> None:
            self._running.get(connection, {}).pop(request_id, None)
            if isinstance(result, StoreError):
                _send(connection, ErrorResponse(request_id, self._signed(result.info)))
                return
            response = make_response(request_id, result)
            if isinstance(response, (ExecuteResponse, messages.ChangesResponse)):
                response.nodes = self._unsent_nodes(connection)
            _send(connection, response)

        return callback

    def _signer(self) -> PrioritySigner:
        return PrioritySigner(self._priority_secret())

    def _signed(self, info: ErrorInfo) -> ErrorInfo:
        """Signs the priority in an error, so that the client can send it back but cannot forge one."""
        if "age" not in info.detail:
            return info
        signed = self._signer().to_text(bytes.fromhex(info.detail["age"]))
        return replace(info, detail={**info.detail, "age": signed})


def _from_catalog(gateway: Gateway, connection: Connection, message: SchemaRequest) -> Any:
    """Returns the response to a request about the schema or the roles. Raises StoreError, such as Forbidden.

    Whoever may connect to a database sees its schema.
    """
    authorizer = gateway.statements.authorizer
    role = _certified_role(connection)
    if isinstance(message, messages.AccessRequest):
        return messages.AccessResponse(message.request_id, authorizer.summary(message.roles))
    if isinstance(message, messages.RolesRequest):
        return messages.RolesResponse(message.request_id, authorizer.roles_version())
    # txstore's Python package keeps the decisions of distributed transactions in this table. It needs no privilege on
    # the database, because rights.py checks which applications may ask for it.
    if isinstance(message, messages.TablesRequest) and message.name != "txstore_decisions":
        authorizer.connect(message.user, role, message.database)
    if isinstance(message, messages.DefinitionsRequest) and not authorizer.reads_all(message.user, role):
        raise Forbidden("only those who may read all tables get the definitions of all databases; nothing happened")
    return listing.answer(gateway.catalog, message, authorizer.visibility(message.user, role))


def _certified_role(connection: Connection) -> int:
    """Returns the role that an application's credential names. That of any other client follows from its user."""
    return role_of(connection.certificate.rights) if connection.role == CredentialRole.APPLICATION else ADMIN


def _status_response(application: int, request_id: int, status: dict[str, Any]) -> messages.StatusResponse:
    """Returns the response for a status. An application also learns its user number, which is 0 for other clients."""
    return messages.StatusResponse(request_id, {**status, "user": application} if application else status)


def _on_annotate(gateway: Gateway, connection: Connection, message: messages.AnnotateRequest) -> None:
    host = gateway.host
    try:
        host.trace.annotate(trace_annotations.steps_of(message.annotations, host.cluster_id, message.user))
    except StoreError as error:
        _send_error(connection, message.request_id, error)
    else:
        _send(connection, messages.AnnotateResponse(message.request_id))


def _accept(connection: Connection, message: ExecuteRequest | TxnRequest, statements: list[Statement]) -> bool:
    """Gives the message's statements their origin, and validates them.

    It sends an error and returns False if a parameter is not a plain value. Nested lists could crash the node that
    encodes them again. Measured: 0.35 µs per statement with parameters, half the cost of decoding it.
    """
    origin = message.origin or connection.origin
    for index, statement in enumerate(statements):
        statement.origin = origin
        params = statement.params
        if params and not are_values(params.values() if isinstance(params, dict) else params):
            reason = "a parameter is of a type that no column has; nothing happened"
            _send_error(connection, message.request_id, BadRequest(reason, sqlstate="22P02", statement=index))
            return False
    return True


def _send(connection: Connection, message: Any) -> None:
    connection.send(response_codec.encode(message))


def _send_error(connection: Connection, request_id: int, error: StoreError) -> None:
    _send(connection, ErrorResponse(request_id, error.info))
