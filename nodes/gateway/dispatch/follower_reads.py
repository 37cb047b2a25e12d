"""Serves stale reads, and reads of the past, from this node's replicas.

A timestamp is *closed* on a shard when all commits up to it are in the shard's log, up to a known slot. While such
reads arrive, the node periodically fetches a timestamp and asks the shards' leaders. Other requests pay nothing for
this.

    fetch ts ──> ClosedTimestampRequest(ts) to each leader ──> ClosedTimestampResponse(ts or less, slot)
    stale read ──> the largest ts that every shard has closed at a slot applied here ──> SnapshotRead(ts, slot)
    read of the past ──> its own ts, if every shard has closed that or a later one   ──> SnapshotRead(ts, slot)

*Invariants*: a closed timestamp never counts as younger than it is. Its age is measured on this node's monotonic clock,
from the moment at which the node asked the oracle for an equal or lower one. If a replica refuses, or nothing recent
enough is closed, the read silently falls back to the leaders.
*Left out*: network distance. A node without a replica asks any connected node that has one.
See docs/architecture/transactions.md#follower-reads.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple

import msgspec

from nodes.core.replicated_log import TICK_MS
from nodes.core.txn.messages import (
    CancelRead,
    ClosedTimestampRequest,
    ClosedTimestampResponse,
    SnapshotRead,
    SnapshotRefused,
    SnapshotRows,
)
from nodes.gateway.host import GatewayHost
from nodes.sql.fragments import Fragment

KEEP_POLLING_TICKS = 200  # the node keeps polling a shard's leader for this long after the last read
# The polling interval is a quarter of the allowed staleness, within these bounds.
MIN_POLL_TICKS = 4
MAX_POLL_TICKS = 40
REMOTE_TIMEOUT_TICKS = 20  # the leaders are asked if another node's replica has not answered by then
MAX_CLOSED = 8  # the closed timestamps that are remembered for each shard
MAX_FETCHES = 32  # the fetched timestamps whose age is remembered


class StalenessBound(NamedTuple):
    """Asks for a snapshot that is at most `staleness_ms` old and not below `session_token`."""

    staleness_ms: int
    session_token: int


class ClosedTimestamp(NamedTuple):
    """Says that a shard's log has all commits up to the timestamp `ts`, once it is applied up to `slot`.

    The oracle issued `ts` no earlier than `fetched_ms` on this node's monotonic clock.
    """

    ts: int
    slot: int
    fetched_ms: int


class ClosedTimestamps:
    """Polls the shards' leaders for their closed timestamps, and chooses the timestamp of a read from these.

    `observe` gets every timestamp that it learns.
    """

    def __init__(self, host: GatewayHost, observe: Callable[[int], None]) -> None:
        self._host = host
        self._observe = observe
        self._closed: dict[str, deque[ClosedTimestamp]] = {}  # timestamps rise
        self._fetches: deque[tuple[int, int]] = deque(maxlen=MAX_FETCHES)  # (fetched_ms, ts), both rise
        self._poll_until: dict[str, int] = {}  # the tick at which the polling of each shard ends
        self._period = MAX_POLL_TICKS  # the polling interval, which the most demanding reader decides
        self._fetched_at = -MAX_POLL_TICKS
        self._is_fetching = False

    def find(self, shards: Iterable[str], staleness: StalenessBound) -> dict[str, ClosedTimestamp] | None:
        """Returns the newest timestamp that all shards have closed, with the slot from which each can serve it.

        Returns None if there is none, or if it does not satisfy `staleness`. In any case it starts polling the leaders.
        """
        host = self._host
        self._keep_polling(shards)
        self._period = min(self._period, max(MIN_POLL_TICKS, staleness.staleness_ms // (4 * TICK_MS)))
        newest: dict[str, ClosedTimestamp] = {}
        for shard in shards:
            closed = self._applied(shard)
            if closed:
                newest[shard] = closed[-1]
        oldest = min(newest.values(), default=None)
        if oldest is None or len(newest) < len(list(shards)):
            return None
        is_fresh = host.env.monotonic_ms() - oldest.fetched_ms <= staleness.staleness_ms
        if not is_fresh or oldest.ts < staleness.session_token:
            return None
        # A shard that has closed a timestamp has also closed all lower ones.
        return {shard: latest._replace(ts=oldest.ts) for shard, latest in newest.items()}

    def find_past(self, shards: Iterable[str], ts: int) -> dict[str, ClosedTimestamp] | None:
        """Works like `find` for the given `ts`. Returns None unless every shard is known to have closed it."""
        self._keep_polling(shards)
        by_shard: dict[str, ClosedTimestamp] = {}
        for shard in shards:
            closed = next((candidate for candidate in self._applied(shard) if candidate.ts >= ts), None)
            if closed is None:
                return None
            by_shard[shard] = closed._replace(ts=ts)
        return by_shard

    def _keep_polling(self, shards: Iterable[str]) -> None:
        for shard in shards:
            self._poll_until[shard] = self._host.now + KEEP_POLLING_TICKS

    def _applied(self, shard: str) -> list[ClosedTimestamp]:
        """Returns the closed timestamps whose slots the local replica has applied, or all if there is no replica."""
        applied = self._host.applied_slot(shard)
        return [closed for closed in self._closed.get(shard, ()) if closed.slot <= applied or applied < 0]

    def on_closed(self, message: ClosedTimestampResponse) -> None:
        """Records a leader's answer, if it is newer than the last one and its age is known."""
        closed = self._closed.setdefault(message.shard, deque(maxlen=MAX_CLOSED))
        # The oracle issued this timestamp after each fetch of an equal or lower one had begun.
        fetched_ms = max((fetched_ms for fetched_ms, ts in self._fetches if ts <= message.ts), default=-1)
        if fetched_ms >= 0 and (not closed or message.ts > closed[-1].ts):
            # The gateway may not have seen this timestamp, because nodes/replicas/recovery_points.py asks, too.
            self._observe(message.ts)
            closed.append(ClosedTimestamp(message.ts, message.slot, fetched_ms))

    def tick(self) -> None:
        """Stops polling the shards that nobody has read lately, and starts the next poll of the others if it is due."""
        if not self._poll_until:
            return
        now = self._host.now
        self._poll_until = {shard: until for shard, until in self._poll_until.items() if now < until}
        if not self._poll_until:
            self._period = MAX_POLL_TICKS
        elif not self._is_fetching and now - self._fetched_at >= self._period:
            self._fetch_timestamp()

    def _fetch_timestamp(self) -> None:
        """Fetches a timestamp, and asks the leaders of the polled shards how far they have closed it."""
        host = self._host
        self._is_fetching = True
        self._fetched_at = host.now
        fetched_ms = host.env.monotonic_ms()

        def on_timestamp(ts: int) -> None:
            self._is_fetching = False
            self._observe(ts)
            self._fetches.append((fetched_ms, ts))
            for shard in self._poll_until:
                host.to_leader(shard, ClosedTimestampRequest(host.node, ts))

        host.timestamp(on_timestamp)


class FollowerRead:
    """One read of a closed timestamp from one replica of each shard. The constructor sends it.

    It calls `callback(rows by shard)`, or `callback(None)` if the caller must ask the leaders.
    """

    def __init__(
        self,
        host: GatewayHost,
        request_id: int,
        parts: Mapping[str, list[Fragment]],
        closed: Mapping[str, ClosedTimestamp],
        deadline: int,
        callback: Callable[[dict[str, msgspec.Raw] | None], None],
        user: int = 0,
    ) -> None:
        self._host = host
        self._callback = callback
        self._missing = dict.fromkeys(parts)  # the set of shards that have not answered
        self._rows: dict[str, msgspec.Raw] = {}
        ticks_left = max(1, deadline - host.now)
        self._request_id = request_id
        self._replicas = {shard: self._replica(shard, request_id) for shard in parts}
        is_local = set(self._replicas.values()) == {host.node}  # a local read cannot be lost, so it may take longer
        timeout = ticks_left if is_local else REMOTE_TIMEOUT_TICKS
        # At least half of the time is left for the leaders, in case the replicas fail.
        self._times_out_at = host.now + min(timeout, max(1, ticks_left // 2))
        for shard, fragments in parts.items():
            ts, slot, _ = closed[shard]
            message = SnapshotRead(request_id, host.node, ts, fragments, ticks_left * TICK_MS, slot, user)
            host.send(self._replicas[shard], shard, message)

    def cancel(self) -> None:
        """Cancels the read at the replicas that have not answered."""
        for shard in self._missing:
            self._host.send(self._replicas[shard], shard, CancelRead(self._request_id, self._host.node))

    def _replica(self, shard: str, request_id: int) -> int:
        """Returns the node to ask: this one if it has a replica, or else the connected members in turn."""
        host = self._host
        if host.applied_slot(shard) >= 0:
            return host.node
        others = [node for node in host.members_of(shard) if node != host.node and host.is_connected(node)]
        return others[request_id % len(others)] if others else host.node

    def on_rows(self, message: SnapshotRows) -> None:
        if message.shard in self._missing:
            del self._missing[message.shard]
            self._rows[message.shard] = message.rows
            if not self._missing:
                self._callback(self._rows)

    def on_refused(self, message: SnapshotRefused) -> None:
        self._callback(None)

    def tick(self) -> None:
        if self._host.now >= self._times_out_at:
            self._callback(None)
