"""Serves the later rounds of a fresh snapshot from this node's replicas (docs/architecture/5-shard-transactions.md).

    fetch ts ─┬─> first round at its leaders ─────────────────────────────────┬─> later rounds, without a message
              └─> ReadIndexRequest(ts) to each leader ──> (slot, write locks) ─┘

*Invariant*: a replica is read at `ts` only under a read index for `ts` or a later timestamp, when it has applied that
slot, and if the read conflicts with none of those locks. In every other case the caller asks the leader.
*Left out*: scans, which the leaders run in parallel. See Ongaro's dissertation, section 6.4, on reads at followers.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import msgspec

from nodes.core.limits import may_run_inline
from nodes.core.locks import CONFLICT, JOIN, MODES, Resource
from nodes.core.replicated_log import LogPosition
from nodes.core.txn.messages import ReadIndexRequest, ReadIndexResponse
from nodes.gateway.base.host import GatewayHost
from nodes.sql.schema import Fragment

MAX_SHARDS = 16  # with more shards, most requests would concern shards that the statement never reads


class ReadIndex(NamedTuple):
    """Holds a ReadIndexResponse."""

    ts: int
    chosen: LogPosition
    locks: dict[Resource, int]

    def conflicts_with(self, fragments: list[Fragment]) -> bool:
        for fragment in fragments if self.locks else ():
            for lock in fragment.locks:
                held = self.locks.get((lock.table, lock.key))
                if held is not None and CONFLICT[held][MODES[lock.mode]]:
                    return True
        return False


class LocalReads:
    """Keeps the newest read index of each shard, which all statements share."""

    def __init__(self, host: GatewayHost) -> None:
        self._host = host
        self._indexes: dict[str, ReadIndex] = {}
        self._queued_ts = 0
        self._requested: dict[str, int] = {}  # the newest unanswered timestamp of each shard, within this tick
        self._waiting: dict[str, list[Callable[[], None]]] = {}

    def prefetch(self, ts: int) -> None:
        """Requests read indexes for `ts`. All calls in one turn of the event loop share the messages."""
        if len(self._host.shards.live) > MAX_SHARDS:
            return
        if not self._queued_ts:
            self._host.env.call_soon(self._request)
        self._queued_ts = max(self._queued_ts, ts)

    def _request(self) -> None:
        host, ts = self._host, self._queued_ts
        self._queued_ts = 0
        for shard in [shard for shard in host.shards.names if host.applied_slot(shard) >= 0]:
            if host.to_leader(shard, ReadIndexRequest(host.node, ts, host.epoch_of(shard))):
                self._requested[shard] = ts

    def on_response(self, message: ReadIndexResponse) -> None:
        shard = message.shard
        if message.locks is not None and self._index_for(shard, message.ts) is None:
            locks: dict[Resource, int] = {}
            for table, key, mode in message.locks:
                locks[table, key] = JOIN[locks.get((table, key), mode)][mode]
            self._indexes[shard] = ReadIndex(message.ts, LogPosition(message.slot, message.epoch), locks)
        if self._requested.get(shard) == message.ts:
            del self._requested[shard]
        for resume in self._waiting.pop(shard, []):
            resume()

    def wait_for_index(self, shard: str, ts: int, resume: Callable[[], None]) -> bool:
        """Returns whether a read index for `ts` is on its way. If so, an answer within this tick calls `resume`."""
        is_expected = self._requested.get(shard, 0) >= ts and self._index_for(shard, ts) is None
        if is_expected:
            self._waiting.setdefault(shard, []).append(resume)
        return is_expected

    def read(self, shard: str, fragments: list[Fragment], ts: int) -> msgspec.Raw | None:
        """Returns the rows, or None if the leader must be asked."""
        index = self._index_for(shard, ts)
        if index is None or not may_run_inline(fragments) or index.conflicts_with(fragments):
            return None
        return self._host.read_replica(shard, index.chosen, fragments, ts)

    def _index_for(self, shard: str, ts: int) -> ReadIndex | None:
        index = self._indexes.get(shard)
        return index if index is not None and index.ts >= ts else None

    def tick(self) -> None:
        """Nothing is resent, because the waiting reads now ask the leaders."""
        self._requested.clear()
        self._waiting.clear()
