"""Defines the base class of follower, candidate and leader (the Raft paper, figure 4).

*Invariants*: a replica has exactly one role, and a role lasts at most one term. A role ignores messages for which it
has no handler. It is never called after it has ended.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from nodes.core.raft.replica import RaftReplica


class Role:
    __slots__ = ("handlers", "replica")

    def __init__(self, replica: RaftReplica) -> None:
        self.replica = replica
        self.handlers: dict[type, Callable[[int, Any], None]] = {}

    def receive(self, sender: int, message: Any) -> None:
        """Handles a message of the current term."""
        handler = self.handlers.get(type(message))
        if handler is not None:
            handler(sender, message)

    def start(self) -> None:
        """Runs when the replica has taken this role."""

    def end(self) -> None:
        """Runs before the replica takes another role."""

    def tick(self) -> None:
        """Runs once per tick."""

    def on_durable(self) -> None:
        """Runs when more records have become durable."""

    def on_peer_lost(self, peer: int) -> None:
        """Runs when the connection to `peer` has broken."""

    def on_compacted(self) -> None:
        """Runs when the log has dropped its oldest entries."""

    def on_installed(self) -> None:
        """Runs when a newer store was installed. The log now starts after the store's applied slot."""

    def has_work(self) -> bool:
        """Returns whether `flush` would send anything."""
        return False

    def flush(self) -> None:
        """Moves deferred messages into the outbox at the start of a drain."""
