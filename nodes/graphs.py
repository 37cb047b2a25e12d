"""Walks the graph of the dependencies between schema objects."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Protocol


class Named(Protocol):
    """A schema object, or its entry in the catalog."""

    @property
    def name(self) -> str: ...


def closure[Entry: Named](entries: Iterable[Entry], follow: Callable[[Entry], Iterable[Entry]]) -> list[Entry]:
    """Returns the entries together with all that `follow` leads to, directly or not."""
    reached = {entry.name: entry for entry in entries}
    pending = list(reached.values())
    while pending:
        for entry in follow(pending.pop()):
            if entry.name not in reached:
                reached[entry.name] = entry
                pending.append(entry)
    return list(reached.values())
