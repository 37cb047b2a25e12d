"""Holds the dependency graph, and finds and names its cycles (Adya 1999, section 4.2; Cerone and Gotsman, JACM 2018).

Each edge has an explanation and a kind: Adya's ww, wr, item rw or predicate rw, or session or real-time order.
dependencies.py explains the kinds and infers the edges. A history is strictly serializable only if they form no cycle.

Each strongly connected component is reported by its most severe cycle. The search first uses only reads and writes,
then adds session order, and then real time. Each stage tries these kinds in order:

    G0             only ww edges
    G1c            ww and wr
    G-single       ww, wr, and one rw
    G-nonadjacent  any number of rw, but no two in a row
    G2-item, G2    any edges; G2 needs a predicate rw

*Invariant*: the same edges in the same order give the same results.
"""

from collections.abc import Iterable, Iterator
from itertools import pairwise
from typing import Any, NamedTuple

import networkx as nx

from monitoring.selfcheck.checker import anomalies as names
from monitoring.selfcheck.checker.anomalies import Anomaly
from monitoring.selfcheck.checker.history import HistoryTxn, text

# The kinds of edges are bits, so a search names the kinds that it may use by one mask.
WW = 1
WR = 2
RW = 4
PREDICATE_RW = 8
PROCESS = 16  # session order: one client ran both transactions
REALTIME = 32
NEEDS_REALTIME = 64  # a flag for an edge that also depends on real time
ANTI = RW | PREDICATE_RW
ALL = WW | WR | ANTI | PROCESS | REALTIME | NEEDS_REALTIME
CYCLES_TRIED = 100  # A search reports the shortest of at most this many cycles.
MAX_REPORTED = 10
NAMES = {WW: "ww", WR: "wr", RW: "rw", PREDICATE_RW: "rw (predicate)", PROCESS: "process", REALTIME: "real time"}


class Edge(NamedTuple):
    """One dependency, which says that `source` came before `target`.

    `needs_realtime` means that this follows from real time as well as from values. `template` is the explanation, with
    placeholders for source, target and then `values`.
    """

    kind: int
    source: HistoryTxn
    target: HistoryTxn
    template: str
    values: tuple[Any, ...]
    needs_realtime: bool = False

    @property
    def mask(self) -> int:
        """Returns the mask of kinds that a search must include to use this edge."""
        return self.kind | NEEDS_REALTIME if self.needs_realtime else self.kind

    def __str__(self) -> str:
        return f"{NAMES[self.kind]}: {self.template.format(self.source, self.target, *map(text, self.values))}"


class DependencyGraph:
    """Stores the edges between transactions, without self-loops."""

    def __init__(self, edges: Iterable[Edge]) -> None:
        self._successors: dict[HistoryTxn, dict[HistoryTxn, list[Edge]]] = {}
        self.counts = dict.fromkeys(NAMES.values(), 0)
        for edge in edges:
            if edge.source is not edge.target:
                self.counts[NAMES[edge.kind]] += 1
                self._successors.setdefault(edge.source, {}).setdefault(edge.target, []).append(edge)

    def vertices(self) -> list[HistoryTxn]:
        """Returns the transactions that have outgoing edges."""
        return list(self._successors)

    def edges(self, source: HistoryTxn, kinds: int) -> Iterator[Edge]:
        """Yields one edge of these kinds to each successor: the simplest, which is the one with the lowest mask."""
        for edges in self._successors.get(source, {}).values():
            matching = [edge for edge in edges if not edge.mask & ~kinds]
            if matching:
                yield min(matching, key=lambda edge: edge.mask)

    def subgraph(self, members: list[HistoryTxn], kinds: int) -> nx.DiGraph:
        """Returns the members, in this order, with the edges of these kinds between them."""
        graph = nx.empty_graph(members, nx.DiGraph)
        for source in members:
            graph.add_edges_from((source, edge.target) for edge in self.edges(source, kinds) if edge.target in graph)
        return graph

    def edge(self, source: HistoryTxn, target: HistoryTxn, kinds: int) -> Edge:
        """Returns the simplest edge of these kinds between two transactions. There must be one."""
        matching = [edge for edge in self._successors[source][target] if not edge.mask & ~kinds]
        return min(matching, key=lambda edge: edge.mask)


def find_cycles(graph: DependencyGraph) -> list[Anomaly]:
    """Returns at most MAX_REPORTED anomalies, smallest component first."""
    smallest = components(graph.subgraph(graph.vertices(), ALL))[:MAX_REPORTED]
    return [CycleSearch(graph, members).worst() for members in smallest]


def components(graph: nx.DiGraph) -> list[list[Any]]:
    """Returns the strongly connected components with at least two vertices, smallest first, in the graph's order."""
    index = {vertex: position for position, vertex in enumerate(graph)}
    cyclic = (members for members in nx.strongly_connected_components(graph) if len(members) > 1)
    return sorted((sorted(members, key=index.__getitem__) for members in cyclic), key=len)


def _short_cycle(graph: nx.DiGraph) -> list[Any]:
    """Returns a short cycle in the smallest component, with its first vertex repeated at the end, or []."""
    cycles = []
    for start in next(iter(components(graph)), [])[:CYCLES_TRIED]:
        # The nearest vertex with an edge back to `start` closes the shortest cycle through it.
        last = next(vertex for _, vertex in nx.bfs_edges(graph, start) if graph.has_edge(vertex, start))
        cycles.append([*nx.shortest_path(graph, start, last), start])
    return min(cycles, key=len, default=[])


class CycleSearch:
    """Searches one strongly connected component for its most severe cycle.

    In its methods, `plain` is a mask of edge kinds without rw, and `anti` is a mask of the rw kinds.
    """

    def __init__(self, graph: DependencyGraph, members: list[HistoryTxn]) -> None:
        self.graph = graph
        self.members = members

    def worst(self) -> Anomaly:
        """Returns the most severe anomaly of the first stage that has one."""
        for order in (0, PROCESS, PROCESS | REALTIME | NEEDS_REALTIME):
            for name, cycle in self._cycles(order):
                if cycle:
                    return _anomaly(name, cycle)
        raise AssertionError("a component has a cycle")

    def _cycles(self, order: int) -> Iterator[tuple[str, list[Edge]]]:
        """Yields each name, most severe first, with a cycle of that kind or [].

        `order` has the kinds of session and real-time edges that this stage may use.
        """
        plain = WW | WR | order
        anti = ANTI | (order & NEEDS_REALTIME)
        yield names.AnomalyKind.G0, self._shortest(WW | order)
        yield names.AnomalyKind.G1C, self._shortest(plain)
        yield names.AnomalyKind.G_SINGLE, self._single(plain, anti)
        yield names.AnomalyKind.G_NONADJACENT, self._nonadjacent(plain, anti)
        yield names.AnomalyKind.G2_ITEM, self._shortest(plain | RW)
        yield names.AnomalyKind.G2, self._shortest(plain | ANTI)

    def _shortest(self, kinds: int) -> list[Edge]:
        return self._edges(_short_cycle(self._subgraph(kinds)), kinds)

    def _single(self, plain: int, anti: int) -> list[Edge]:
        """Finds a cycle of one rw edge and a path back without any, or returns [].

        The searches for G0 and G1c have found nothing, so the `plain` edges form no cycle and can be sorted
        topologically.
        """
        dag = self._subgraph(plain)
        bits = {vertex: 1 << index for index, vertex in enumerate(dag)}
        # Compute what each vertex reaches as a bit mask, because a search for each rw edge would take quadratic time.
        reachable = dict(bits)
        for source in reversed(list(nx.topological_sort(dag))):
            for target in dag[source]:
                reachable[source] |= reachable[target]
        closing = [
            (source, target) for source, target in self._subgraph(anti).edges if reachable[target] & bits[source]
        ]
        if not closing:
            return []
        path = min((nx.shortest_path(dag, target, source) for source, target in closing[:CYCLES_TRIED]), key=len)
        return [self.graph.edge(path[-1], path[0], anti), *self._edges(path, plain)]

    def _nonadjacent(self, plain: int, anti: int) -> list[Edge]:
        """Finds a cycle without consecutive rw edges, or returns [].

        It has at least two rw edges, because the earlier searches would have found one with fewer.
        """
        product = nx.DiGraph()  # A vertex is a transaction and the kinds of the edge that led there.
        for source, target in self._subgraph(plain).edges:
            product.add_edges_from(((source, kinds), (target, plain)) for kinds in (plain, anti))
        # A plain edge may follow any edge, but an rw edge may follow only a plain one.
        product.add_edges_from(((source, plain), (target, anti)) for source, target in self._subgraph(anti).edges)
        steps = pairwise(_short_cycle(product))
        return [self.graph.edge(source, target, kinds) for (source, _), (target, kinds) in steps]

    def _subgraph(self, kinds: int) -> nx.DiGraph:
        return self.graph.subgraph(self.members, kinds)

    def _edges(self, path: list[HistoryTxn], kinds: int) -> list[Edge]:
        return [self.graph.edge(source, target, kinds) for source, target in pairwise(path)]


def _anomaly(name: str, cycle: list[Edge]) -> Anomaly:
    if any(edge.needs_realtime or edge.kind == REALTIME for edge in cycle):
        name += names.REALTIME_SUFFIX
    elif any(edge.kind == PROCESS for edge in cycle):
        name += names.PROCESS_SUFFIX
    lines = [f"{edge.source.describe()}\n    {edge}" for edge in cycle]
    message = "Each came before the next, and the last before the first:\n  " + "\n  ".join(lines)
    return Anomaly(name, message, tuple(edge.source for edge in cycle))
