"""Reads all shards of a read-only request at one timestamp, without locks.

Callers use `ReadRouter`. They pass `parts`, which has the fragments of SQL that each shard runs, and get each shard's
rows.

The timestamp is fresh from the oracle, or a past one that the oracle is known to have reached. Replicas serve a past
timestamp if it is closed (follower_reads.py). Otherwise the leaders do, and after a leader change the read is resent at
the same timestamp. A read of the LATEST rows skips the oracle if it asks one shard for a few keys. A snapshot that is
read in several rounds tries this node's replicas (local_reads.py).
See docs/architecture/transactions.md#snapshot-reads.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import suppress
from enum import Enum, auto
from functools import partial
from typing import Any

import msgspec

from nodes.core.host import GATEWAY
from nodes.core.limits import may_run_inline
from nodes.core.replicated_log import TICK_MS
from nodes.core.txn.messages import (
    CancelRead,
    ClosedTimestampResponse,
    ReadIndexRequest,
    ReadIndexResponse,
    RefusalCause,
    SnapshotRead,
    SnapshotRefused,
    SnapshotRows,
)
from nodes.gateway.dispatch.as_of import AsOf
from nodes.gateway.dispatch.follower_reads import ClosedTimestamp, ClosedTimestamps, FollowerRead, StalenessBound
from nodes.gateway.dispatch.local_reads import LocalReads
from nodes.gateway.failures.errors import StalePlan
from nodes.gateway.host import GatewayHost
from nodes.gateway.tasks import Canceller, Future
from nodes.sql.fragments import Fragment
from txstore.errors import BadRequest, NotFound, StoreError, Unavailable

RESEND_TICKS = 20
Rows = dict[str, msgspec.Raw]  # each shard's rows, encoded as in SnapshotRows
AddCanceller = Callable[[Canceller], None]  # receives the function that stops a read
Parts = dict[str, list[Fragment]]  # the fragments that each shard runs


class ReadMode(Enum):
    """Says what will follow a fresh read."""

    SNAPSHOT = auto()  # promises nothing
    MULTI_ROUND = auto()  # more rounds are likely
    LATEST = auto()  # nobody may read at its timestamp again, because that may be outdated for other shards


class _ShardRead:
    """One shard's part of a `LeaderRead`.

    `rows` is None until it has answered. It was last sent at the tick `sent_at` to the node `sent_to`, which is 0 if no
    leader has it.
    """

    __slots__ = ("fragments", "rows", "sent_at", "sent_to")

    def __init__(self, fragments: list[Fragment]) -> None:
        self.fragments = fragments
        self.rows: msgspec.Raw | None = None
        self.sent_to = 0
        self.sent_at = 0


def no_followers(ts: int, callback: Callable[[Rows | None], None]) -> bool:
    """Declines every follower read, so that the run asks only leaders."""
    return False


class LeaderRead:
    """One round of a snapshot read: it gets a timestamp, and asks each shard until all have answered.

    It calls `callback(ts, rows by shard, error, stale)` once. `stale` is -1, or the catalog version of a shard that
    refused the plan.

    Replicas may answer in place of the leaders. For a past timestamp, `try_followers(ts, callback)` returns True if it
    tries them; it later passes their rows, or None if they failed. Otherwise `local` reads this node's replicas where
    it can. `txn` is the id under which the deadlock detector sees the read's waits, or b"".
    """

    def __init__(
        self,
        host: GatewayHost,
        request_id: int,
        parts: dict[str, list[Fragment]],
        deadline: int,
        as_of: AsOf | None,
        callback: Callable[[int, Rows, StoreError | None, int], None],
        try_followers: Callable[[int, Callable[[Rows | None], None]], bool] = no_followers,
        user: int = 0,
        *,
        local: LocalReads | None = None,
        mode: ReadMode = ReadMode.SNAPSHOT,
        txn: bytes = b"",
    ) -> None:
        self.is_done = False
        self.is_blocked = False  # it has had to wait at a shard, for a transaction in flight
        self.user = user
        self._local = local
        self._txn = txn
        self._mode = mode if as_of is None else ReadMode.SNAPSHOT
        self._is_latest = False  # whether the leader is being asked without a timestamp
        self._host = host
        self._request_id = request_id
        self._parts = {shard: _ShardRead(fragments) for shard, fragments in parts.items()}
        self._begun_at = host.now
        self._deadline = deadline
        self._callback = callback
        self._as_of = as_of
        self._ts = 0  # the timestamp to read at
        self._try_followers = try_followers
        self._is_at_followers = False

    @property
    def ts(self) -> int:
        """Returns the timestamp of the read, or 0 until the oracle has answered."""
        return self._ts

    def begin(self, newest_ts: int) -> None:
        """Starts the read. `newest_ts` is the newest timestamp that this gateway has seen."""
        if self._as_of is not None and 0 < self._as_of.ts <= newest_ts:
            self._on_timestamp(newest_ts)  # the oracle is known to have passed that time
        elif self._mode == ReadMode.LATEST and self._is_short():
            self._is_latest = True
            self._read_from_leaders()
        elif self._mode == ReadMode.MULTI_ROUND and self._local is not None:
            self._host.timestamp(self._on_timestamp, self._local.witnesses())
        else:
            self._host.timestamp(self._on_timestamp)

    def _is_short(self) -> bool:
        """Returns whether the read asks only one shard, and for so few keys that its leader can answer without a
        worker.
        """
        return len(self._parts) == 1 and may_run_inline(next(iter(self._parts.values())).fragments)

    def on_rows(self, message: SnapshotRows) -> None:
        """Takes one shard's rows, and ends the read when it has those of all."""
        part = self._parts.get(message.shard)
        if self.is_done or part is None:
            return
        self._ts = message.ts or self._ts  # the leader chooses the timestamp of a LATEST read
        part.rows = message.rows
        if all([shard_read.rows is not None for shard_read in self._parts.values()]):  # noqa: C419
            self._end(None)

    def on_refused(self, message: SnapshotRefused) -> None:
        """Handles a shard's refusal: the read is sent again, or ends with a stale plan or an error."""
        part = self._parts.get(message.shard)
        if self.is_done or part is None or part.rows is not None:
            return
        if message.cause == RefusalCause.NOT_LEADER:
            part.sent_to = 0  # the next tick resends it
        elif message.cause == RefusalCause.BUSY:
            # The leader could not serve the latest rows at once, so the read is repeated at a fresh timestamp.
            if self._is_latest:
                self._is_latest = False
                self._host.timestamp(self._on_timestamp)
            else:  # a read with a timestamp goes on waiting there
                self.is_blocked = True
        elif message.cause in (RefusalCause.STALE, RefusalCause.RETIRED):
            self._end(None, message.version)
        elif message.cause == RefusalCause.FAILED and message.error is not None:
            self._end(StoreError.of(message.error))
        else:
            self._end(Unavailable(f"{message.shard} could not serve the snapshot by the deadline; nothing was changed"))

    def cancel(self) -> None:
        """Cancels the read at the leaders that have not answered."""
        self.is_done = True
        for shard, part in self._parts.items():
            if part.sent_to and part.rows is None:
                self._host.send(part.sent_to, shard, CancelRead(self._request_id, self._host.node))

    def tick(self) -> None:
        """Fails the read at its deadline. Until then it resends the unanswered parts to new or silent leaders."""
        now = self._host.now
        if self._host.is_overdue(self._begun_at, self._deadline, self._parts):
            self._end(Unavailable(f"{self._explain_timeout()}; it was a read, nothing was changed"))
        elif self._is_latest or (self._ts and not self._is_at_followers):
            for shard, part in self._parts.items():
                leader = self._host.leader_of(shard)
                is_due = leader != part.sent_to or now - part.sent_at >= RESEND_TICKS
                if part.rows is None and leader and is_due and not self._awaits_index(shard):
                    self._send(shard)

    def _awaits_index(self, shard: str) -> bool:
        return self._local is not None and self._local.is_waiting(shard, self._request_id)

    def _explain_timeout(self) -> str:
        is_sent = self._is_latest or self._ts > 0
        # Until it is sent, the read waits for the oracle, which is in `c1`.
        pending = [shard for shard, part in self._parts.items() if part.rows is None] if is_sent else ["c1"]
        reason = "; ".join(map(self._host.explain_timeout, pending))
        return f"no {'rows' if is_sent else 'timestamp'} by the deadline: {reason}"

    def _on_timestamp(self, newest: int) -> None:
        """Chooses the timestamp to read at, given the oracle's `newest`, and sends the read."""
        if self.is_done:
            return
        try:
            self._ts = self._as_of.at(newest) if self._as_of is not None else newest
        except BadRequest as error:
            self._end(error)
            return
        self._is_at_followers = (
            self._as_of is not None
            and not self._as_of.is_recent
            and self._try_followers(self._ts, self._on_follower_rows)
        )
        if not self._is_at_followers:
            for shard in self._parts:
                self._read_nearest(shard)

    def _read_nearest(self, shard: str) -> None:
        """Reads the local replica if a read index allows that, and asks the leader otherwise."""
        if self._local is not None:
            self._local.wait_for_index(shard, self._request_id, self._ts, partial(self._read_now, shard))
        else:
            self._read_now(shard)

    def _read_now(self, shard: str) -> None:
        """Reads the local replica if it can serve the shard at once, and otherwise asks the leader."""
        local = self._local
        host = self._host
        if self.is_done:
            return
        rows = None if local is None else local.read(shard, self._parts[shard].fragments, self._ts)
        if rows is None:
            self._send(shard)
        else:  # the rows go as a message to this node, so that a long chain of rounds does not hold up the event loop
            host.send(host.node, GATEWAY, SnapshotRows(self._request_id, shard, rows))

    def _on_follower_rows(self, rows: Rows | None) -> None:
        """Ends the read with the replicas' rows, or asks the leaders if there are none."""
        self._is_at_followers = False
        if self.is_done:
            return
        if rows is None:
            self._read_from_leaders()
            return
        for shard, part in self._parts.items():
            part.rows = rows[shard]
        self._end(None)

    def _read_from_leaders(self) -> None:
        for shard in self._parts:
            self._send(shard)

    def _send(self, shard: str) -> None:
        part = self._parts[shard]
        left_ms = max(1, self._deadline - self._host.now) * TICK_MS
        message = SnapshotRead(self._request_id, self._host.node, self._ts, part.fragments, left_ms, 0, self.user)
        message.epoch = self._host.epoch_of(shard)
        message.txn = self._txn
        part.sent_to = self._host.to_leader(shard, message)
        part.sent_at = self._host.now

    def _end(self, error: StoreError | None, stale: int = -1) -> None:
        if not self.is_done:
            self.is_done = True
            rows = {shard: part.rows for shard, part in self._parts.items() if part.rows is not None}
            self._callback(self._ts, rows, error, stale)


class ReadRouter:
    """Starts the snapshot reads of a gateway, at replicas or at leaders, and delivers their answers.

    `next_request_id` numbers each read for its answers. `newest_ts` returns the newest timestamp that the gateway has
    seen, and `observe` records one.
    """

    def __init__(
        self,
        host: GatewayHost,
        next_request_id: Callable[[], int],
        newest_ts: Callable[[], int],
        observe: Callable[[int], None],
    ) -> None:
        self.running: dict[int, LeaderRead | FollowerRead] = {}  # by request id
        self._host = host
        self._next_request_id = next_request_id
        self._newest_ts = newest_ts
        self._observe = observe
        self._closed = ClosedTimestamps(host, observe)
        self._local = LocalReads(host)
        self.handlers: dict[type, Callable[[int, Any], None]] = {
            SnapshotRows: self._on_rows,
            SnapshotRefused: self._on_refused,
            ClosedTimestampResponse: lambda sender, message: self._closed.on_closed(message),
            ReadIndexRequest: self._local.on_request,
            ReadIndexResponse: self._local.on_response,
        }

    async def read(
        self,
        parts: Parts,
        deadline: int,
        as_of: AsOf | None,
        staleness: StalenessBound | None,
        user: int,
        mode: ReadMode = ReadMode.SNAPSHOT,
        txn: bytes = b"",
    ) -> tuple[int, Rows]:
        """Reads the `parts` in one round. Returns a timestamp, and each shard's rows at that timestamp.

        It reads the present, unless `as_of` names a past time or `staleness` allows one. Replicas answer if they have
        such a snapshot, and otherwise the leaders. `deadline` is a tick. Raises StalePlan if a shard refuses the plan,
        or else a StoreError.
        """
        if staleness is not None and (closed := self._closed.find(parts, staleness)):
            answered: Future[Rows | None] = Future()
            self._read_from_replicas(parts, closed, deadline, answered.resolve, answered.cancellers.append, user)
            if (replica_rows := await answered) is not None:
                return min(closed.values()).ts, replica_rows
            mode = ReadMode.SNAPSHOT
            txn = b""
        request_id = self._next_request_id()
        done: Future[tuple[int, Rows, StoreError | None, int]] = Future()

        def try_followers(ts: int, on_rows: Callable[[Rows | None], None]) -> bool:
            past = self._closed.find_past(parts, ts)
            if past is not None:
                self._read_from_replicas(parts, past, deadline, on_rows, done.cancellers.append, user)
            return past is not None

        def on_done(ts: int, rows: Rows, error: StoreError | None, stale: int) -> None:
            self.running.pop(request_id, None)
            self._observe(ts)
            done.resolve((ts, rows, error, stale))

        done.cancellers.append(partial(self._cancel, request_id))
        self.running[request_id] = run = LeaderRead(
            self._host,
            request_id,
            parts,
            deadline,
            as_of,
            on_done,
            try_followers,
            user,
            local=self._local,
            mode=mode,
            txn=txn,
        )
        run.begin(self._newest_ts())
        ts, rows, error, stale = await done
        if stale >= 0:
            raise StalePlan(stale)
        if error is not None:
            raise error
        return ts, rows

    def count_working(self, user: int) -> int:
        """Returns the number of the user's reads that are under way, and not blocked."""
        reads = self.running.values()
        return len(
            [read for read in reads if isinstance(read, LeaderRead) and read.user == user and not read.is_blocked]
        )

    def read_at_once(self, parts: Parts, ts: int) -> Rows:
        """Returns the rows of those shards whose local replicas can serve `ts` now."""
        by_shard = {shard: self._local.read(shard, fragments, ts) for shard, fragments in parts.items()}
        return {shard: rows for shard, rows in by_shard.items() if rows is not None}

    async def find_shard(self, name: str, deadline: int) -> int:
        """Returns the number of a live or retired user shard that a client has named. Raises NotFound or Unavailable.

        Another node may have told the client of a split that this one does not know yet. So for an unknown shard, it
        sends an empty read to the shard's ancestor. If the ancestor has split, its refusal updates this node's map of
        the shards.
        """
        number = int(name[1:]) if re.fullmatch("s[1-9][0-9]{0,4}", name) else 0
        while number and (ancestor := self._host.shards.nearest_known(number)) != number:
            with suppress(StalePlan):
                await self.read({f"s{ancestor}": []}, deadline, None, None, 0)
                number = 0  # the ancestor has answered, so it has not split
        if not number:
            live = ", ".join(self._host.shards.names)
            raise NotFound(f"there is no shard {name[:40]!r} with rows of tables: those are {live}")
        return number

    def tick(self) -> None:
        self._local.tick()
        for read in list(self.running.values()):
            read.tick()
        self._closed.tick()

    def _read_from_replicas(
        self,
        parts: Parts,
        closed: dict[str, ClosedTimestamp],
        deadline: int,
        callback: Callable[[Rows | None], None],
        add_canceller: AddCanceller,
        user: int,
    ) -> None:
        """Starts a FollowerRead."""
        request_id = self._next_request_id()

        def on_done(rows: Rows | None) -> None:
            if self.running.pop(request_id, None) is not None:  # only the first outcome counts
                callback(rows)

        add_canceller(partial(self._cancel, request_id))
        self.running[request_id] = FollowerRead(self._host, request_id, parts, closed, deadline, on_done, user)

    def _cancel(self, request_id: int) -> None:
        """Cancels a read at its shards."""
        if (read := self.running.pop(request_id, None)) is not None:
            read.cancel()

    def _on_rows(self, sender: int, message: SnapshotRows) -> None:
        read = self.running.get(message.request_id)
        if read is not None:
            read.on_rows(message)

    def _on_refused(self, sender: int, message: SnapshotRefused) -> None:
        if message.cause == RefusalCause.NOT_LEADER:
            self._host.on_leader_hint(message.shard, sender, message.leader)
        elif message.cause == RefusalCause.RETIRED:
            self._host.on_retired(message.shard)
        read = self.running.get(message.request_id)
        if read is not None:
            read.on_refused(message)
