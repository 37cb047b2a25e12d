"""Notices that a group has lost its majority, so that a statement without a timeout does not wait for it for ever.

An *outage* lasts while some group seems unavailable. It does not matter which one, because a wait at a healthy shard
may depend on it: on the oracle, or on the commit group of a transaction that holds a lock. A wait for the store ends
when both it and the outage have lasted OUTAGE_MS. So shorter waits, and all work in the workers, go on.
"""

from __future__ import annotations

from nodes.constants import SYSTEM_SHARD
from nodes.core.replicated_log import TICK_MS
from nodes.gateway.host import GatewayHost, seems_available
from txstore.protocol import ids

OUTAGE_MS = 60_000
CHECK_TICKS = 20


class OutageDetector:
    """Checks the groups once in CHECK_TICKS, from what the node knows anyway. It sends no messages."""

    def __init__(self, host: GatewayHost) -> None:
        self._host = host
        self._available_at = host.now  # the tick at which all groups last seemed available
        self._is_leader_missing = False

    def on_leader_missing(self) -> None:
        """Notes that a replica knows no leader. A node without a replica of that group would go on guessing one."""
        self._is_leader_missing = True

    def tick(self) -> None:
        host = self._host
        if host.now % CHECK_TICKS:
            return
        groups = [SYSTEM_SHARD, *ids.coordinator_groups(host.coordinators), *host.shards.names]
        is_available = all(seems_available(host, group) for group in groups)
        if is_available and not self._is_leader_missing and host.disk_outage is None:
            self._available_at = host.now
        self._is_leader_missing = False

    def ends_wait(self, begun_at: int) -> bool:
        """Returns whether an outage has taken up the last OUTAGE_MS of a wait that began at this tick."""
        return (self._host.now - max(begun_at, self._available_at)) * TICK_MS >= OUTAGE_MS
