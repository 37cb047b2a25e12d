"""Tells the groups what this gateway's long work still needs, so that they do not delete it.

Three things would otherwise expire: the old row versions of a snapshot, the records of outcomes that an old transaction
id relies on, and the staged entries of a schema change.

Work is *long* once it has run for the time between two heartbeats. This module looks for such work, so short requests
pay nothing. Followers get the heartbeats too, because they may lead next.

*Invariant*: a heartbeat only delays a deletion. If heartbeats are lost, the work fails, and no answer is wrong.
See docs/architecture/storage.md#garbage-collection.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from nodes.constants import SYSTEM_SHARD
from nodes.core.host import GATEWAY
from nodes.core.replicated_log import TICK_MS
from nodes.core.txn.messages import SchemaChangeHeartbeat, SnapshotHeartbeat, TxnHeartbeat
from nodes.gateway.dispatch.reads import LeaderRead
from nodes.gateway.execution.services import Services
from nodes.gateway.failures.errors import txn_timed_out
from nodes.gateway.interactive import InteractiveTxn
from nodes.gateway.one_shot import OneShotRequest


class HeartbeatSender:
    """Looks for long work every `hold_every_ms`, and sends the heartbeats for it."""

    def __init__(self, gateway: Services) -> None:
        self._gateway = gateway
        self._host = gateway.host
        self._every_ticks = max(1, gateway.host.constants.hold_every_ms // TICK_MS)
        self._sent_at = 0  # the tick of the last heartbeats
        self._earlier_reads: set[int] = set()  # the ids of the reads that ran at that tick
        self._earlier_txns: set[bytes] = set()  # the same for transactions

    def tick(self, requests: Iterable[OneShotRequest], interactive: Mapping[bytes, InteractiveTxn]) -> None:
        """Sends the heartbeats if they are due. It gets the gateway's running requests and open transactions."""
        if self._host.now - self._sent_at < self._every_ticks:
            return
        long_requests = [request for request in requests if request.begun_at < self._sent_at]
        self._sent_at = self._host.now
        long_txns = [transaction for txn, transaction in interactive.items() if txn in self._earlier_txns]
        self._hold_snapshots([*long_requests, *long_txns])
        self._hold_txns(interactive)
        self._hold_staged_entries(long_requests)
        self._cancel_overdue(long_requests)

    def _hold_snapshots(self, requests: list[OneShotRequest | InteractiveTxn]) -> None:
        """Tells all shards the oldest snapshot that is still in use."""
        snapshots = self._gateway.snapshots
        reads = self._gateway.reads.running
        for request in requests:
            if request.snapshot_ts:
                snapshots.hold(request.snapshot_ts)
        # A request learns its timestamp from its first round. Until then, only the read of that round knows it.
        for request_id, read in reads.items():
            if request_id in self._earlier_reads and isinstance(read, LeaderRead) and read.ts:
                snapshots.hold(read.ts)
        self._earlier_reads = set(reads)
        if oldest := snapshots.oldest():
            self._send(self._shards(), SnapshotHeartbeat(oldest))

    def _hold_txns(self, interactive: Iterable[bytes]) -> None:
        """Tells all groups the time of the oldest long transaction, so that they keep the outcomes from then on.

        Even the shards that it has not used get the heartbeat, because it may need any of them next.
        """
        attempts = self._gateway.attempts
        txns = [*interactive, *attempts.sessions, *attempts.running]
        oldest = attempts.renew([txn for txn in txns if txn in self._earlier_txns])
        self._earlier_txns = set(txns)
        if oldest:
            coordinators = [f"c{number}" for number in range(1, self._host.coordinators + 1)]
            self._send(coordinators + self._shards(), TxnHeartbeat(oldest))

    def _hold_staged_entries(self, requests: list[OneShotRequest]) -> None:
        """Tells the gateway of the node that leads `s0` which schema changes are still running."""
        job_ids = [request.online_change.job_id for request in requests if request.online_change is not None]
        leader = self._host.leader_of(SYSTEM_SHARD)
        if job_ids and leader:
            self._host.send(leader, GATEWAY, SchemaChangeHeartbeat(job_ids))

    def _cancel_overdue(self, requests: list[OneShotRequest]) -> None:
        """Cancels the requests with an attempt that have run for `txn_timeout_ms`.

        That keeps a request with a very long timeout from holding locks and history for that long.
        """
        timeout_ms = self._host.constants.txn_timeout_ms
        for request in requests:
            if request.id and (self._host.now - request.begun_at) * TICK_MS >= timeout_ms:
                request.cancel(txn_timed_out(timeout_ms), is_awaited=True)

    def _shards(self) -> list[str]:
        return [f"s{number}" for number in (0, *self._host.shards.live, *self._host.shards.retired)]

    def _send(self, groups: list[str], message: Any) -> None:
        for group in groups:
            for node in self._host.members_of(group):
                self._host.send(node, group, message)
