"""Turns the replicas of one node into a whole cluster, as of the node's recovery point (decision 017).

The point is a timestamp up to which the node has every commit, with a slot for each group's log
(nodes/replicas/recovery_points.py). Such a node is the *survivor* of a cluster that has lost its majority.

Each store applies its log up to the point's slot, is rewound to the point's timestamp, and gets this node as its only
member. The rest of the logs is dropped. The shards are those of the point, so a later split is undone. This module
opens no file, so the simulator runs it too.

*Invariants*: the result has exactly the commits at or below the point, which are a prefix of the serial order. No entry
is applied unless it is known to be chosen. The oracle, the sequences and the catalog version continue beyond every
value of which this node knows.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, cast

from msgspec.structs import replace

from nodes.constants import SYSTEM_SHARD
from nodes.core.bootstrap import ClusterIdentity, initial_configurations
from nodes.core.engine import CHILD_BASE_SLOT, StoreManager
from nodes.core.entry import Entry
from nodes.core.membership import (
    CONFIG_CHANGE_PREFIX,
    ClusterMembership,
    Configuration,
    Members,
    ReplicaAdded,
    ReplicaRemoved,
    Split,
    encode_members,
    newer,
)
from nodes.core.oracle import at_ms
from nodes.core.paxos.acceptor import Acceptor
from nodes.core.paxos.learner import Learner
from nodes.core.paxos.messages import ChosenRecord, PromiseRecord, Trimmed
from nodes.core.raft.messages import NO_VOTE, Compacted, HardState
from nodes.core.raft.replica import RaftReplica
from nodes.core.replicated_log import LogPosition, Timing
from nodes.core.txn.coordinator.state import CoordinatorState
from nodes.core.txn.coordinator.state_machine import RESERVATION_MS
from nodes.core.txn.entries import (
    CommitTxn,
    DecideTxn,
    EndTxn,
    PrepareTxn,
    ReserveTimestamps,
    decode_coordinator_entry,
    decode_decision,
    decode_outcome_head,
    decode_shard_entry,
)
from nodes.core.txn.participant.state import ShardState
from nodes.messages import NODE_CODE, RecoveryPoint, encode_record
from nodes.replicas.loader import create_system_tables
from nodes.sql import sequences
from nodes.sql.schema import EntryKind, Image, TableDef
from nodes.sql.shard_map import ShardMap
from nodes.storage.sqlite import rewind
from nodes.storage.sqlite.decisions import SqliteDecisions
from nodes.storage.sqlite.engine import SqliteEngine
from nodes.storage.sqlite.store import SqliteStore
from txstore.protocol import ids

MARGIN_MS = RESERVATION_MS + 2_000  # how far the lost oracle may have been ahead of this node's clock


class Unrecoverable(Exception):
    """This node's data has no consistent state of the whole cluster."""


@dataclass(frozen=True)
class Rebuilt:
    """The result of a rebuild.

    `records` are those of the groups, for a new journal. `lost` maps the ids of the known transactions after the point
    to their commit timestamps, or to 0 if this node has not learnt their outcome.
    """

    records: list[bytes]
    lost: dict[bytes, int]


def _first_configuration(node: int, initial: Configuration | None, records: list[Any]) -> Configuration | None:
    """Returns the members with which the node's replica of a group began, or None if it has none."""
    changes = [record for record in records if isinstance(record, ReplicaAdded | ReplicaRemoved)]
    if changes:
        return changes[-1].configuration if isinstance(changes[-1], ReplicaAdded) else None
    return initial if initial is not None and node in initial.members.all else None


class StoppedReplica:
    """One group's log and store on the survivor, opened without a running node.

    `first` has the members with which the replica began. `tail` has the decoded entries that `catch_up` has left out,
    which may or may not be chosen.
    """

    def __init__(self, node: int, name: str, first: Configuration, records: list[Any], stores: StoreManager) -> None:
        self.node = node
        self.name = name
        self._added_at = first.slot
        # The log of a split's child begins after CHILD_BASE_SLOT (see `with_child_base` in nodes/replicas/driver.py).
        self.records = [Compacted(CHILD_BASE_SLOT, 0), *records] if first.slot == CHILD_BASE_SLOT else records
        self.store = cast(SqliteStore, stores.open(name))
        self.configuration = newer(self.store.configuration or first, first)
        self.tail: list[Any] = []

    @property
    def applied(self) -> LogPosition:
        return LogPosition(self.store.applied, self.store.epoch)

    def catch_up(self, slot: int) -> None:
        """Applies the entries up to a slot that is chosen and durable here, and keeps the later ones in `tail`. Raises
        Unrecoverable if the store and the log do not reach that slot.
        """
        # The replica was removed and added again after the point, so its log lacks the entries up to `slot`.
        if self.store.applied < slot < self._added_at:
            raise Unrecoverable(f"its replica of {self.name} has lost its store in a move")
        is_shard = isinstance(self.store, SqliteEngine)
        chosen, tail = self._raft_entries(slot) if is_shard else self._paxos_entries(slot)
        self._apply(chosen)
        if self.store.applied < slot:
            raise Unrecoverable(f"its replica of {self.name} has lost its store")
        decode = decode_shard_entry if is_shard else decode_coordinator_entry
        self.tail = [
            decode(entry.data) for entry in tail if entry.data and not entry.data.startswith(CONFIG_CHANGE_PREFIX)
        ]

    def _raft_entries(self, slot: int) -> tuple[list[Entry], list[Entry]]:
        """Returns the log's unapplied entries up to `slot`, and those after it."""
        raft = RaftReplica(self.node, self.configuration, self.records, random.Random(0), Timing(), False, self.applied)
        self.configuration = raft.log.configuration
        entries = [] if raft.needs_snapshot else raft.log.between(self.store.applied + 1, raft.log.last_slot)
        return [entry for entry in entries if entry.slot <= slot], [entry for entry in entries if entry.slot > slot]

    def _paxos_entries(self, slot: int) -> tuple[list[Entry], list[Entry]]:
        """Returns the unapplied entries that are known to be chosen, which include those up to `slot`, and the later
        ones.
        """
        chosen_records = [ChosenRecord(slot)] if slot > self.store.applied else []
        acceptor = Acceptor([*self.records, Trimmed(*self._paxos_base()), *chosen_records], 0, self.applied)
        learner = Learner(acceptor, 0, self.applied, self.configuration)
        return learner.deliver(), [proposal.entry for proposal in acceptor.proposals(acceptor.chosen + 1)]

    def _paxos_base(self) -> LogPosition:
        """Returns the position after which the Paxos log begins.

        The store may be a copy that has replaced a part of the log, before the journal has recorded that.
        """
        trimmed = [LogPosition(record.slot, record.epoch) for record in self.records if isinstance(record, Trimmed)]
        return max([self.applied, *trimmed])

    def _apply(self, entries: list[Entry]) -> None:
        if isinstance(self.store, SqliteEngine):
            shard = ShardState(self.name, self.store)
            shard.apply(entries)
            shard.flush()
        else:
            coordinator = CoordinatorState(cast(SqliteDecisions, self.store))
            for entry in entries:
                coordinator.apply(entry)
            coordinator.flush()

    def restart_log(self, members: Members) -> list[bytes]:
        """Applies an entry that sets the new `members`, and returns the journal records of an empty log that begins
        after it.
        """
        slot = self.store.applied + 1
        epoch = self.store.epoch
        self._apply([Entry(slot, epoch, encode_members(members))])
        log: list[Any] = [PromiseRecord(epoch), Trimmed(slot, epoch)]
        if isinstance(self.store, SqliteEngine):
            log = [HardState(epoch, NO_VOTE), Compacted(slot, epoch, emptied=True)]
        return [encode_record((ids.group_code(self.name), record)) for record in (ReplicaAdded(slot, members), *log)]


class Survivor:
    """Rebuilds a cluster from one node's stores and journal. It changes the `stores`, so they should be copies.

    `records` are the journal's, by group code. The constructor applies the logs up to the point, and `rebuild` does the
    rest. Both raise Unrecoverable. `membership` is the newest that the node has heard of, and `others` are the other
    nodes in it.
    """

    def __init__(
        self,
        node: int,
        identity: ClusterIdentity,
        point: RecoveryPoint,
        records: dict[int, list[Any]],
        stores: StoreManager,
    ) -> None:
        self._node = node
        self._stores = stores
        self.ts = point.ts
        self._splits = point.splits
        self._map = ShardMap(identity.shards, tuple(sorted(point.splits)))
        self._replicas = self._open_replicas(identity, point, records)
        self._later = [name for name in self._replicas if self._is_later(name)]
        self._shards = {
            name: replica.store for name, replica in self._replicas.items() if isinstance(replica.store, SqliteEngine)
        }
        self._coordinators = [
            replica.store for replica in self._replicas.values() if isinstance(replica.store, SqliteDecisions)
        ]
        create_system_tables(self._shards[SYSTEM_SHARD])
        for name, replica in self._replicas.items():
            replica.catch_up(point.slots.get(name, 0))
        self.membership = self._replicas[SYSTEM_SHARD].configuration.members.membership
        nodes = {*identity.incarnations, *(descriptor.node for descriptor in self.membership.joined)}
        self.others = sorted(nodes - {node, *self.membership.removed})

    def _open_replicas(
        self, identity: ClusterIdentity, point: RecoveryPoint, records: dict[int, list[Any]]
    ) -> dict[str, StoppedReplica]:
        """Opens the replicas that the rebuild uses, by name. Raises Unrecoverable if the node lacks that of a live
        group.

        It deletes the other stores, which a later split or move would mistake for its own.
        """
        initial = initial_configurations(identity)
        replicas = {}
        journaled = [ids.group_name(code) for code in sorted(records) if code != NODE_CODE]
        for name in dict.fromkeys([*initial, *self._map.names, *journaled]):
            group_records = records.get(ids.group_code(name), [])
            is_retired = ids.group_code(name) in point.splits
            first = _first_configuration(self._node, initial.get(name), group_records)
            if first is not None and (name in point.slots or not is_retired):
                replicas[name] = StoppedReplica(self._node, name, first, group_records, self._stores)
            elif is_retired or self._is_later(name):
                self._stores.drop(name, None)
            else:
                raise Unrecoverable(f"it has no replica of {name}")
        return replicas

    def _is_later(self, group: str) -> bool:
        """Returns whether a split that the point lacks has made this group. Its replica serves only to report what is
        lost.
        """
        return group[0] == "s" and self._map.nearest_known(ids.group_code(group)) != ids.group_code(group)

    def rebuild(self, clock_ms: int, skipped_values: int) -> Rebuilt:
        """Rewinds all stores to the point, and returns the new logs and the lost transactions.

        `clock_ms` is the current wall time. Each sequence skips `skipped_values`, which the lost nodes may have handed
        out.
        """
        self._check_history()
        lost = dict(self._unfinished())
        # What must not go back is collected before the rewind. The new oracle continues after `reserved`.
        reserved = max(at_ms(clock_ms), *self._known_timestamps(), *lost.values()) + at_ms(MARGIN_MS)
        catalog_version = max(engine.catalog_version for engine in self._shards.values())
        drawn = self._sequence_rows()
        for name in self._later:
            lost |= rewind.commits_after(self._shards.pop(name), self.ts)
            self._stores.drop(name, self._replicas.pop(name).store)
        for name, engine in self._shards.items():
            lost |= rewind.rewind_shard(engine, self.ts, catalog_version)
            for table in engine.tables():
                if table.kind == EntryKind.SEQUENCE and sequences.shard_of(table, self._map) == name:
                    _advance_sequence(engine, table, drawn[table.id], skipped_values, reserved)
        for store in self._coordinators:
            lost |= rewind.rewind_decisions(store, self.ts, reserved)
        records = [
            record for name, replica in self._replicas.items() for record in replica.restart_log(self._members(name))
        ]
        return Rebuilt(records, {txn: ts for txn, ts in lost.items() if not self._is_kept(txn)})

    def _check_history(self) -> None:
        """Raises Unrecoverable if there is no point, or if a shard has dropped the history that a rewind needs."""
        if not self.ts:
            raise Unrecoverable("it has never been up to date in all groups at once")
        for name, engine in self._shards.items():
            # Versions that ended up to `horizon` are deleted. That does no harm if the shard has no commit after the
            # point.
            if name not in self._later and self.ts < min(engine.watermarks.horizon, engine.watermarks.largest_ts):
                time = f"{ids.time_at(self.ts):%Y-%m-%d %H:%M:%S} UTC"
                raise Unrecoverable(f"some groups are complete only up to {time}, and {name} keeps no history that old")

    def _tails(self) -> Iterator[Any]:
        return (entry for replica in self._replicas.values() for entry in replica.tail)

    def _unfinished(self) -> Iterator[tuple[bytes, int]]:
        """Yields (id, 0) for each prepared transaction, and then (id, commit_ts) for the commits in the logs' tails."""
        aborted = {entry.txn for entry in self._tails() if isinstance(entry, EndTxn) and not entry.commit}
        prepared = [txn for engine in self._shards.values() for txn, _ in engine.prepared()]
        prepared += [entry.txn for entry in self._tails() if isinstance(entry, PrepareTxn)]
        yield from ((txn, 0) for txn in prepared if txn not in aborted)
        for entry in self._tails():
            if isinstance(entry, CommitTxn | EndTxn | DecideTxn) and entry.commit_ts > self.ts:
                yield entry.txn, entry.commit_ts

    def _is_kept(self, txn: bytes) -> bool:
        """Returns whether the transaction is still committed after the rewind, and so is not lost.

        A tail may have a late copy of an entry whose transaction had already committed. The outcome is at the commit
        group or the anchor, which the id names (docs/reference/glossary.md).
        """
        return any(self._has_committed(group, txn) for group in (ids.commit_group_of(txn), ids.anchor_of(txn)))

    def _has_committed(self, group: str, txn: bytes) -> bool:
        if group not in self._replicas:
            return False
        store = self._replicas[group].store
        if isinstance(store, SqliteDecisions):
            return (record := store.decision(txn)) is not None and bool(decode_decision(record).commit)
        record = cast(SqliteEngine, store).outcome(txn, is_commit_group=True)
        return record is not None and bool(decode_outcome_head(record).commit)

    def _known_timestamps(self) -> Iterator[int]:
        """Yields the highest timestamps of which the stores, the splits and the logs' tails know."""
        yield from (max(engine.watermarks.largest_ts, engine.watermarks.horizon) for engine in self._shards.values())
        yield from self._splits.values()
        yield from (store.watermarks().reserved for store in self._coordinators)
        yield from (entry.until for entry in self._tails() if isinstance(entry, ReserveTimestamps))

    def _sequence_rows(self) -> dict[int, list[list[int]]]:
        """Maps each sequence's id to its newest rows, from the stores and from the tails of the logs. A row is [id,
        last value, is called] (nodes/sql/sequences.py).
        """
        rows: dict[int, list[list[int]]] = {}
        for engine in [store for name, store in self._shards.items() if ids.group_code(name) not in self._splits]:
            for sequence in [
                lifetime.table for lifetime in engine.lifetimes() if lifetime.table.kind == EntryKind.SEQUENCE
            ]:
                rows.setdefault(sequence.id, []).extend(list(row[1:]) for row in rewind.current_rows(engine, sequence))
        for entry in self._tails():
            for image in entry.images if isinstance(entry, CommitTxn) else ():
                if image.table in rows and image.row is not None:
                    rows[image.table].append(image.row)
        return rows

    def _members(self, group: str) -> Members:
        """Returns a group's members in the rebuilt cluster, in which this node is the only voter.

        A retired shard without a replica here counts as deleted, so its outcomes have expired.
        """
        removed = tuple(sorted({*self.others, *self.membership.removed} - {self._node}))
        members = Members((self._node,), former=removed)
        if split_ts := self._splits.get(ids.group_code(group)):
            return replace(members, split=Split(split_ts, members.voters))
        if group != SYSTEM_SHARD:
            return members
        joined = tuple(descriptor for descriptor in self.membership.joined if descriptor.node == self._node)
        deleted = {shard: ts for shard, ts in self._splits.items() if ids.group_name(shard) not in self._replicas}
        return replace(members, membership=ClusterMembership(joined, {}, removed, deleted, self.membership.settings))


def _advance_sequence(engine: SqliteEngine, sequence: TableDef, drawn: list[list[int]], skipped: int, ts: int) -> None:
    """Moves a sequence past all values that may have been handed out, and commits that at `ts`.

    It takes the furthest state among the rewound row and `drawn`, the rows from before the rewind (see
    `_sequence_rows`). Then it skips `skipped` values, but at most a hundredth of those left, so that a small sequence
    is not used up.
    """
    # This has one row (commit timestamp, id, last value, is called), or none if the sequence was never used.
    current = rewind.current_rows(engine, sequence)
    state = sequences.from_row(current[0][2:]) if current else sequences.initial(sequence)
    for later in (sequences.from_row(row[1:]) for row in drawn):
        state = sequences.after(sequence, state, max(0, sequences.distance(sequence, state, later)))
    # `after` stops at the end of the sequence, so this counts the values that are left.
    left = sequences.distance(sequence, state, sequences.after(sequence, state, 1 << 64))
    row = [sequence.id, *sequences.to_row(sequences.after(sequence, state, min(skipped, left // 100)))]
    engine.begin()
    engine.install([Image(sequence.id, row[:1] if current else None, current[0][0] if current else 0, row)], ts)
    engine.set_watermarks(replace(engine.watermarks, largest_ts=ts))
    engine.commit()
