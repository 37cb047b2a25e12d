"""Reports the waits that no shard sees, and makes the transactions give way (nodes/core/txn/deadlocks.py)."""

from __future__ import annotations

from collections.abc import Iterable

from nodes.core.host import GATEWAY
from nodes.core.txn import trace_events
from nodes.core.txn.deadlocks import DETECTOR_GROUP
from nodes.core.txn.gateway.session import OPEN, RUNNING
from nodes.core.txn.messages import CLAIM, INTERNAL_TXN, NAMED_LOCK, QUEUE, Deadlock, SkipQueue, WaitEdge, WaitGraph
from nodes.gateway.base.errors import describe_lock, describe_named_lock, key_values
from nodes.gateway.execution.services import Services
from nodes.gateway.interactive import InteractiveTxns
from nodes.gateway.one_shot import OneShotRequest
from txstore.protocol import ids

MAX_CLAIMS = 200  # of those that one client holds, and of those that it waits for
MAX_NAME_CHARACTERS = 100  # of a lock, and of a claim


class DeadlockHandler:
    def __init__(self, gateway: Services, interactive: InteractiveTxns, requests: Iterable[OneShotRequest]) -> None:
        self._gateway = gateway
        self._host = gateway.host
        self._interactive = interactive
        self._requests = requests

    def report(self, round: int = 0) -> None:
        edges = self._internal_edges() + self._named_lock_edges()
        if edges or round:
            self._host.to_leader(DETECTOR_GROUP, WaitGraph(self._host.node, GATEWAY, edges, round))

    def _internal_edges(self) -> list[WaitEdge]:
        """A transaction waits for the internal ones that inherit its priority: of a sequence, or of a backfill."""
        sessions = list(self._gateway.attempts.sessions.values())
        internal = {each.priority: [each.txn] for each in sessions if each.state == RUNNING}
        for priority, txn in self._gateway.sequences.slow_txns():
            internal.setdefault(priority, []).append(txn)
        if not internal:
            return []
        sessions += [each.session for each in self._interactive.open.values()]
        return [
            WaitEdge(GATEWAY, each.txn, each.priority, each.is_interactive, INTERNAL_TXN, txn)
            for each in sessions
            if each.state == OPEN
            for txn in internal.get(each.priority, [])
        ]

    def _named_lock_edges(self) -> list[WaitEdge]:
        """A client releases no claim during a call or a wait, so each edge is as current as the report."""
        edges: list[WaitEdge] = []
        for request in self._requests:
            if request.request.held_locks:
                edges += [edge for txn in request.txns for edge in _claim_edges(request.request.held_locks, txn)]
        for each in self._interactive.open.values():
            wait = each.lock_wait
            if each.held_locks and (each.is_busy or wait is not None):
                edges += _claim_edges(each.held_locks, each.txn)
            if wait is not None:
                kind = QUEUE if wait.is_queued else NAMED_LOCK
                name = wait.name[:MAX_NAME_CHARACTERS].encode()
                for claim in _vertices(wait.holders):
                    edges.append(WaitEdge(GATEWAY, each.txn, each.priority, True, kind, claim, key=name))
        return edges

    def on_skip_queue(self, sender: int, message: SkipQueue) -> None:
        if (waiter := self._interactive.open.get(message.txn)) is not None:
            waiter.skips_queue = waiter.lock_wait is not None

    def on_deadlock(self, sender: int, message: Deadlock) -> None:
        own = message.cycle[0]
        victim = own.waiter
        if not message.restarts:
            self._trace(victim, message.cycle)
        if own.kind == NAMED_LOCK:
            if (waiter := self._interactive.open.get(victim)) is not None and waiter.lock_wait is not None:
                waiter.session.abort_in_deadlock(own)
        elif (attempt := self._gateway.attempts.running.get(victim)) is not None:
            attempt.give_way()
        elif (session := self._interactive.session_of(victim)) is not None:
            session.on_deadlock(message)

    def _trace(self, victim: bytes, cycle: list[WaitEdge]) -> None:
        """Only its own gateway knows a member's statement, so each one adds its members to the victim's trace."""
        for edge in cycle:
            if ids.node_of(edge.waiter) == self._host.node:
                if edge.kind == NAMED_LOCK:
                    lock = describe_named_lock(edge.key)
                    statement = ""
                else:
                    table = self._gateway.catalog.table_of(edge.table)
                    lock = "" if table is None else describe_lock(table, key_values(table, edge.key))
                    statement = self._statement_of(edge.waiter)
                detail = edge.waiter, edge.blocker, lock, statement
                self._host.trace.add_event(trace_events.DEADLOCK, victim, "", detail)

    def _statement_of(self, txn: bytes) -> str:
        """Returns the normalized text, because other users may see it, and constants may be personal data."""
        bounds = self._gateway.statistics.current.get(txn, [])
        return "; ".join([each.text for each in bounds[:3]]) or ("COMMIT" if txn in self._interactive.open else "")


def _claim_edges(claims: list[str], txn: bytes) -> list[WaitEdge]:
    return [WaitEdge(GATEWAY, claim, b"", False, CLAIM, txn) for claim in _vertices(claims)]


def _vertices(claims: list[str]) -> list[bytes]:
    """The ids of transactions never begin with this byte, so a client cannot pass one off as a claim."""
    return [b"\xff" + each[:MAX_NAME_CHARACTERS].encode() for each in claims[:MAX_CLAIMS]]
