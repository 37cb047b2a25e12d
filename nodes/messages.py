"""Defines the union of all messages between nodes, and the union of all journal records.

It also defines the messages and records that belong to no protocol in nodes/core/. Most are requests to a node,
whose `request_id` the response repeats.

A frame between nodes is a list of (target code, message). The code says who gets the message: a replica
(`ids.group_code`), the node's gateway (GATEWAY_CODE), or the node itself (NODE_CODE).
"""

from __future__ import annotations

import logging
import typing
from typing import Any

import msgspec

from nodes.core import bootstrap, consistency_check, snapshot_transfer
from nodes.core.balancer.messages import NodeReport
from nodes.core.membership import ClusterMembership, Members, MembershipCommand, ReplicaRemoved
from nodes.core.paxos import messages as paxos
from nodes.core.raft import messages as raft
from nodes.core.txn import messages as txn
from nodes.sql.gather.estimates import TableStatistics
from txstore.errors import ErrorInfo
from txstore.protocol.codec import Codec
from txstore.protocol.frames import MAX_NODE_BYTES
from txstore.protocol.ids import group_code
from txstore.protocol.messages import FromClient, ToClient, TxnRequest, WorkloadRequest, WorkloadResponse
from txstore.protocol.placement import BalancerOrder, PlacementView
from txstore.protocol.requests import (
    CommitsPage,
    DecisionInfo,
    PageRequest,
    Reply,
    Result,
    TraceStep,
    TxnState,
    TxnSummary,
)
from txstore.protocol.samples import Sample
from txstore.protocol.visibility import EVERYTHING, Visibility
from txstore.protocol.workload import TxnSearch

_log = logging.getLogger("txstore.node")

GATEWAY_CODE = 0xFFFF
NODE_CODE = 0xFFFE


class FormatMarker(msgspec.Struct, array_like=True, frozen=True, tag=360):
    """Marks a journal as having the formats of 0.6.0. Older code does not know the tag, so it refuses the data.

    `upgraded_040_ts` is the time at which the node has taken over the data from 0.4.0, or 0.
    """

    upgraded_040_ts: int = 0


class FormatMarker050(msgspec.Struct, array_like=True, frozen=True, tag=299):
    """Marks a journal of version 0.5.0, which this version opens in place."""


class FormatMarker040(msgspec.Struct, array_like=True, frozen=True, tag=290):
    """Marks a journal of version 0.4.0, which this version opens in place."""


class ObsoleteFormatMarker(msgspec.Struct, array_like=True, frozen=True, tag=69):
    """Marks the format of a version before 0.4.0, and is ignored. A journal that 0.4.0 has taken over from an earlier
    version may still have this record.
    """

    step: int = 2


class SegmentBoundary(msgspec.Struct, array_like=True, frozen=True):
    """Says that the journal's segments before `segment` hold no log entry above `slots`, which are by group code."""

    segment: int
    slots: dict[int, int]


class SegmentBoundaries(msgspec.Struct, array_like=True, frozen=True, tag=194):
    """This journal record lists all known boundaries, oldest first. It replaces earlier ones."""

    boundaries: list[SegmentBoundary]


class RecoveryPoint(msgspec.Struct, array_like=True, frozen=True, tag=198):
    """This journal record says how complete the node's replicas are, so that the cluster can be rebuilt from them
    (docs/how-to/lost-majority.md). It replaces earlier ones.

    The node's logs are chosen up to `slots` (by group), and these entries contain every commit of the group at or below
    its timestamp in `closed`. `ts` is the lowest of these among the live groups. `splits` has the timestamps at which
    shards have split.
    """

    ts: int = 0
    slots: dict[str, int] = {}
    splits: dict[int, int] = {}
    closed: dict[str, int] = {}  # 0.4.0 did not record these, and `ts` was valid for all groups

    def closed_ts(self, group: str) -> int:
        """Returns the timestamp up to which the node has every commit of the group, or 0."""
        if group not in self.slots:
            return 0
        ts = self.closed.get(group, self.ts)
        return min(ts, self.splits.get(group_code(group), ts))


class LogReset(msgspec.Struct, array_like=True, frozen=True, tag=195):
    """This journal record starts a rewrite of a group's log. The group's earlier records are void, and may be
    incomplete because their segments were deleted."""


class NodeStatusRequest(msgspec.Struct, array_like=True, tag=65):
    """Asks another node for its status (nodes/reports/status.py)."""

    request_id: int


class NodeStatusResponse(msgspec.Struct, array_like=True, tag=66):
    """Answers a NodeStatusRequest."""

    request_id: int
    status: dict[str, Any]


class NodeMetricsRequest(msgspec.Struct, array_like=True, tag=67):
    """Asks another node for its samples (nodes/reports/metrics.py)."""

    request_id: int


class NodeMetricsResponse(msgspec.Struct, array_like=True, tag=68):
    """Answers a NodeMetricsRequest."""

    request_id: int
    samples: list[Sample]


class NodeTransactionsRequest(msgspec.Struct, array_like=True, tag=70):
    """Asks another node for its recorded or in-doubt transactions (nodes/reports/transactions.py)."""

    request_id: int
    filter: str
    limit: int
    after: str
    search: TxnSearch | None = None
    visibility: Visibility = EVERYTHING


class NodeTransactionsResponse(msgspec.Struct, array_like=True, tag=71):
    """Answers a NodeTransactionsRequest. It holds one transaction more than `limit` if more follow. The node's records
    are complete since the time `since_us`.
    """

    request_id: int
    transactions: list[TxnSummary]
    since_us: int


class NodeTraceRequest(msgspec.Struct, array_like=True, tag=72):
    """Asks another node for its steps of a transaction."""

    request_id: int
    txn: bytes


class NodeTraceResponse(msgspec.Struct, array_like=True, tag=73):
    """Answers a NodeTraceRequest with the steps that the node has recorded, and its summary of the transaction if it
    has one. The node's records are complete since the time `since_us`.
    """

    request_id: int
    transaction: TxnSummary | None
    steps: list[TraceStep]
    since_us: int


class NodeInDoubtRequest(msgspec.Struct, array_like=True, tag=87):
    """Asks another node what it knows about these transactions in doubt (nodes/reports/in_doubt.py)."""

    request_id: int
    txns: list[bytes]


class InDoubtDetails(msgspec.Struct, array_like=True, frozen=True):
    """Holds what one node knows about a transaction in doubt. Its gateway knows the participating `shards`, and a
    replica of its commit group knows the `decision`.
    """

    txn: bytes
    shards: list[str]
    decision: DecisionInfo | None


class NodeInDoubtResponse(msgspec.Struct, array_like=True, tag=88):
    """Answers a NodeInDoubtRequest."""

    request_id: int
    details: list[InDoubtDetails]


class NodeCommitsRequest(msgspec.Struct, array_like=True, tag=120):
    """Asks the leader of `commit_group` for one page of its commits (nodes/reports/commits.py)."""

    request_id: int
    commit_group: str
    first_ts: int
    last_ts: int
    cursor: bytes


class NodeCommitsResponse(msgspec.Struct, array_like=True, tag=121):
    """Answers a NodeCommitsRequest. `page` is None unless the node leads the group, which it does in `epoch`."""

    request_id: int
    epoch: int = 0
    page: CommitsPage | None = None


class MoveLeaderRequest(msgspec.Struct, array_like=True, tag=74):
    """Asks a group's leader to hand over to node `to`. The new leader answers `gateway` with MoveLeaderResponse, and so
    does a node that does not lead or refuses."""

    request_id: int
    gateway: int
    to: int


class MoveLeaderResponse(msgspec.Struct, array_like=True, tag=75):
    """Answers a MoveLeaderRequest.

    With `is_leader`, the sender is the requested leader in `epoch`. Otherwise `leader` is its hint, or 0. If the hint
    is the sender itself, `refusal` says why it will not hand over.
    """

    request_id: int
    group: str
    leader: int
    epoch: int = 0
    is_leader: bool = False
    refusal: str = ""


class MembersAnnouncement(msgspec.Struct, array_like=True, tag=76):
    """A group's leader announces to every node the members chosen at `slot`. It is the node `leader` in `epoch`.
    Other nodes pass the message on."""

    slot: int
    members: Members
    epoch: int = 0
    leader: int = 0
    # These were still the members at this chosen entry of `epoch`. A removed replica compares it with its own log.
    applied_slot: int = 0

    @property
    def version(self) -> tuple[int, int]:
        """Orders the announcements of one group."""
        return self.slot, self.epoch


class AnnouncementsRequest(msgspec.Struct, array_like=True, tag=270):
    """Asks a node for the newest announcement of every group, unless they have this `digest`."""

    digest: int


class ReannounceRequest(msgspec.Struct, array_like=True, tag=260):
    """A replica asks its group's leader to announce the members again.

    The last announcement leaves the sender out, but its log has later entries, so it may have been added again since.
    It deletes itself only after a newer announcement (nodes/replicas/placement.py).
    """


class NodeHeartbeat(msgspec.Struct, array_like=True, tag=271):
    """Stands for the heartbeats and replies of all idle shards that two nodes share. `claims` has a bit for each shard
    in which the sender leads or follows the receiver (nodes/replicas/quiescence.py).
    """

    claims: bytes


class BusyNotice(msgspec.Struct, array_like=True, tag=279):
    """Stands for the heartbeats and replies of a node whose ticks are overdue (nodes/replicas/liveness.py). It has the
    codes of the groups that the sender `leads`, and of those in which it `follows` the receiver.
    """

    leads: list[int]
    follows: list[int]


class DiskNotice(msgspec.Struct, array_like=True, frozen=True, tag=272):
    """Tells a peer why the sender's disk has no room for new rows, or that it has room again if `problem` is "".

    A disk that `is_blocked` cannot be written at all (nodes/replicas/disk_monitor.py).
    """

    problem: str
    is_blocked: bool


class NewestCommit(msgspec.Struct, array_like=True, tag=278):
    """A shard's leader tells a node without a replica of it that there is a commit at `ts`, so that the node advances
    its recovery point (nodes/replicas/recovery_points.py).
    """

    ts: int


class AdminRequest(msgspec.Struct, array_like=True, tag=77):
    """Carries an operator's `command` from a gateway to the leader of `s0`, and is repeated until it is answered.
    Without a command, it only asks for the placement view.
    """

    request_id: int
    gateway: int
    command: MembershipCommand | BalancerOrder | None


class AdminResponse(msgspec.Struct, array_like=True, tag=78):
    """Answers an AdminRequest. With `is_leader`, the chosen `membership` includes the command, or `error` refuses it.
    Otherwise `leader` is a hint.
    """

    request_id: int
    leader: int
    is_leader: bool = False
    membership: ClusterMembership = ClusterMembership()
    error: ErrorInfo | None = None
    view: PlacementView | None = None  # a MembershipCommand gets none


class ForwardRequest(msgspec.Struct, array_like=True, tag=79):
    """Forwards a client's call from `node` to the node that holds the interactive transaction. It may be repeated."""

    request_id: int
    node: int
    txn_request: TxnRequest


class ForwardResponse(msgspec.Struct, array_like=True, tag=80):
    """Answers a ForwardRequest with an error, the reply to a commit, or results."""

    request_id: int
    error: ErrorInfo | None = None
    reply: Reply | None = None
    results: list[Result] = []


class SpoolRequest(msgspec.Struct, array_like=True, tag=210):
    """Asks the node that keeps a large result for one of its pages, possibly repeatedly."""

    request_id: int
    page: PageRequest
    user: int


class SpoolResponse(msgspec.Struct, array_like=True, tag=211):
    """Answers a SpoolRequest with an encoded Result, or an error."""

    request_id: int
    result: bytes = b""
    error: ErrorInfo | None = None


class SessionsRequest(msgspec.Struct, array_like=True, tag=212):
    """Asks a gateway for its SQL sessions in a database. The gateway also ends those of the `ended_roles`."""

    request_id: int
    database: str
    ended_roles: list[int]


class SessionsResponse(msgspec.Struct, array_like=True, tag=213):
    """Answers a SessionsRequest with the role that has logged in, for each session."""

    request_id: int
    roles: list[int]


class TableSample(msgspec.Struct, array_like=True, frozen=True):
    """Holds the statistics of a `version` of a table as of the timestamp `ts`. `taken_ms` counts from 1970."""

    table_id: int
    version: int
    ts: int
    taken_ms: int
    statistics: TableStatistics


class AnalyzedRequest(msgspec.Struct, array_like=True, tag=214):
    """Gives a gateway the result of an ANALYZE, possibly repeatedly."""

    request_id: int
    sample: TableSample


class AnalyzedResponse(msgspec.Struct, array_like=True, tag=215):
    """Confirms an AnalyzedRequest."""

    request_id: int


class GatewayStatusRequest(msgspec.Struct, array_like=True, tag=85):
    """Asks the gateway that generated `txn` for its state, on behalf of `node` and possibly repeatedly. With `fenced`,
    that gateway also ends the transaction if it is open.
    """

    request_id: int
    node: int
    txn: bytes
    fenced: bool = False


class LockWaited(msgspec.Struct, array_like=True, tag=146):
    """A shard's leader reports a finished lock wait to the transaction's gateway, for its statistics."""

    txn: bytes
    statement: int
    waited_ms: int


CHANGED_NOTHING = "it changed nothing"


class GatewayStatusResponse(msgspec.Struct, array_like=True, tag=86):
    """Answers a GatewayStatusRequest.

    `state` is ACTIVE, ABORTED (the commit group said so, or no commit will ever be proposed), COMMITTED (it changed
    nothing, so there may be no other record), or UNDECIDED if the gateway does not know.
    """

    request_id: int
    state: TxnState
    reason: str = ""
    # Its commit has begun at a coordinator group, and not at one shard
    # (docs/architecture/transactions.md#two-phase-commit).
    has_two_phases: bool = False


class SplitRequest(msgspec.Struct, array_like=True, tag=240):
    """Asks a shard's leader to split it. It has no answer, and must be repeated (nodes/replicas/splitter.py)."""

    is_ordered: bool = False  # an operator waits for it


NodeRpc = (
    NodeStatusRequest | NodeStatusResponse | NodeTransactionsRequest | NodeTransactionsResponse | NodeTraceRequest
    | NodeTraceResponse | NodeInDoubtRequest | NodeInDoubtResponse | NodeCommitsRequest | NodeCommitsResponse
    | NodeMetricsRequest | NodeMetricsResponse | MoveLeaderRequest | MoveLeaderResponse | MembersAnnouncement
    | ReannounceRequest
    | AdminRequest | AdminResponse | ForwardRequest | ForwardResponse | GatewayStatusRequest | GatewayStatusResponse
    | WorkloadRequest | WorkloadResponse | LockWaited | SpoolRequest | SpoolResponse | SplitRequest
    | SessionsRequest | SessionsResponse | AnalyzedRequest | AnalyzedResponse
)  # fmt: skip
NodeMessage = (
    raft.Message
    | paxos.Message
    | txn.Message
    | snapshot_transfer.Message
    | consistency_check.Message
    | bootstrap.Message
    | NodeReport
    | AnnouncementsRequest
    | NodeHeartbeat
    | BusyNotice
    | DiskNotice
    | NewestCommit
    | NodeRpc
)
Record = (
    raft.Record | paxos.Record | bootstrap.Record | SegmentBoundaries | LogReset | ReplicaRemoved | FormatMarker
    | FormatMarker050 | FormatMarker040 | ObsoleteFormatMarker | RecoveryPoint
)  # fmt: skip

LOG_MESSAGES: frozenset[type] = frozenset(typing.get_args(raft.Message) + typing.get_args(paxos.Message))
TAKE_OVERS: frozenset[type] = frozenset((raft.TimeoutNow, paxos.TakeOver))  # these hand a leadership over
SNAPSHOT_MESSAGES: frozenset[type] = frozenset(typing.get_args(snapshot_transfer.Message))
CONSISTENCY_MESSAGES: frozenset[type] = frozenset(typing.get_args(consistency_check.Message))


peer_codec: Codec[Any] = Codec(list[tuple[int, NodeMessage]])
request_codec: Codec[Any] = Codec(FromClient)
response_codec: Codec[Any] = Codec(ToClient)


def payloads(items: list[tuple[int, Any]]) -> list[bytes]:
    """Encodes the messages for one peer, as several frames if they do not fit in one. A single message that is too
    large is logged and dropped.
    """
    payload = peer_codec.encode(items)
    if len(payload) <= MAX_NODE_BYTES:
        return [payload]
    if len(items) == 1:  # the peer would close the connection, which all groups share
        _log.error("a %s of %d bytes is not sent: it exceeds the frame limit", type(items[0][1]).__name__, len(payload))
        return []
    half = len(items) // 2
    return payloads(items[:half]) + payloads(items[half:])


encode_record = msgspec.msgpack.Encoder().encode
decode_record: Any = msgspec.msgpack.Decoder(tuple[int, Record]).decode
