"""Finds cycles in a directed graph, such as a wait-for graph.

*Invariant*: the same edges in the same order give the same cycle, whatever the hash seed.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable
from typing import TypeVar

Vertex = TypeVar("Vertex", bound=Hashable)


def cycle_in(edges: Iterable[tuple[Vertex, Vertex]]) -> list[Vertex]:
    """Returns the vertices of a cycle in order, or [] if there is none.

    Vertices without incoming edges are removed repeatedly. Walking backwards from any that remains leads to a cycle.
    """
    onward: dict[Vertex, dict[Vertex, None]] = {}
    count: dict[Vertex, int] = {}  # incoming edges
    for one, other in edges:
        if other not in onward.setdefault(one, {}):
            onward[one][other] = None
            count[other] = count.get(other, 0) + 1
    free = [vertex for vertex in onward if not count.get(vertex)]
    while free:
        for other in onward.pop(free.pop()):
            count[other] -= 1
            if not count[other] and other in onward:
                free.append(other)
    return _walk(onward)


def _walk(onward: dict[Vertex, dict[Vertex, None]]) -> list[Vertex]:
    """Walks backwards until a vertex repeats. Every remaining vertex has a remaining predecessor."""
    back: dict[Vertex, Vertex] = {}
    for one, others in onward.items():
        for other in others:
            back.setdefault(other, one)
    if not back or not onward:
        return []
    path: list[Vertex] = [next(iter(onward))]
    places = {path[0]: 0}
    while back[path[-1]] not in places:
        path.append(back[path[-1]])
        places[path[-1]] = len(path) - 1
    return path[places[back[path[-1]]] :][::-1]
