"""Reads all shards of a read-only request at one timestamp, without locks (docs/architecture/5-shard-transactions.md).

The timestamp is fresh from the oracle, or a past one that the oracle is known to have reached. Replicas serve a past
timestamp if it is closed. Otherwise the leaders do, and after a leader change the read is resent at the same timestamp.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from nodes.core.replicated_log import TICK_MS
from nodes.core.txn.messages import FAILED, NOT_LEADER, STALE, GiveUp, SnapshotRead, SnapshotRefused, SnapshotRows
from nodes.gateway.as_of import AsOf
from nodes.gateway.surroundings import Surroundings
from nodes.sql.schema import Fragment
from txstore.errors import BadRequest, StoreError, Unavailable

ASK_AGAIN_TICKS = 20


class _Part:
    __slots__ = ("fragments", "rows", "sent_at", "sent_to")

    def __init__(self, fragments: list[Fragment]) -> None:
        self.fragments = fragments
        self.rows: msgspec.Raw | None = None
        self.sent_to = 0
        self.sent_at = 0


Rows = dict[str, msgspec.Raw]  # each shard's rows, encoded as in SnapshotRows


def nowhere_near(ts: int, then: Callable[[Rows | None], None]) -> bool:
    """Declines every follower read, so that the run asks only leaders."""
    return False


class SnapshotRun:
    """Calls `then(ts, rows by shard, error, stale)` once. `stale` is -1, or the catalog version of a shard that refused
    the plan. `near(ts, then)` returns True if it tries replicas; it later passes their rows, or None if they failed."""

    def __init__(
        self,
        surroundings: Surroundings,
        number: int,
        parts: dict[str, list[Fragment]],
        deadline: int,
        as_of: AsOf | None,
        then: Callable[[int, Rows, StoreError | None, int], None],
        near: Callable[[int, Callable[[Rows | None], None]], bool] = nowhere_near,
        user: int = 0,
    ) -> None:
        self.is_over = False
        self._surroundings = surroundings
        self._number = number
        self._parts = {shard: _Part(fragments) for shard, fragments in parts.items()}
        self._deadline = deadline
        self._then = then
        self._as_of = as_of
        self._ts = 0  # the timestamp to read at
        self._near = near
        self._user = user
        self._is_near = False

    def begin(self, heard: int) -> None:
        """`heard` is the newest timestamp that this gateway has seen."""
        if self._as_of is not None and 0 < self._as_of.ts <= heard:
            self._on_timestamp(heard)
        else:
            self._surroundings.timestamp(self._on_timestamp)

    def on_rows(self, message: SnapshotRows) -> None:
        part = self._parts.get(message.shard)
        if self.is_over or part is None:
            return
        part.rows = message.rows
        if all(p.rows is not None for p in self._parts.values()):
            self._end(None)

    def on_refused(self, message: SnapshotRefused) -> None:
        part = self._parts.get(message.shard)
        if self.is_over or part is None or part.rows is not None:
            return
        if message.cause == NOT_LEADER:
            part.sent_to = 0
        elif message.cause == STALE:
            self._end(None, message.version)
        elif message.cause == FAILED and message.error is not None:
            self._end(StoreError.of(message.error))
        else:
            self._end(Unavailable(f"{message.shard} could not serve the snapshot by the deadline; nothing was changed"))

    def give_up(self) -> None:
        """Cancels the read at the leaders that have not answered."""
        self.is_over = True
        for shard, part in self._parts.items():
            if part.sent_to and part.rows is None:
                self._surroundings.send(part.sent_to, shard, GiveUp(self._number, self._surroundings.node))

    def tick(self) -> None:
        now = self._surroundings.now
        if now >= self._deadline:
            self._end(Unavailable(f"{self._what_is_missing()}; it was a read, nothing was changed"))
        elif self._ts and not self._is_near:
            for shard, part in self._parts.items():
                leader = self._surroundings.leader_of(shard)
                is_due = leader != part.sent_to or now - part.sent_at >= ASK_AGAIN_TICKS
                if part.rows is None and leader and is_due:
                    self._send(shard)

    def _what_is_missing(self) -> str:
        silent = [shard for shard, part in self._parts.items() if part.rows is None] if self._ts else ["c1"]
        why = "; ".join(map(self._surroundings.silence_of, silent))
        return f"no {'rows' if self._ts else 'timestamp'} by the deadline: {why}"

    def _on_timestamp(self, newest: int) -> None:
        if self.is_over:
            return
        try:
            self._ts = self._as_of.at(newest) if self._as_of is not None else newest
        except BadRequest as error:
            self._end(error)
            return
        self._is_near = self._as_of is not None and not self._as_of.is_recent and self._near(self._ts, self._on_near)
        if not self._is_near:
            self._ask_leaders()

    def _on_near(self, rows: Rows | None) -> None:
        self._is_near = False
        if self.is_over:
            return
        if rows is None:
            self._ask_leaders()
            return
        for shard, part in self._parts.items():
            part.rows = rows[shard]
        self._end(None)

    def _ask_leaders(self) -> None:
        for shard in self._parts:
            self._send(shard)

    def _send(self, shard: str) -> None:
        part = self._parts[shard]
        left_ms = max(1, self._deadline - self._surroundings.now) * TICK_MS
        message = SnapshotRead(self._number, self._surroundings.node, self._ts, part.fragments, left_ms, 0, self._user)
        part.sent_to = self._surroundings.to_leader(shard, message)
        part.sent_at = self._surroundings.now

    def _end(self, error: StoreError | None, stale: int = -1) -> None:
        if not self.is_over:
            self.is_over = True
            rows = {shard: part.rows for shard, part in self._parts.items() if part.rows is not None}
            self._then(self._ts, rows, error, stale)
