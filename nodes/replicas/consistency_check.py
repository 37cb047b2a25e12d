"""The replicas of a shard compare their rows in the background, one part at a time.

    leader                                       every voter, the leader too
      │ a timestamp, closed as of a slot
      │ DigestRequest(ts, slot, rows) ─────────>   when it has applied the slot, a worker process reads the rows
      │ <──────────────── DigestResponse(digest)
      │ a majority agrees
      │ DigestMismatch ────────────────────────>   a replica that disagrees replaces its damaged store

Checksums detect pages that changed on the disk. This comparison detects the rest: lost writes, and pages that changed
in memory or in the write-ahead log. It also reads every page of the tables from time to time.

A *part* is a run of consecutive rows, and its *digest* is their hash. A timestamp is *closed* as of a slot if the log
up to that slot has every commit at or below it. So all replicas that have applied the slot must see the same rows.

*Invariant*: a replica counts as different only if a majority of the voters agrees on another digest of the same rows.
A voter answers only if its file has the slot and its disk has room, so that a sound store can replace the damaged one.
Without a majority, the leader only logs the disagreement.
*Left out*: the stores of coordinator groups, and a shard's records of transactions.
See docs/architecture/storage.md#damaged-files.
"""

from __future__ import annotations

from collections import Counter
from typing import Any, cast

from nodes.core.consistency_check import DigestMismatch, DigestRequest, DigestResponse, DigestRows
from nodes.core.engine import Digest, Engine, TableRange
from nodes.core.txn.participant.state_machine import Shard
from nodes.gateway.authorization.ownership import SYSTEM_USER
from nodes.replicas.interfaces import Replica
from nodes.sql.schema import UNCOMMITTED, TableDef
from txstore.errors import StoreDamaged, StoreError

INTERVAL_TICKS = 200
STAGGER_TICKS = 23  # shifts the shards' checks against each other, so that one worker process suffices for all
IDLE_PARTS = 12  # a node reads about this many parts of idle shards in an interval
MAX_IDLE_INTERVALS = 12  # less than half the time after which the check `replica_lag` warns
MAX_TABLES = 100  # limits the tables in one part, because many tables have no rows
TIMEOUT_MS = 10_000
# A part begins at a position: (table id, the primary key after which it continues). This one precedes all rows.
_START: tuple[int, list[Any]] = 0, []
DAMAGE = "its store is damaged: its rows differ from those that a majority of the replicas agrees on"


class ConsistencyChecker:
    """Compares a shard's rows with those of the other replicas. Every replica has one, and the leader's drives the
    check.

    `compared_at` is the tick when a majority last agreed on a part under this node's leadership, and
    `fully_compared_at` the tick when it last completed all rows. Both are None until then.
    """

    def __init__(self, group: Replica) -> None:
        self.compared_at: int | None = None
        self.fully_compared_at: int | None = None
        self._group = group
        self._count = self._request_id = 0  # `_request_id` identifies the current part (0: none)
        self._tables: list[TableRange] = []
        self._digests: dict[int, Digest] = {}  # by node
        self._next: tuple[int, list[Any]] = _START  # where the next part begins
        # The sender and its request, kept until the request's slot is applied.
        self._pending: tuple[int, DigestRequest] | None = None
        self._last_request_id = 0  # the last request that this replica has answered

    def tick(self) -> None:
        group = self._group
        if self._pending is not None and group.applied_slot >= self._pending[1].slot:
            self._respond(*self._pending)
        if (
            group.served_epoch
            and isinstance(group.machine, Shard)
            and (group.now + STAGGER_TICKS * group.code) % INTERVAL_TICKS == 0
        ):
            self._decide()  # decides the previous part with the answers so far
            if self._has_turn():
                group.timestamp(self._begin)

    def _has_turn(self) -> bool:
        """Returns whether to compare a part in this interval. Idle shards take turns if the node has many."""
        group = self._group
        intervals = min(1 + len(group.driver.groups) // IDLE_PARTS, MAX_IDLE_INTERVALS)
        is_idle = group.now - group.applied_at > INTERVAL_TICKS
        return not is_idle or (group.now // INTERVAL_TICKS + group.code) % intervals == 0

    def idle_until(self, limit: int) -> int:
        """Returns when `tick` may next have something to do, or 0 for now, but at most `limit`."""
        group = self._group
        if self._pending is not None:
            return 0
        due = group.now + INTERVAL_TICKS - (group.now + STAGGER_TICKS * group.code) % INTERVAL_TICKS
        return min(due, limit) if group.served_epoch else limit

    def receive(self, sender: int, message: Any) -> None:
        if isinstance(message, DigestRequest):
            self._pending = sender, message
        elif isinstance(message, DigestMismatch):
            if message.request_id == self._last_request_id:
                self._group.fail(StoreDamaged(DAMAGE))
        elif message.request_id == self._request_id:
            self._digests[sender] = message.digest
            if len(self._digests) == len(self._group.configuration.members.voters):
                self._decide()

    # -- the leader

    def _begin(self, ts: int) -> None:
        """Chooses the tables of the next part, closes `ts`, and asks all voters for their digests."""
        group = self._group
        machine = self._group.machine
        if not isinstance(machine, Shard) or machine.leadership is None:
            return
        self._count += 1
        # The epoch in the upper bits keeps the ids of different leaders apart.
        self._request_id = request_id = group.served_epoch << 32 | self._count
        first_table, after = self._next
        engine = cast(Engine, group.store)
        # A definition that is not committed is left out, because a replica may undo it before it reads.
        tables = [
            table for table in engine.tables() if table.id >= first_table and engine.defined_at(table.id) != UNCOMMITTED
        ]
        self._tables = [_range_of(table, after if table.id == first_table else []) for table in tables[:MAX_TABLES]]

        def closed(ts: int, slot: int) -> None:
            for node in group.configuration.members.voters:
                group.send(node, group.group, DigestRequest(request_id, slot, DigestRows(self._tables, ts)))

        machine.leadership.snapshots.close(ts, closed)

    def _decide(self) -> None:
        """Ends the current part. If a majority agrees, it tells the replicas that differ, and moves on to the next
        part.
        """
        group = self._group
        request_id = self._request_id
        digests = self._digests
        self._request_id = 0
        self._digests = {}
        if not digests:
            return
        majority, votes = Counter(digests.values()).most_common(1)[0]
        if votes < group.configuration.members.quorum:
            if len(set(digests.values())) > 1:
                group.driver.log.error("%s: replicas differ, and no majority agrees: %s", group.group, digests)
            return
        for node, digest in digests.items():
            if digest != majority:
                group.driver.log.error("%s: the rows of n%d differ from those of the others", group.group, node)
                group.send(node, group.group, DigestMismatch(request_id))
        self._advance(majority)

    def _advance(self, majority: Digest) -> None:
        """Sets the start of the next part, from where the majority's digest has ended."""
        self.compared_at = self._group.now
        if majority.index < len(self._tables):  # the digest has ended within a table
            self._next = self._tables[majority.index].table, list(majority.last)
        elif len(self._tables) == MAX_TABLES:  # more tables may follow
            self._next = self._tables[-1].table + 1, []
        else:
            self._next = _START
            self.fully_compared_at = self.compared_at

    # -- every voter

    def _respond(self, leader: int, message: DigestRequest) -> None:
        """Has a worker process compute the digest, and sends it to the leader."""
        group = self._group
        self._pending = None
        group.flush()
        # The worker reads the file, which lacks the slot if the flush was blocked. A node with a full disk stays out,
        # because it could neither send a copy of its store nor receive one.
        if group.stop_reason or group.store.applied < message.slot or group.is_disk_full:
            return

        def read(digest: Digest | None, error: StoreError | None) -> None:
            if digest is not None:
                self._last_request_id = message.request_id
                group.send(leader, group.group, DigestResponse(message.request_id, digest))

        group.work(message.rows, SYSTEM_USER, TIMEOUT_MS, read)


def _range_of(table: TableDef, after: list[Any]) -> TableRange:
    """Describes the rows of `table` whose primary key follows `after` ([]: all rows), by their names in SQLite."""
    keys = [table.columns[index].physical for index in table.primary_key]
    columns = [column.physical for column in table.columns if column.physical not in keys]
    return TableRange(table.id, table.physical, columns, keys, after)
