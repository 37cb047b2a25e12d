"""Notices that a group has lost its majority, so that a statement without a timeout does not wait for it for ever.

An *outage* lasts while a group seems unavailable. A wait for the store ends when both it and an outage that concerns it
have lasted OUTAGE_MS. So shorter waits, and all work in the workers, go on.

A user shard's outage concerns only the waits for that shard. If the holder of a lock elsewhere needs it, that holder's
own wait ends. Any other outage concerns all waits, because they may depend on the oracle, or on the commit group of a
transaction that holds a lock.
"""

from __future__ import annotations

from collections.abc import Container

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
        self._checked_at = host.now
        self._available_at: dict[str, int] = {}  # for each group with an outage, the tick at which it last had none
        self._leaderless: set[str] = set()

    def on_leader_missing(self, group: str) -> None:
        """Notes that a replica knows no leader. A node without a replica of that group would go on guessing one."""
        self._leaderless.add(group)

    def tick(self) -> None:
        host = self._host
        if host.now % CHECK_TICKS:
            return
        groups = [SYSTEM_SHARD, *ids.coordinator_groups(host.coordinators), *host.shards.names]
        down = [group for group in groups if group in self._leaderless or not seems_available(host, group)]
        if host.disk_outage is not None:  # that concerns all waits, like an outage of the system shard
            down.append(SYSTEM_SHARD)
        self._available_at = {group: self._available_at.get(group, self._checked_at) for group in down}
        self._checked_at = host.now
        self._leaderless.clear()

    def ends_wait(self, begun_at: int, shards: Container[str] | None) -> bool:
        """Returns whether an outage has taken up the last OUTAGE_MS of a wait that began at this tick, and needs these
        user `shards`. None stands for all.
        """
        host = self._host
        for group, available_at in self._available_at.items():
            is_lasting = (host.now - max(begun_at, available_at)) * TICK_MS >= OUTAGE_MS
            if is_lasting and (shards is None or group in shards or group not in host.shards.names):
                return True
        return False
