"""A shard's leader reports its part of the wait-for graph (nodes/core/txn/deadlocks.py).

A waiter's edges lead to the holders in its way. If there is none, one edge leads to a waiter ahead of it. An omitted
edge only delays the detection until the reported blockers have gone, and the waiter could not go on before that anyway.
"""

from __future__ import annotations

from nodes.core.host import Host
from nodes.core.locks import Resource
from nodes.core.txn.deadlocks import DETECTOR_GROUP
from nodes.core.txn.messages import WaitEdge, WaitGraph, WaitKind
from nodes.core.txn.pacing import ScanPacer
from nodes.core.txn.participant.active_txn import ActiveTxn
from nodes.core.txn.participant.execution import Participant
from nodes.core.txn.participant.snapshot_reads import LeaderReads
from txstore.protocol import ids

# With up to this many waiters, a step's new wait is reported at once. A one-shot request's wait is left to the periodic
# report (pacing.py).
FEW_WAITERS = 16
MAX_EDGES = 2_000  # the waiters share this many, but each has at least one
MAX_KEY_BYTES = 200  # the key only serves the error message


class WaitReporter:
    """Sends the deadlock detector the lock waits of one leadership, and the waits of transactions' snapshot reads."""

    def __init__(self, participant: Participant, reads: LeaderReads, host: Host) -> None:
        self._participant = participant
        self._locks = participant.locks
        self._reads = reads
        self._host = host
        self._pacer = ScanPacer()
        participant.on_wait = self._on_wait

    def _on_wait(self) -> None:
        if self._locks.waiter_count <= FEW_WAITERS:
            self.report()

    def tick(self) -> None:
        count = self._locks.waiter_count
        if (count or self._reads.waiting) and self._pacer.is_due(count):
            self.report()

    def report(self, round: int = 0) -> None:
        """Sends the current edges. `round` is that of the detector's request, which is answered even without edges, or
        0.
        """
        host = self._host
        edges = [edge for txn in self._locks.waiting() for edge in self._edges_of(self._participant.active[txn])]
        for read in self._reads.waiting.values():
            # This transaction holds locks while its read waits, so the wait can be part of a cycle. The `True` is
            # `is_interactive`.
            if read.txn:
                priority = ids.priority_of(read.txn)
                edges += [
                    WaitEdge(host.group, read.txn, priority, True, WaitKind.HOLDER, blocker)
                    for blocker in read.blockers
                ]
        if edges or round:
            host.to_leader(DETECTOR_GROUP, WaitGraph(host.node, host.group, edges, round))

    def _edges_of(self, active: ActiveTxn) -> list[WaitEdge]:
        holders = list(self._locks.holders_against(active.txn).items())[: 1 + MAX_EDGES // self._locks.waiter_count]
        if not holders and (ahead := self._locks.blocker_of(active.txn)) is not None:
            return [self._edge(active, WaitKind.QUEUE, blocker=ahead[0], resource=ahead[1], is_new=False)]
        return [self._edge(active, WaitKind.HOLDER, holder, resource, is_new) for holder, (resource, is_new) in holders]

    def _edge(self, active: ActiveTxn, kind: WaitKind, blocker: bytes, resource: Resource, is_new: bool) -> WaitEdge:
        """Builds an edge. `is_new` means that the blocker took the contested lock in its current statement."""
        return WaitEdge(
            self._host.group,
            active.txn,
            active.priority,
            active.is_interactive,
            kind,
            blocker,
            table=resource[0],
            key=resource[1] if len(resource[1]) <= MAX_KEY_BYTES else b"",
            statement=active.statement,
            blocker_statement=self._participant.restartable_statement(blocker) if is_new else 0,
        )
