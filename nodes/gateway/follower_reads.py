"""Serves stale reads, and reads of the past, from this node's replicas (docs/architecture/7-node.md).

A timestamp is *closed* on a shard when all commits up to it are in the shard's log, up to a known slot. While such
reads arrive, the node periodically draws a timestamp and asks the shards' leaders. Other requests pay nothing for this.

    draw ts ──> AskClosed(ts) to each leader ──> ClosedIs(ts or less, slot)
    stale read ──> the largest ts that every shard has closed at a slot applied here ──> SnapshotRead(ts, slot)
    read of the past ──> its own ts, if every shard has closed that or a later one   ──> SnapshotRead(ts, slot)

*Invariants*: a timestamp's age is measured on this node's monotonic clock, from before the draw of an equal or lower
timestamp. If a replica refuses, or nothing recent enough is closed, the read silently falls back to the leaders.
*Left out*: network distance. A node without a replica asks any connected node that has one.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple

import msgspec

from nodes.core.replicated_log import TICK_MS
from nodes.core.txn.messages import AskClosed, ClosedIs, GiveUp, SnapshotRead, SnapshotRefused, SnapshotRows
from nodes.gateway.surroundings import Surroundings
from nodes.sql.schema import Fragment

WANTED_TICKS = 200  # the node keeps polling a shard's leader for this long after the last read
LEAST_TICKS, MAX_TICKS = 4, 40  # bounds of the polling interval, which is a quarter of the allowed staleness
GIVEN_UP_TICKS = 20
CLOSED_KEPT, DRAWS_KEPT = 8, 32


class Wanted(NamedTuple):
    """Asks for a snapshot that is at most `staleness_ms` old and not below `session_token`."""

    staleness_ms: int
    session_token: int


class Closed(NamedTuple):
    """`ts` is closed as of `slot`. The oracle issued it no earlier than `drawn_ms` on this node's monotonic clock."""

    ts: int
    slot: int
    drawn_ms: int


class ClosedTimestamps:
    """Tracks the closed timestamps of each shard."""

    def __init__(self, surroundings: Surroundings, hear: Callable[[int], None]) -> None:
        self._surroundings = surroundings
        self._hear = hear
        self._closed: dict[str, deque[Closed]] = {}  # timestamps rise
        self._draws: deque[tuple[int, int]] = deque(maxlen=DRAWS_KEPT)  # (drawn_ms, ts), both rise
        self._wanted_until: dict[str, int] = {}
        self._period = MAX_TICKS
        self._drawn_at = -MAX_TICKS
        self._is_drawing = False

    def find(self, shards: Iterable[str], wanted: Wanted) -> dict[str, Closed] | None:
        """Returns a common timestamp, with an applied slot for each shard, or None. Also starts polling the leaders."""
        around = self._surroundings
        self._want(shards)
        self._period = min(self._period, max(LEAST_TICKS, wanted.staleness_ms // (4 * TICK_MS)))
        found: dict[str, Closed] = {}
        for shard in shards:
            known = self._applied(shard)
            if known:
                found[shard] = known[-1]
        least = min(found.values(), default=None)
        if least is None or len(found) < len(list(shards)):
            return None
        is_fresh = around.world.steady_ms() - least.drawn_ms <= wanted.staleness_ms
        if not is_fresh or least.ts < wanted.session_token:
            return None
        return {shard: each._replace(ts=least.ts) for shard, each in found.items()}

    def find_past(self, shards: Iterable[str], ts: int) -> dict[str, Closed] | None:
        """Works like `find` for the given `ts`. Returns None unless every shard is known to have closed it."""
        self._want(shards)
        found: dict[str, Closed] = {}
        for shard in shards:
            known = next((each for each in self._applied(shard) if each.ts >= ts), None)
            if known is None:
                return None
            found[shard] = known._replace(ts=ts)
        return found

    def _want(self, shards: Iterable[str]) -> None:
        for shard in shards:
            self._wanted_until[shard] = self._surroundings.now + WANTED_TICKS

    def _applied(self, shard: str) -> list[Closed]:
        """Returns the closed timestamps whose slots the local replica has applied, or all if there is no replica."""
        applied = self._surroundings.applied_slot(shard)
        return [each for each in self._closed.get(shard, ()) if each.slot <= applied or applied < 0]

    def on_closed(self, message: ClosedIs) -> None:
        known = self._closed.setdefault(message.shard, deque(maxlen=CLOSED_KEPT))
        drawn_ms = max((drawn_ms for drawn_ms, ts in self._draws if ts <= message.ts), default=-1)
        if drawn_ms >= 0 and (not known or message.ts > known[-1].ts):
            known.append(Closed(message.ts, message.slot, drawn_ms))

    def tick(self) -> None:
        if not self._wanted_until:
            return
        now = self._surroundings.now
        self._wanted_until = {shard: until for shard, until in self._wanted_until.items() if now < until}
        if not self._wanted_until:
            self._period = MAX_TICKS
        elif not self._is_drawing and now - self._drawn_at >= self._period:
            self._draw()

    def _draw(self) -> None:
        around = self._surroundings
        self._is_drawing, self._drawn_at = True, around.now
        drawn_ms = around.world.steady_ms()

        def drawn(ts: int) -> None:
            self._is_drawing = False
            self._hear(ts)
            self._draws.append((drawn_ms, ts))
            for shard in self._wanted_until:
                around.to_leader(shard, AskClosed(around.node, ts))

        around.timestamp(drawn)


class FollowerRead:
    """Reads from replicas. Calls `then(rows by shard)`, or `then(None)` if the caller must ask the leaders."""

    def __init__(
        self,
        surroundings: Surroundings,
        number: int,
        parts: Mapping[str, list[Fragment]],
        closed: Mapping[str, Closed],
        deadline: int,
        then: Callable[[dict[str, msgspec.Raw] | None], None],
        user: int = 0,
    ) -> None:
        self._surroundings = surroundings
        self._then = then
        self._missing = dict.fromkeys(parts)
        self._rows: dict[str, msgspec.Raw] = {}
        left = max(1, deadline - surroundings.now)
        self._number = number
        self._replicas = {shard: self._replica(shard, number) for shard in parts}
        is_here = set(self._replicas.values()) == {surroundings.node}  # a local read may be slow, but cannot be lost
        patience = left if is_here else GIVEN_UP_TICKS
        self._given_up_at = surroundings.now + min(patience, max(1, left // 2))
        for shard, fragments in parts.items():
            ts, slot, _ = closed[shard]
            message = SnapshotRead(number, surroundings.node, ts, fragments, left * TICK_MS, slot, user)
            surroundings.send(self._replicas[shard], shard, message)

    def give_up(self) -> None:
        """Cancels the read at the replicas that have not answered."""
        for shard in self._missing:
            self._surroundings.send(self._replicas[shard], shard, GiveUp(self._number, self._surroundings.node))

    def _replica(self, shard: str, number: int) -> int:
        around = self._surroundings
        if around.applied_slot(shard) >= 0:
            return around.node
        others = [each for each in around.members_of(shard) if each != around.node and around.is_connected(each)]
        return others[number % len(others)] if others else around.node

    def on_rows(self, message: SnapshotRows) -> None:
        if message.shard in self._missing:
            del self._missing[message.shard]
            self._rows[message.shard] = message.rows
            if not self._missing:
                self._then(self._rows)

    def on_refused(self, message: SnapshotRefused) -> None:
        self._then(None)

    def tick(self) -> None:
        if self._surroundings.now >= self._given_up_at:
            self._then(None)
