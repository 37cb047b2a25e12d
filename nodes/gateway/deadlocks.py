"""Reports the waits that no shard sees to the deadlock detector, and carries out its verdicts.

The detector (nodes/core/txn/deadlocks.py) looks for cycles in a graph of who waits for whom. Shards report the waits
for rows. A gateway adds two kinds of edges:

- A transaction waits for an *internal* one that works on its behalf, to advance a sequence or to fill an index.
- A client waits for a named lock, such as an advisory lock. A *claim* is one client's hold on such a lock, and is a
  vertex of the graph. Edges lead from the waiter to the claim, and from the claim to the transaction in which its
  holder is blocked.
"""

from __future__ import annotations

from collections.abc import Iterable

from nodes.core.host import GATEWAY
from nodes.core.trace_events import TraceEvent
from nodes.core.txn.deadlocks import DETECTOR_GROUP
from nodes.core.txn.gateway.session import SessionState
from nodes.core.txn.messages import Deadlock, SkipQueue, WaitEdge, WaitGraph, WaitKind
from nodes.core.txn.priorities import origin_of
from nodes.gateway.execution.services import Services
from nodes.gateway.failures.errors import describe_lock, describe_named_lock, key_values
from nodes.gateway.interactive import InteractiveTxns
from nodes.gateway.one_shot import OneShotRequest
from nodes.sql.schema import entry_id
from txstore.protocol import ids
from txstore.protocol.namespaces import namespace_of

MAX_CLAIMS = 200  # limits the claims that one client holds, and those that it waits for
MAX_NAME_CHARACTERS = 100  # longer names of locks and claims are cut


class DeadlockHandler:
    """The gateway's side of deadlock detection. `requests` is a live view of its running one-shot requests."""

    def __init__(self, gateway: Services, interactive: InteractiveTxns, requests: Iterable[OneShotRequest]) -> None:
        self._gateway = gateway
        self._host = gateway.host
        self._interactive = interactive
        self._requests = requests

    def report(self, round: int = 0) -> None:
        """Sends this gateway's edges to the detector.

        `round` is 0 for the report of each tick. Otherwise the detector has asked, and gets an answer even without
        edges.
        """
        edges = self._internal_edges() + self._named_lock_edges()
        if edges or round:
            self._host.to_leader(DETECTOR_GROUP, WaitGraph(self._host.node, GATEWAY, edges, round))

    def _internal_edges(self) -> list[WaitEdge]:
        """Returns an edge from each transaction to the internal ones that it waits for, those of a sequence or a
        backfill.

        An internal transaction inherits the priority of the one that it serves, and its origin connects the two.
        """
        sessions = list(self._gateway.attempts.sessions.values())
        internal_by_origin = {
            origin_of(session.priority): [session.txn] for session in sessions if session.state == SessionState.RUNNING
        }
        for priority, txn in self._gateway.sequences.slow_txns():
            internal_by_origin.setdefault(origin_of(priority), []).append(txn)
        if not internal_by_origin:
            return []
        sessions += [transaction.session for transaction in self._interactive.open.values()]
        return [
            WaitEdge(GATEWAY, session.txn, session.priority, session.is_interactive, WaitKind.INTERNAL_TXN, txn)
            for session in sessions
            if session.state == SessionState.OPEN
            for txn in internal_by_origin.get(origin_of(session.priority), [])
        ]

    def _named_lock_edges(self) -> list[WaitEdge]:
        """Returns the edges that lead to and from the claims of named locks.

        A client names its claims with each call, and releases none during a call or a wait. So only these periods give
        edges: between two calls, the gateway's list may be outdated.
        """
        edges: list[WaitEdge] = []
        for request in self._requests:
            if request.held_locks:
                edges += [edge for txn in request.txns for edge in _claim_edges(request.held_locks, txn)]
        for transaction in self._interactive.open.values():
            wait = transaction.lock_wait
            if transaction.held_locks and (transaction.is_busy or wait is not None):
                edges += _claim_edges(transaction.held_locks, transaction.txn)
            if wait is not None:
                kind = WaitKind.QUEUE if wait.is_queued else WaitKind.NAMED_LOCK
                name = wait.name[:MAX_NAME_CHARACTERS].encode()
                priority = transaction.session.priority
                for claim in _vertices(wait.holders):
                    edges.append(WaitEdge(GATEWAY, transaction.txn, priority, True, kind, claim, key=name))
        return edges

    def on_skip_queue(self, sender: int, message: SkipQueue) -> None:
        """Lets a waiter for a named lock pass the other waiters. Its client learns that from its next WAIT call."""
        if (waiter := self._interactive.open.get(message.txn)) is not None:
            waiter.skips_queue = waiter.lock_wait is not None

    def on_deadlock(self, sender: int, message: Deadlock) -> None:
        """Carries out the detector's verdict, if the victim is one of this gateway's transactions.

        The victim is the waiter of the cycle's first edge. It runs its statement again if the message `restarts` it,
        and aborts otherwise. The gateways of the other members get the message too, and only add to the victim's trace.
        """
        victim_edge = message.cycle[0]
        victim = victim_edge.waiter
        if not message.restarts:
            self._trace(victim, message.cycle)
        if victim_edge.kind == WaitKind.NAMED_LOCK:
            if (waiter := self._interactive.open.get(victim)) is not None and waiter.lock_wait is not None:
                waiter.session.abort_in_deadlock(victim_edge)
        elif (attempt := self._gateway.attempts.running.get(victim)) is not None:
            attempt.give_way()
        elif (session := self._interactive.session_of(victim)) is not None:
            session.on_deadlock(message)

    def _trace(self, victim: bytes, cycle: list[WaitEdge]) -> None:
        """Adds this gateway's members of the cycle to the victim's trace.

        Only its own gateway knows a member's statement. The event also has the namespaces of the databases that it
        quotes, which need not be the victim's.
        """
        for edge in cycle:
            if ids.node_of(edge.waiter) == self._host.node:
                namespaces: list[str] = []
                if edge.kind == WaitKind.NAMED_LOCK:
                    lock = describe_named_lock(edge.key)
                    statement = ""
                else:
                    table = self._gateway.catalog.table_of(entry_id(edge.table))
                    lock = "" if table is None else describe_lock(table, key_values(table, edge.key))
                    statement = self._statement_of(edge.waiter)
                    namespaces = [
                        state.bound.labels.namespace for state in self._gateway.statistics.current.get(edge.waiter, [])
                    ]
                    if table is not None:
                        namespaces.append(namespace_of(table.name))
                detail = edge.waiter, edge.blocker, lock, statement, namespaces
                self._host.trace.add_event(TraceEvent.DEADLOCK, victim, "", detail)

    def _statement_of(self, txn: bytes) -> str:
        """Returns the text of the transaction's first running statements, or "COMMIT" if an interactive one runs none.

        The text is normalized, because other users may see it, and constants may be personal data.
        """
        states = self._gateway.statistics.current.get(txn, [])
        return "; ".join([state.bound.text for state in states[:3]]) or (
            "COMMIT" if txn in self._interactive.open else ""
        )


def _claim_edges(claims: list[str], txn: bytes) -> list[WaitEdge]:
    """Returns an edge from each claim to the transaction `txn`, in which their holder is blocked."""
    return [WaitEdge(GATEWAY, claim, b"", False, WaitKind.CLAIM, txn) for claim in _vertices(claims)]


def _vertices(claims: list[str]) -> list[bytes]:
    """Returns the ids of the claims in the graph of waits: the byte 0xff, and then the text that the client has sent.

    The ids of transactions never begin with that byte, so a client cannot forge edges of a transaction by naming it as
    a claim.
    """
    return [b"\xff" + claim[:MAX_NAME_CHARACTERS].encode() for claim in claims[:MAX_CLAIMS]]
