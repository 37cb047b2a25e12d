"""Tracks the snapshots that clients read in several requests, as dumps, paged reads and READ ONLY blocks do.

Clients never close a snapshot. They name it with `as_of`, at any node, until they need it no more.
"""

from __future__ import annotations

from nodes.core.txn.retention import Holds
from nodes.gateway.base.host import GatewayHost

HEARTBEATS_PER_READ = 3  # because one may be lost


class SnapshotRegistry:
    def __init__(self, host: GatewayHost) -> None:
        self._host = host
        self._held_ms = HEARTBEATS_PER_READ * host.constants.hold_every_ms
        self._holds = Holds(self._held_ms)

    def hold(self, ts: int) -> None:
        """Makes the next heartbeats cover this snapshot."""
        self._holds.add(ts, self._host.now)

    def oldest(self) -> int:
        """Returns the timestamp for a heartbeat, or 0 if none is needed."""
        return self._holds.oldest(self._held_ms, self._host.now)
