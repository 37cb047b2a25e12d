"""Defines the messages between a client of the Python library and a node. Each frame holds one, in MessagePack.

A message is encoded as an array of its `tag` and its fields, so their order is part of the wire format. `FromClient`
and `ToClient`, at the end, list the messages of each direction, except for RelayResponse, which only an SQL server
gets. requests.py defines most of what they carry.

Each call has a `request_id`. Answers carry it and may arrive in any order. A `single_attempt` call gets exactly one
attempt, and `AttemptStarted` leaves the gateway before that attempt's first message, so a client that loses the
connection knows which id to look up.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Any

import msgspec

from txstore.errors import ErrorInfo
from txstore.protocol import relay, requests
from txstore.protocol.feed import Changes
from txstore.protocol.placement import BalancerOrder, PlacementView
from txstore.protocol.roles import ADMIN, AccessSummary, RolesVersion
from txstore.protocol.samples import Sample
from txstore.protocol.totals import StatementsReset
from txstore.protocol.versions import VersionScan, VersionsPage
from txstore.protocol.visibility import Visibility
from txstore.protocol.workload import TxnSearch, Workload


class ClientMessage(msgspec.Struct, array_like=True, kw_only=True):
    """The base of every message from a client. `user` is the user that it acts for, or 0 for the client itself.

    A server passes on the `origin` of its own caller. The nodes ignore that of an application.
    """

    user: int = 0
    origin: requests.Origin | None = None


class ExecuteRequest(ClientMessage, array_like=True, tag=1):
    """Runs a one-shot request. The node answers with ExecuteResponse or ErrorResponse, after AttemptStarted if
    `single_attempt`. A retry keeps its priority by passing the first attempt's `priority`, from
    ErrorInfo.detail["age"]."""

    request_id: int
    request: requests.Request
    single_attempt: bool = False
    priority: str = ""


class AttemptStarted(msgspec.Struct, array_like=True, tag=2):
    """Tells the client the transaction `id` of a `single_attempt` request, before that attempt can commit."""

    request_id: int
    id: str


class NodeList(msgspec.Struct, array_like=True, frozen=True):
    """Lists the cluster's nodes as of this `slot` in the log of `s0`, the shard of the catalog.

    `addresses` maps each node's number to its host and port. Those that are `leaving` should get no new work. The list
    comes with the first ExecuteResponse or ChangesResponse on a connection, and with the next one after a change.
    """

    slot: int
    addresses: dict[int, tuple[str, int]]
    leaving: tuple[int, ...] = ()


class ExecuteResponse(msgspec.Struct, array_like=True, tag=3):
    """Answers an ExecuteRequest, or the COMMIT of a TxnRequest.

    `gateway` recommends a node for the next calls, or is 0 if the clients should spread.
    """

    request_id: int
    reply: requests.Reply
    gateway: int = 0
    nodes: NodeList | None = None


class ErrorResponse(msgspec.Struct, array_like=True, tag=4):
    """Answers any request that has failed."""

    request_id: int
    error: ErrorInfo


class BeginRequest(ClientMessage, array_like=True, tag=9):
    """Opens an interactive transaction without locking anything. The answer is BeginResponse or ErrorResponse. See
    ExecuteRequest for `priority`."""

    request_id: int
    priority: str = ""


class BeginResponse(msgspec.Struct, array_like=True, tag=10):
    """Answers a BeginRequest with the id and the limits of the new transaction."""

    request_id: int
    info: requests.OpenTxnInfo
    priority: str = ""  # for a retry, in case the transaction ends without an error that carries it


class TxnOp(IntEnum):
    """An operation in an open transaction. TxnRequest explains each one."""

    RUN = 0
    COMMIT = 1
    ROLLBACK = 2
    SAVEPOINT = 3
    ROLLBACK_TO = 4
    WAIT = 5


class _TxnOptions(ClientMessage, array_like=True, kw_only=True):
    """Holds those fields of TxnRequest that follow `user` on the wire.

    msgspec puts keyword-only fields last, and `user` is one. As ordinary fields of TxnRequest, these would change its
    position.
    """

    lock_timeout_ms: int = 0  # limits each wait of the deferred checks of COMMIT, unless it is 0
    held_locks: list[str] = []  # as in a Request
    wait: requests.NamedLockWait | None = None


class TxnRequest(_TxnOptions, array_like=True, tag=11):
    """Acts in an open transaction, through any node. A call is refused while another one is running.

    RUN runs the `statements` atomically, SAVEPOINT creates the savepoint `name`, and ROLLBACK_TO rolls back to it.
    COMMIT first runs the `statements` as `Request.conditions`. The answer is ExecuteResponse for COMMIT, TxnResponse
    for the other ops, or ErrorResponse. A caller may number its calls from 1 in `seq`; a repeat of the last number then
    gets the same answer.

    WAIT tells the deadlock detector that the client waits for the named lock in `wait`, until its next call. The result
    has a `row_count` of 1 if the client should pass the lock's other waiters, because that resolves a deadlock.
    """

    request_id: int
    id: str
    op: int  # a TxnOp; any other number is decoded too, so that the node can answer it with an error
    seq: int = 0
    statements: list[requests.Statement] = []
    name: str = ""
    timeout_ms: int = 10_000


class TxnResponse(msgspec.Struct, array_like=True, tag=12):
    """Answers a TxnRequest other than COMMIT, with one result per statement."""

    request_id: int
    results: list[requests.Result] = []


class TxnLookupRequest(ClientMessage, array_like=True, tag=5):
    """Asks any node for the status of an id or idempotency key. The answer is TxnLookupResponse or ErrorResponse. After
    a `fence`, the transaction has committed or never will. For a key, `since` is 0 or a timestamp from before its first
    use; the status is then *expired* if its record may have been deleted."""

    request_id: int
    id: str
    fence: bool = False
    timeout_ms: int = 10_000
    since: int = 0


class TxnLookupResponse(msgspec.Struct, array_like=True, tag=6):
    """Answers a TxnLookupRequest."""

    request_id: int
    status: requests.TxnStatus


class StatusRequest(ClientMessage, array_like=True, tag=7):
    """Asks for the node's status, or with `wide` for that of all nodes. The answer is StatusResponse."""

    request_id: int
    wide: bool = False


class StatusResponse(msgspec.Struct, array_like=True, tag=8):
    """Answers a StatusRequest. `status` is a plain dictionary, whose shape nodes/reports/status.py defines."""

    request_id: int
    status: dict[str, Any]


class MetricsRequest(ClientMessage, array_like=True, tag=50):
    """Asks for the samples of all nodes that answer. The answer is MetricsResponse."""

    request_id: int


class MetricsResponse(msgspec.Struct, array_like=True, tag=51):
    """Answers a MetricsRequest."""

    request_id: int
    samples: list[Sample]


class TransactionsRequest(ClientMessage, array_like=True, tag=20):
    """Asks for a page of the transactions that all nodes remember. `filter` is one of
    txstore.protocol.requests.FILTERS, and `after` is the `next` of the previous page. The answer is
    TransactionsResponse or ErrorResponse."""

    request_id: int
    filter: str
    limit: int
    after: str = ""


class TransactionSearchRequest(TransactionsRequest, array_like=True, kw_only=True, tag=145):
    """Works like TransactionsRequest, but asks only for the transactions that match `search`."""

    search: TxnSearch


class TransactionsResponse(msgspec.Struct, array_like=True, tag=21):
    """Answers a TransactionsRequest or a TransactionSearchRequest."""

    request_id: int
    page: requests.TxnSummaryPage


class TraceRequest(ClientMessage, array_like=True, tag=22):
    """Asks for a transaction's status and its steps on all nodes. The answer is TraceResponse or ErrorResponse."""

    request_id: int
    id: str


class TraceResponse(msgspec.Struct, array_like=True, tag=23):
    """Answers a TraceRequest."""

    request_id: int
    trace: requests.Trace


class AnnotateRequest(ClientMessage, array_like=True, tag=24):
    """Adds annotations to traces (nodes/reports/trace_annotations.py), and is safe to repeat. The answer is
    AnnotateResponse or ErrorResponse."""

    request_id: int
    annotations: list[requests.TraceAnnotation]


class AnnotateResponse(msgspec.Struct, array_like=True, tag=25):
    """Confirms an AnnotateRequest."""

    request_id: int


class CommitsRequest(ClientMessage, array_like=True, tag=60):
    """Asks for the commits of the group `commit_group` with timestamps from `first_ts` to `last_ts`. `after` is the
    `next` of the previous page. The answer is CommitsResponse or ErrorResponse."""

    request_id: int
    commit_group: str
    first_ts: int
    last_ts: int
    after: str = ""


class CommitsResponse(msgspec.Struct, array_like=True, tag=61):
    """Answers a CommitsRequest."""

    request_id: int
    page: requests.CommitsPage


class TablesRequest(ClientMessage, array_like=True, tag=30):
    """Asks for the table `name`, or else for up to `limit` tables after `after`, in bytewise order of their names. The
    answer is ErrorResponse, or TablesResponse from a catalog at least as new as the request."""

    request_id: int
    name: str = ""
    after: str = ""
    limit: int = 100
    timeout_ms: int = 10_000
    database: str = requests.DEFAULT_DATABASE


class TablesResponse(msgspec.Struct, array_like=True, tag=31):
    """Answers a TablesRequest."""

    request_id: int
    tables: list[requests.TableInfo]


class DefinitionsRequest(ClientMessage, array_like=True, tag=38):
    """Asks for the next objects of the schema whose ids are above `after`. It is answered like TablesRequest."""

    request_id: int
    after: int = 0
    timeout_ms: int = 10_000


class DatabasesRequest(ClientMessage, array_like=True, tag=260):
    """Asks for the database `name`, or else for all. It is answered like TablesRequest."""

    request_id: int
    name: str = ""
    timeout_ms: int = 10_000


class DatabasesResponse(msgspec.Struct, array_like=True, tag=261):
    """Answers a DatabasesRequest."""

    request_id: int
    databases: list[requests.DatabaseInfo]


class DefinitionsResponse(msgspec.Struct, array_like=True, tag=39):
    """Answers a DefinitionsRequest."""

    request_id: int
    definitions: list[requests.SchemaObject]


class AccessRequest(ClientMessage, array_like=True, tag=274):
    """Asks what the `roles` own or were granted. It is answered like TablesRequest."""

    request_id: int
    roles: list[int]
    timeout_ms: int


class AccessResponse(msgspec.Struct, array_like=True, tag=275):
    """Answers an AccessRequest."""

    request_id: int
    summary: AccessSummary


class VisibilityRequest(ClientMessage, array_like=True, tag=370):
    """Asks of which databases the user may see the statements. The answer is VisibilityResponse or ErrorResponse."""

    request_id: int


class VisibilityResponse(msgspec.Struct, array_like=True, tag=371):
    """Answers a VisibilityRequest."""

    request_id: int
    visibility: Visibility


class RolesRequest(ClientMessage, array_like=True, tag=276):
    """Asks which list of roles the nodes have. It is answered like TablesRequest."""

    request_id: int
    timeout_ms: int


class RolesResponse(msgspec.Struct, array_like=True, tag=277):
    """Answers a RolesRequest."""

    request_id: int
    roles: RolesVersion


class ChangesRequest(ClientMessage, array_like=True, tag=202):
    """Asks for a page of a table's changes (txstore/client/feeds.py). The answer is ChangesResponse or
    ErrorResponse."""

    request_id: int
    table: str
    after: str
    until: str
    limit: int
    wait_ms: int
    timeout_ms: int
    database: str = requests.DEFAULT_DATABASE
    role_id: int = ADMIN  # a node sets this for an application


class ChangesResponse(msgspec.Struct, array_like=True, tag=203):
    """Answers a ChangesRequest."""

    request_id: int
    page: Changes
    nodes: NodeList | None = None


class VersionsRequest(ClientMessage, array_like=True, tag=207):
    """Asks for a page of a backup. Only user 0 may. The answer is VersionsResponse or ErrorResponse."""

    request_id: int
    scan: VersionScan
    timeout_ms: int


class VersionsResponse(msgspec.Struct, array_like=True, tag=208):
    """Answers a VersionsRequest."""

    request_id: int
    page: VersionsPage


class ShardsRequest(ClientMessage, array_like=True, tag=32):
    """Asks for all shards, in the order of their numbers. The answer is ShardsResponse or ErrorResponse."""

    request_id: int


class ShardsResponse(msgspec.Struct, array_like=True, tag=33):
    """Answers a ShardsRequest."""

    request_id: int
    shards: list[requests.ShardInfo]


class TransferLeaderRequest(ClientMessage, array_like=True, tag=34):
    """Makes node `to` the leader, and is safe to repeat. The answer is TransferLeaderResponse once it leads, or
    ErrorResponse."""

    request_id: int
    group: str
    to: int
    timeout_ms: int = 10_000


class TransferLeaderResponse(msgspec.Struct, array_like=True, tag=35):
    """Answers a TransferLeaderRequest, once the chosen node leads the group."""

    request_id: int
    leadership: requests.Leadership


class ChangeNodesRequest(ClientMessage, array_like=True, tag=36):
    """Carries an operator's command to "add" a joining `node`, "remove" one, or "replace" it with `successor`. It is
    safe to repeat. The answer is ChangeNodesResponse once it is recorded, or ErrorResponse."""

    request_id: int
    action: str
    node: int
    successor: int = 0
    fewer_replicas: bool = False
    timeout_ms: int = 10_000


class ChangeNodesResponse(msgspec.Struct, array_like=True, tag=37):
    """Answers a ChangeNodesRequest with the nodes that are leaving or have left."""

    request_id: int
    nodes: requests.NodeRemovals


class PlacementRequest(ClientMessage, array_like=True, tag=245):
    """Asks the balancer for its view. The answer is PlacementResponse or ErrorResponse."""

    request_id: int
    timeout_ms: int


class BalancerOrderRequest(ClientMessage, array_like=True, tag=246):
    """Carries an operator's order, and is safe to repeat. The answer is PlacementResponse once it is recorded, or
    ErrorResponse."""

    request_id: int
    order: BalancerOrder
    timeout_ms: int


class PlacementResponse(msgspec.Struct, array_like=True, tag=247):
    """Answers a PlacementRequest or a BalancerOrderRequest."""

    request_id: int
    view: PlacementView


class ActivityRequest(ClientMessage, array_like=True, tag=140):
    """Asks for the running requests and the open transactions, with their locks. The answer is WorkloadResponse.

    With `table_locks`, it asks only for the locks, of many more transactions, and by table instead of by key.
    """

    request_id: int
    table_locks: bool = False


class StatisticsRequest(ClientMessage, array_like=True, tag=141):
    """Asks for the recent statistics of statements. The answer is WorkloadResponse.

    `after` maps each node to the number of the last period that the client has.
    """

    request_id: int
    after: dict[int, int]


class TotalsRequest(ClientMessage, array_like=True, tag=149):
    """Asks for the cumulative counters, after a `reset` if it has one. The answer is WorkloadResponse."""

    request_id: int
    reset: StatementsReset | None = None


class TableSizesRequest(ClientMessage, array_like=True, tag=142):
    """Asks for the size of each table on each shard. The answer is WorkloadResponse.

    If it `is_fresh`, the shards measure again even if they have just done so, as far as they can afford that.
    """

    request_id: int
    is_fresh: bool = False


class CancelRequest(ClientMessage, array_like=True, tag=143):
    """Stops the one-shot request with this id. The answer, a WorkloadResponse, lists it if it was running.

    A write may still commit, so the caller must also fence it (TxnLookupRequest).
    """

    request_id: int
    id: str


class WorkloadResponse(msgspec.Struct, array_like=True, tag=144):
    """Answers any `WorkloadRequest` with the merged answers of all nodes."""

    request_id: int
    workload: Workload


class RelayRequest(ClientMessage, array_like=True, tag=300):
    """Carries a batch from an SQL server (relay.py)."""

    request_id: int
    items: list[relay.ToNode]


class RelayResponse(msgspec.Struct, array_like=True, tag=301):
    """Carries a batch from a node to an SQL server (relay.py). It answers no particular request, so it has no id."""

    items: list[relay.FromNode]
    nodes: NodeList | None = None


WorkloadRequest = ActivityRequest | StatisticsRequest | TotalsRequest | TableSizesRequest | CancelRequest
"""A node passes these on to all other nodes, and merges their answers (nodes/reports/workload.py)."""

FromClient = (
    ExecuteRequest | BeginRequest | TxnRequest | TxnLookupRequest | StatusRequest | TransactionsRequest | TraceRequest
    | TablesRequest | ShardsRequest | TransferLeaderRequest | ChangeNodesRequest | AnnotateRequest | CommitsRequest
    | MetricsRequest | WorkloadRequest | TransactionSearchRequest | DatabasesRequest
    | DefinitionsRequest | ChangesRequest | PlacementRequest | BalancerOrderRequest
    | VersionsRequest | AccessRequest | RolesRequest | VisibilityRequest | RelayRequest
)  # fmt: skip
ToClient = (
    AttemptStarted | ExecuteResponse | BeginResponse | TxnResponse | ErrorResponse | TxnLookupResponse | StatusResponse
    | TransactionsResponse | TraceResponse | TablesResponse | ShardsResponse | TransferLeaderResponse
    | ChangeNodesResponse | AnnotateResponse | CommitsResponse | MetricsResponse | WorkloadResponse
    | DatabasesResponse | PlacementResponse
    | DefinitionsResponse | ChangesResponse | VersionsResponse | AccessResponse | RolesResponse
    | VisibilityResponse
)  # fmt: skip
