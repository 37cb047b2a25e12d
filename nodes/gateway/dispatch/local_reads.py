"""Serves a fresh snapshot from this node's replicas (docs/architecture/transactions.md#snapshot-reads).

    the oracle draws ts ──> ReadIndexRequest(ts) to each node ──> epochs, slots, write locks ──> all rounds, locally

A shard's *read index* says how far a replica must have applied the log to serve a timestamp, and which rows the
transactions in flight may still change. The shard's leader gives it, and it counts once a majority is known to be in
that leader's epoch. reads.py asks for read indexes when a statement will need several rounds.

The oracle sends these requests for the gateway, as soon as it has drawn the timestamp. So when a leader answers, each
transaction that commits below that timestamp is already applied there, or is in flight and holds its locks.

*Invariant*: a replica is read at `ts` only under a read index for `ts` or a later timestamp, when it has applied that
slot, and if the read conflicts with none of those locks. In every other case the caller asks the leader.

*Left out*: scans of large tables, which the leaders run in parallel. See Ongaro's dissertation, section 6.4, on reads
at followers.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import msgspec

from nodes.core.host import GATEWAY
from nodes.core.locks import CONFLICT, JOIN, MODES, Mode, Resource
from nodes.core.oracle import Witnesses
from nodes.core.replicated_log import LogPosition
from nodes.core.txn.messages import LeaderState, ReadIndexRequest, ReadIndexResponse
from nodes.gateway.host import GatewayHost
from nodes.sql.fragments import Fragment

MAX_SHARDS = 16  # with more shards, most requests would concern shards that the statement never reads
MAX_PAIRED_REPLICAS = 3  # among this many, the leader and the gateway are a majority
INDEX_TIMEOUT_TICKS = 2  # one tick may end at once, so only the second shows that an answer is late


class ReadIndex(NamedTuple):
    """Holds a LeaderState that a majority has confirmed.

    The log up to `chosen` has all commits at or below `ts`, except for writes under `locks`. These are the locks of the
    transactions in flight, as the mode of each (table id, key).
    """

    ts: int
    chosen: LogPosition
    locks: dict[Resource, Mode]

    def conflicts_with(self, fragments: list[Fragment]) -> bool:
        """Returns whether a transaction in flight may write what the fragments read."""
        for fragment in fragments if self.locks else ():
            for lock in fragment.locks:
                held = self.locks.get((lock.table, lock.key))
                if held is not None and CONFLICT[held][MODES[lock.mode]]:
                    return True
        return False


class _Barrier:
    """Collects the answers to the ReadIndexRequests for one timestamp.

    `missing` maps each shard that is not settled yet to the nodes that it still waits for.
    """

    def __init__(self, begun_at: int, asked: dict[str, list[int]]) -> None:
        self.begun_at = begun_at  # a tick
        self.missing = {shard: list(nodes) for shard, nodes in asked.items()}
        self.leaders: dict[str, LeaderState] = {}  # by shard
        self.epochs: dict[int, dict[str, int]] = {}  # the epochs of each node's replicas, by node and shard

    def confirmed(self, shard: str) -> LeaderState | None:
        """Returns the state of the shard's leader if a majority of the voters has answered in its epoch."""
        state = self.leaders.get(shard)
        if state is None:
            return None
        agreeing = [node for node in state.voters if self.epochs.get(node, {}).get(shard) == state.leader_epoch]
        return state if 2 * len(agreeing) > len(state.voters) else None


class LocalReads:
    """Keeps the newest read index of each shard, which all statements share."""

    def __init__(self, host: GatewayHost) -> None:
        self._host = host
        self._indexes: dict[str, ReadIndex] = {}
        self._asked: dict[str, list[int]] = {}  # the latest witnesses of each shard
        self._newest_ts = 0  # of any barrier so far
        self._barriers: dict[int, _Barrier] = {}  # the open ones, by timestamp
        # These are the reads that wait for a read index, by shard and request id, as (timestamp, resume).
        self._waiting: dict[str, dict[int, tuple[int, Callable[[], None]]]] = {}

    def witnesses(self) -> Witnesses:
        """Returns whom the oracle must ask about the shards of which this node has a replica."""
        host = self._host
        names = host.shards.names if len(host.shards.live) <= MAX_SHARDS else ()
        self._asked = {shard: self._witnesses_of(shard) for shard in names if host.applied_slot(shard) >= 0}
        by_node: Witnesses = {}
        for shard, nodes in self._asked.items():
            for node in nodes:
                by_node.setdefault(node, []).append(shard)
        return by_node

    def _witnesses_of(self, shard: str) -> list[int]:
        """Returns this node, and the others whose answers can confirm the shard's leader.

        With at most MAX_PAIRED_REPLICAS members, a follower asks only the leader, because the two of them are a
        majority.
        """
        host = self._host
        leader = host.leader_of(shard)
        members = host.members_of(shard)
        if leader != host.node and len(members) <= MAX_PAIRED_REPLICAS:
            return [host.node, leader] if leader else [host.node]
        return [host.node, *[node for node in members if node != host.node]]

    def on_request(self, sender: int, message: ReadIndexRequest) -> None:
        host = self._host
        response = host.replica_states(message.shards, message.ts)
        if message.gateway == host.node:  # at once, so that the reads find the barrier when their timestamps follow
            self.on_response(host.node, response)
        else:
            host.send(message.gateway, GATEWAY, response)

    def on_response(self, sender: int, message: ReadIndexResponse) -> None:
        """Records one node's answer, and resumes the reads of the shards that it settles.

        A shard is settled when its leader is confirmed, or when all its witnesses have answered without confirming one.
        """
        if message.ts > self._newest_ts:
            self._newest_ts = message.ts
            self._barriers[message.ts] = _Barrier(self._host.now, self._asked)
        barrier = self._barriers.get(message.ts)
        if barrier is None:
            return
        barrier.epochs[sender] = message.epochs
        barrier.leaders.update(message.leaders)
        settled = []
        for shard, nodes in barrier.missing.items():
            if sender in nodes:
                nodes.remove(sender)
            state = barrier.confirmed(shard)
            if state is not None:
                self._keep(shard, state)
            if state is not None or not nodes:
                settled.append(shard)
        for shard in settled:
            del barrier.missing[shard]
        if not barrier.missing:
            del self._barriers[message.ts]
        self._resume(settled, message.ts)

    def _keep(self, shard: str, state: LeaderState) -> None:
        """Stores a confirmed state as the shard's read index, unless it had too many locks to list, or is not the
        newest.
        """
        if state.locks is not None and self._index_for(shard, state.ts) is None:
            locks: dict[Resource, Mode] = {}
            for table, key, mode in state.locks:
                # Several transactions may hold the same lock, so their modes are combined.
                locks[table, key] = JOIN[locks.get((table, key), mode)][mode]
            self._indexes[shard] = ReadIndex(state.ts, LogPosition(state.slot, state.epoch), locks)

    def _resume(self, shards: list[str], settled_ts: int) -> None:
        """Continues the reads of these shards that wait for a timestamp up to `settled_ts`."""
        for shard in shards:
            for request_id, (ts, resume) in self._waiting.pop(shard, {}).items():
                if ts <= settled_ts:
                    resume()
                else:
                    self._waiting.setdefault(shard, {})[request_id] = (ts, resume)

    def wait_for_index(self, shard: str, request_id: int, ts: int, resume: Callable[[], None]) -> None:
        """Calls `resume` at once, unless a read index for `ts` is missing but on its way.

        In that case it calls `resume` when the shard is settled, and after INDEX_TIMEOUT_TICKS at the latest.
        """
        if self._index_for(shard, ts) is None and self._is_index_expected(shard, ts):
            self._waiting.setdefault(shard, {})[request_id] = (ts, resume)
        else:
            resume()

    def _is_index_expected(self, shard: str, ts: int) -> bool:
        return any(barrier_ts >= ts and shard in barrier.missing for barrier_ts, barrier in self._barriers.items())

    def is_waiting(self, shard: str, request_id: int) -> bool:
        """Returns whether this read waits for the shard's read index, and so will be resumed from here."""
        return shard in self._waiting and request_id in self._waiting[shard]

    def read(self, shard: str, fragments: list[Fragment], ts: int) -> msgspec.Raw | None:
        """Reads the local replica at `ts`. Returns the encoded rows, or None if the leader must be asked."""
        index = self._index_for(shard, ts)
        if index is None or index.conflicts_with(fragments):
            return None
        return self._host.read_replica(shard, index.chosen, fragments, ts)

    def _index_for(self, shard: str, ts: int) -> ReadIndex | None:
        index = self._indexes.get(shard)
        return index if index is not None and index.ts >= ts else None

    def tick(self) -> None:
        """Gives up the requests that are late. Nothing is resent, because their reads then ask the leaders."""
        for ts, barrier in list(self._barriers.items()):
            if self._host.now - barrier.begun_at >= INDEX_TIMEOUT_TICKS:
                del self._barriers[ts]
                self._resume(list(barrier.missing), ts)
