"""Reports the waits that no shard sees, and makes the transactions give way (nodes/core/txn/deadlocks.py)."""

from __future__ import annotations

from nodes.core.host import GATEWAY
from nodes.core.txn import trace_events
from nodes.core.txn.deadlocks import DETECTOR_GROUP
from nodes.core.txn.gateway.session import OPEN, RUNNING
from nodes.core.txn.messages import INTERNAL_TXN, Deadlock, WaitEdge, WaitGraph
from nodes.gateway.base.errors import describe_lock, key_values
from nodes.gateway.execution.services import Services
from nodes.gateway.interactive import InteractiveTxns
from txstore.protocol import ids


class DeadlockHandler:
    def __init__(self, gateway: Services, interactive: InteractiveTxns) -> None:
        self._gateway = gateway
        self._host = gateway.host
        self._interactive = interactive

    def report(self, round: int = 0) -> None:
        edges = self._edges()
        if edges or round:
            self._host.to_leader(DETECTOR_GROUP, WaitGraph(self._host.node, GATEWAY, edges, round))

    def _edges(self) -> list[WaitEdge]:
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

    def on_deadlock(self, sender: int, message: Deadlock) -> None:
        victim = message.cycle[0].waiter
        if not message.restarts:
            self._trace(victim, message.cycle)
        if (attempt := self._gateway.attempts.running.get(victim)) is not None:
            attempt.give_way()
        elif (session := self._interactive.session_of(victim)) is not None:
            session.on_deadlock(message)

    def _trace(self, victim: bytes, cycle: list[WaitEdge]) -> None:
        """Only its own gateway knows a member's statement, so each one adds its members to the victim's trace."""
        for edge in cycle:
            if ids.node_of(edge.waiter) == self._host.node:
                table = self._gateway.catalog.table_of(edge.table)
                lock = "" if table is None else describe_lock(table, key_values(table, edge.key))
                detail = edge.waiter, edge.blocker, lock, self._statement_of(edge.waiter)
                self._host.trace.add_event(trace_events.DEADLOCK, victim, "", detail)

    def _statement_of(self, txn: bytes) -> str:
        """Returns the normalized text, because other users may see it, and constants may be personal data."""
        bounds = self._gateway.statistics.current.get(txn, [])
        return "; ".join([each.text for each in bounds[:3]]) or ("COMMIT" if txn in self._interactive.open else "")
