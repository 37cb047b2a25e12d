"""Finds cycles in the cluster's wait-for graph, and breaks them (docs/architecture/transactions.md#deadlocks).

Shard leaders and gateways report their edges to the leader of `c1`. These reports date from different moments, so a
cycle counts only if a second round of reports repeats all its edges (Ho and Ramamoorthy 1982). The cheapest of these
remedies then applies, to the youngest member for which it works:

1. A member that only stands behind another waiter skips the queue.
2. A member whose running statement has taken the contested lock releases that statement's locks, and runs it again.
3. A one-shot request is aborted, and is retried.
4. An interactive transaction that holds the contested lock is aborted, or one that waits for a named lock
   (docs/how-to/locks.md). Only this remedy reaches an application.

*Invariant*: all edges of a confirmed cycle existed when the second round began. Any message may be lost, because the
reports repeat for as long as the waits last.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import IntEnum
from graphlib import CycleError, TopologicalSorter

from msgspec.structs import replace

from nodes.core.host import GATEWAY, Host
from nodes.core.txn.messages import Deadlock, SkipQueue, WaitEdge, WaitGraph, WaitGraphRequest, WaitKind
from nodes.core.txn.pacing import MAX_PERIOD_TICKS, ScanPacer
from txstore.protocol import ids

DETECTOR_GROUP = "c1"
REPORT_TTL_TICKS = MAX_PERIOD_TICKS + 10  # a report that is not renewed for this long is forgotten
RETRY_TICKS = 4  # after this long, a request or a remedy counts as lost
EAGER_EDGES = 200  # a larger graph is searched only at some ticks, and not after each report
MAX_SEARCHED_EDGES = 5_000  # a search goes on to further cycles until it has looked at this many


class Remedy(IntEnum):
    """A way to break a cycle. The members are ordered from the cheapest to the most expensive."""

    SKIP_QUEUE = 0
    RESTART_STATEMENT = 1
    RETRY_REQUEST = 2
    ABORT = 3
    NONE = 4


Cycle = list[WaitEdge]
"""Each edge leads to the waiter of the next one. The first waiter is the one that the remedy applies to."""
Reporter = tuple[int, str]  # a node, and a shard or GATEWAY


class DeadlockDetector:
    """Collects the reported waits on the leader of DETECTOR_GROUP, confirms their cycles, and sends the remedies.

    A *round* finds the cycles in the latest reports and asks their reporters again. It ends when all have answered, or
    after RETRY_TICKS. Each leadership has its own instance, whose rounds follow `first_round`.
    """

    def __init__(self, host: Host, first_round: int) -> None:
        self._host = host
        self._reports: dict[Reporter, tuple[int, list[WaitEdge]]] = {}  # with the tick of their arrival
        self._remedied: dict[WaitEdge, int] = {}  # edges that should vanish soon, with the tick of the remedy
        self._round = first_round
        self._asked_at = 0
        self._pacer = ScanPacer()
        self._unanswered: set[Reporter] = set()
        self._suspects: list[Cycle] = []  # the cycles that this round has to confirm
        self._repeated: set[WaitEdge] = set()  # the edges in the answers to this round

    def on_report(self, report: WaitGraph) -> None:
        """Stores a report. If no answer is outstanding, ends the round, and begins the next one unless the graph is
        large.
        """
        reporter = report.node, report.source
        self._reports[reporter] = self._host.now, report.edges
        if report.round == self._round and reporter in self._unanswered:
            self._unanswered.remove(reporter)
            self._repeated.update(report.edges)
        if not self._unanswered:
            self._end_round()
            if self._count_edges() <= EAGER_EDGES:
                self._begin_round()

    def tick(self) -> None:
        """Once the round has lasted RETRY_TICKS, forgets old reports, ends the round and begins the next one."""
        now = self._host.now
        if not self._reports or now - self._asked_at < RETRY_TICKS:
            return
        self._reports = {
            reporter: (arrived_at, edges)
            for reporter, (arrived_at, edges) in self._reports.items()
            if now - arrived_at < REPORT_TTL_TICKS
        }
        self._end_round()
        count = len(self._inner_edges())
        if count <= EAGER_EDGES or self._remedied or self._pacer.is_due(count):
            self._begin_round()

    def _count_edges(self) -> int:
        return sum([len(edges) for _, edges in self._reports.values()])

    def _inner_edges(self) -> list[tuple[WaitEdge, Reporter]]:
        """Returns the edges of the waiters for which another one waits, each with its reporter. Only these can be part
        of a cycle, which spares the search most of a long queue for one row.
        """
        blockers = {edge.blocker for _, edges in self._reports.values() for edge in edges}
        return [
            (edge, reporter)
            for reporter, (_, edges) in self._reports.items()
            for edge in edges
            if edge.waiter in blockers
        ]

    def _begin_round(self) -> None:
        self._round += 1
        self._asked_at = now = self._host.now
        self._remedied = {
            edge: remedied_at for edge, remedied_at in self._remedied.items() if now - remedied_at < RETRY_TICKS
        }
        reporters = {edge: reporter for edge, reporter in self._inner_edges() if edge not in self._remedied}
        self._suspects = find_cycles(list(reporters))
        self._unanswered = {reporters[edge] for cycle in self._suspects for edge in cycle}
        for node, source in sorted(self._unanswered):
            self._host.send(node, source, WaitGraphRequest(self._round))

    def _end_round(self) -> None:
        for cycle in self._suspects:
            if self._repeated.issuperset(cycle):
                self._break(cycle)
        self._suspects = []
        self._repeated = set()

    def _break(self, cycle: Cycle) -> None:
        """Sends the messages that apply the remedy to the first waiter of a confirmed cycle."""
        host = self._host
        remedy = _remedy(cycle, 0)
        # The next rounds ignore this waiter's edges for a while, so that they do not break the same cycle again.
        for _, edges in self._reports.values():
            self._remedied.update([(edge, host.now) for edge in edges if edge.waiter == cycle[0].waiter])
        if remedy != Remedy.ABORT:  # a member that gives way keeps its place in the queue, so the winner must pass it
            # The last edge is that of the member that waits for the one that gives way.
            winner = cycle[0] if remedy == Remedy.SKIP_QUEUE else cycle[-1]
            if winner.source == GATEWAY:
                host.send(ids.node_of(winner.waiter), GATEWAY, SkipQueue(winner.waiter, winner.statement))
            else:
                host.to_leader(winner.source, SkipQueue(winner.waiter, winner.statement))
        if remedy != Remedy.SKIP_QUEUE:
            cycle = _without_claims(cycle)
            for node in sorted({ids.node_of(edge.waiter) for edge in cycle}):
                host.send(node, GATEWAY, Deadlock(cycle, restarts=remedy == Remedy.RESTART_STATEMENT))


def find_cycles(edges: Sequence[WaitEdge]) -> list[Cycle]:
    """Returns cycles of the graph, of which each would remain after the remedies of the earlier ones.

    Each cycle is rotated so that it begins with the youngest member that has the cheapest remedy.
    """
    graph: dict[bytes, dict[bytes, WaitEdge]] = {}
    for edge in edges:
        graph.setdefault(edge.waiter, {}).setdefault(edge.blocker, edge)
    cycles: list[Cycle] = []
    while len(cycles) * len(edges) <= MAX_SEARCHED_EDGES and (cycle := _any_cycle(graph)):
        remedies = [_remedy(cycle, index) for index in range(len(cycle))]
        cheapest = min(remedies)
        # The largest priority is the youngest.
        first = max([(edge.priority, index) for index, edge in enumerate(cycle) if remedies[index] == cheapest])[1]
        cycles.append(cycle[first:] + cycle[:first])
        # After its remedy, this member waits for nobody.
        del graph[cycle[first].waiter]
    return cycles


def _without_claims(cycle: Cycle) -> Cycle:
    """Returns the cycle with only transactions as members, for the gateways.

    A named lock's holder appears in the graph as a *claim* (see WaitKind). The two edges A → claim → B become A → B.
    """
    following = [*cycle[1:], cycle[0]]
    return [
        replace(edge, blocker=next_edge.blocker) if next_edge.kind == WaitKind.CLAIM else edge
        for edge, next_edge in zip(cycle, following, strict=True)
        if edge.kind != WaitKind.CLAIM
    ]


def _any_cycle(graph: dict[bytes, dict[bytes, WaitEdge]]) -> Cycle:
    """Returns one cycle of `graph`, which has the edges by waiter and then by blocker, or [] if there is none."""
    try:
        TopologicalSorter(graph).prepare()
    except CycleError as error:
        # graphlib takes the blockers for predecessors, so it lists them first. Its first and last node are the same.
        members = error.args[1][::-1]
        return [graph[members[index]][members[index + 1]] for index in range(len(members) - 1)]
    return []


def _remedy(cycle: Cycle, index: int) -> Remedy:
    """Returns the cheapest way in which the waiter of the edge at `index` can break the cycle.

    `outgoing` is the edge on which that member waits, and `incoming` the one on which its predecessor waits for it.
    """
    outgoing = cycle[index]
    incoming = cycle[index - 1]
    if outgoing.kind == WaitKind.QUEUE:
        return Remedy.SKIP_QUEUE
    if outgoing.kind == WaitKind.NAMED_LOCK:
        return Remedy.ABORT
    # Giving up locks helps only if the predecessor waits for one that this member holds.
    if incoming.kind != WaitKind.HOLDER:
        return Remedy.NONE
    # The statement that waits is also the one that took the contested lock.
    if outgoing.statement and incoming.blocker_statement == outgoing.statement:
        return Remedy.RESTART_STATEMENT
    return Remedy.ABORT if outgoing.is_interactive else Remedy.RETRY_REQUEST
