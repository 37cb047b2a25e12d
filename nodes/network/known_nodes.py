"""Tracks the other nodes and their addresses, and decides whose messages are accepted.

The configuration lists the founders. The roster in `s0` lists the nodes that joined or were removed since.

*Invariants*: a node that lost its data counts as unknown, although its number is known. A removed node is ignored, but
stays connected for a while so that it learns of its removal.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol

from nodes.core.founding import Founding
from nodes.core.membership import NodeFacts, Roster, facts_of
from nodes.replicas.placement import SYSTEM
from nodes.runtime.messages import MembersAre
from txstore.protocol.ids import group_code

Address = tuple[str, int]
GONE_S = 10.0


class Dialler(Protocol):
    """The transport implements this interface."""

    def know(self, peer: int, address: Address) -> None: ...

    def forget(self, peer: int) -> None: ...


class KnownNodes:
    """`later(seconds, then)` sets a timer. `founding()` is None until the cluster exists."""

    def __init__(
        self,
        founders: dict[int, Address],
        later: Callable[[float, Callable[[], None]], None],
        founding: Callable[[], Founding | None],
    ) -> None:
        self.addresses = dict(founders)
        self.roster = Roster()
        self._later = later
        self._founding = founding

    def follow(self, roster: Roster, transport: Dialler) -> None:
        """Dials the nodes that joined. Disconnects removed nodes after they have had time to learn of that."""
        self.roster = roster
        for facts in roster.joined:
            self.addresses[facts.number] = (facts.host, facts.port)
            transport.know(facts.number, (facts.host, facts.port))
        for node in roster.gone:
            if self.addresses.pop(node, None) is not None:
                self._later(GONE_S, lambda node=node: transport.forget(node))  # type: ignore[misc]

    def still_asking(self, asked: dict[int, NodeFacts], is_heard: Callable[[int], bool]) -> dict[int, NodeFacts]:
        """Returns the nodes that `asked` to join, are still connected, and were neither admitted nor removed."""
        settled = {facts.number for facts in self.roster.joined}.union(self.roster.gone)
        return {node: facts for node, facts in asked.items() if is_heard(node) and node not in settled}

    def heeded(self, node: int, incarnation: bytes | None, items: list[tuple[int, Any]]) -> list[tuple[int, Any]]:
        """Returns the messages to accept. From an unknown node, that is only a membership of `s0` that names the
        sender. Without this exception, a node would never learn of one that joined while it was down."""
        if self.is_known(node, incarnation):
            return items
        return [item for item in items if self._introduces(node, incarnation, *item)]

    def _introduces(self, node: int, incarnation: bytes | None, code: int, message: Any) -> bool:
        if code != group_code(SYSTEM) or not isinstance(message, MembersAre) or node in self.roster.gone:
            return False
        return (node, incarnation) in [(facts.number, facts.incarnation) for facts in message.members.roster.joined]

    def is_known(self, node: int, incarnation: bytes | None) -> bool:
        """Returns whether this incarnation founded or joined the cluster under this number."""
        founding = self._founding()
        if founding is None or node in self.roster.gone:
            return False
        if (founder := founding.incarnations.get(node)) is not None:
            return founder == incarnation
        facts = facts_of(self.roster, node)
        return facts is not None and facts.incarnation == incarnation
