"""Defines what the gateway needs from its node. nodes/replicas/driver.py implements it."""

from __future__ import annotations

import random
from collections.abc import Callable, Container
from typing import Any, Protocol

import msgspec

from nodes.constants import Constants
from nodes.core.oracle import Witnesses
from nodes.core.replicated_log import LogPosition
from nodes.core.trace_events import TraceEvent
from nodes.core.txn.messages import ReadIndexResponse
from nodes.core.work import Work, WorkCallback
from nodes.environment import Environment
from nodes.recorders.activity import RequestCounters
from nodes.recorders.trace import TraceRecorder
from nodes.sql.fragments import Fragment
from nodes.sql.shard_map import ShardMap
from txstore.errors import ErrorInfo


class GatewayHost(Protocol):
    """The node as the gateway sees it: its identity, its clocks, the network, its replicas and its worker processes."""

    node: int  # this node's number
    boot: int  # how often the node has started
    now: int  # the time in ticks
    shards: ShardMap  # may lag behind a split
    coordinators: int  # the number of coordinator groups
    cluster_id: bytes
    signing_secret: bytes  # see `ClusterIdentity`
    rng: random.Random
    env: Environment
    constants: Constants
    trace: TraceRecorder
    counts: RequestCounters

    @property
    def is_ready(self) -> bool:
        """Returns whether the node has the catalog."""

    @property
    def disk_outage(self) -> ErrorInfo | None:
        """Returns the error for writes while blocked disks leave a group without a majority, so that none would end."""

    def send(self, node: int, target: str, message: Any) -> None:
        """Sends to `target` on that node, which is a group's name or GATEWAY. The message may be lost."""

    def to_leader(self, group: str, message: Any) -> int:
        """Sends to the group's leader, and returns that node's number.

        Returns 0 and sends nothing if no leader is known.
        """

    def leader_of(self, group: str) -> int:
        """Returns the node that seems to lead the group, or 0 if none is known."""

    def nodes(self) -> tuple[int, ...]:
        """Returns all nodes of the cluster."""

    def members_of(self, group: str) -> tuple[int, ...]:
        """Returns the nodes that have replicas of the group, or () for an unknown group."""

    def is_connected(self, node: int) -> bool:
        """Returns whether this node can send to `node`. A node counts as connected to itself."""

    def applied_slot(self, group: str) -> int:
        """Returns the applied slot of the local replica, or -1 if there is no replica."""

    def epoch_of(self, group: str) -> int:
        """Returns the current epoch of the local replica, or 0 if there is none (see `Host.is_confirmed_by`)."""

    def replica_states(self, shards: list[str], ts: int) -> ReadIndexResponse:
        """Answers a request for read indexes at `ts` (dispatch/local_reads.py), for this node's replicas of the shards.

        It leaves out the replicas that do not run, and wakes no idle one.
        """

    def read_replica(self, shard: str, chosen: LogPosition, fragments: list[Fragment], ts: int) -> msgspec.Raw | None:
        """Runs the fragments on the local replica at once, and returns their encoded rows as of `ts`.

        Returns None if the replica cannot apply its log up to `chosen` now, or if the read fails.
        """

    def is_overdue(self, begun_at: int, deadline: int, shards: Container[str] | None = None) -> bool:
        """Returns whether a wait for the store, which began at the tick `begun_at`, must end.

        That is so at the tick `deadline`, or earlier after a lasting loss of a majority (nodes/replicas/outages.py).
        A wait that names its `shards` outlasts that of any other user shard.
        """

    def explain_timeout(self, group: str) -> str:
        """Explains why the group might not answer, for an error message."""

    def on_leader_hint(self, group: str, refused_by: int, leader: int) -> None:
        """Notes that the node `refused_by` does not lead the group, and has named `leader` (0: it knows none)."""

    def on_retired(self, shard: str) -> None:
        """Updates `shards` after a shard has answered that it has split."""

    def clock_ms(self) -> int:
        """Returns this node's wall-clock time, in milliseconds since 1970."""

    def trace_event(self, step: TraceEvent, txn: bytes, group: str, detail: Any = None) -> None:
        """Adds a step to the trace of the transaction (nodes/core/trace_events.py)."""

    def work(self, work: Work, user: int, deadline: int, callback: WorkCallback) -> Callable[[], None]:
        """Runs `work` in a worker process, on the current store of `s0` (see nodes/core/host.py).

        `deadline` is a tick. Returns the function that cancels the work.
        """

    def count_tasks(self, user: int) -> int:
        """Returns how many of the user's calls of `work` have neither ended nor been cancelled."""

    def timestamp(self, callback: Callable[[int], None], witnesses: Witnesses | None = None) -> None:
        """Calls `callback` with a timestamp that the oracle issues after this call. The oracle also asks the
        `witnesses` for read indexes.
        """


def seems_available(host: GatewayHost, group: str) -> bool:
    """Returns whether the node reaches the group's leader and a majority of its voters.

    A node without a replica only guesses the leader, so the leader alone would say too little.
    """
    voters = host.members_of(group)
    reachable = [node for node in voters if host.is_connected(node)]
    return host.leader_of(group) in reachable and 2 * len(reachable) > len(voters)
