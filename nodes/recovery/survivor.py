"""Opens the replicas of a *survivor*: a stopped node of a cluster that has lost its majority.

A survivor's recovery point has a timestamp for each of its replicas, up to which that has every commit, and a slot of
its log (nodes/replicas/recovery_points.py). This module opens no file, so the simulator runs it too.

*Invariant*: no entry is applied unless it is known to be chosen.
See docs/architecture/cluster.md#lost-majority.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, cast

from nodes.constants import SYSTEM_SHARD
from nodes.core.bootstrap import ClusterIdentity, initial_configurations
from nodes.core.engine import CHILD_BASE_SLOT, StoreManager
from nodes.core.entry import Entry
from nodes.core.membership import (
    CONFIG_CHANGE_PREFIX,
    Configuration,
    Members,
    ReplicaAdded,
    ReplicaRemoved,
    encode_members,
    newer,
)
from nodes.core.paxos.acceptor import Acceptor
from nodes.core.paxos.learner import Learner
from nodes.core.paxos.messages import AcceptRecord, ChosenRecord, LearntRecord, PromiseRecord, Trimmed
from nodes.core.raft.messages import NO_VOTE, Compacted, HardState, LogSuffix
from nodes.core.raft.replica import RaftReplica
from nodes.core.replicated_log import LogPosition, Timing
from nodes.core.txn.coordinator.state import CoordinatorState
from nodes.core.txn.entries import decode_coordinator_entry, decode_shard_entry
from nodes.core.txn.participant.state import ShardState
from nodes.messages import NODE_CODE, RecoveryPoint, encode_record
from nodes.replicas.loader import create_system_tables
from nodes.storage.sqlite import rewind
from nodes.storage.sqlite.decisions import SqliteDecisions
from nodes.storage.sqlite.engine import SqliteEngine
from nodes.storage.sqlite.store import SqliteStore
from txstore.errors import StoreDamaged
from txstore.protocol import ids


class UnusableReplica(Exception):
    """A replica's store is damaged, or does not reach the slot of its recovery point."""


@dataclass(frozen=True)
class Survivor:
    """Holds what is left of one stopped node, and opens its replicas.

    `records` are those of its journal, by group code. `copy_store(group)` copies its store of that group, if it has
    one, to the stores in which the cluster is rebuilt.
    """

    node: int
    identity: ClusterIdentity
    point: RecoveryPoint
    records: dict[int, list[Any]]
    copy_store: Callable[[str], None]

    def replicas(self) -> dict[str, Configuration]:
        """Maps the groups of which the node has a replica to the members with which that began."""
        initial = initial_configurations(self.identity)
        first = {name: config for name, config in initial.items() if self.node in config.members.all}
        for code in sorted(self.records.keys() - {NODE_CODE}):
            for record in self.records[code]:
                if isinstance(record, ReplicaAdded):
                    first[ids.group_name(code)] = record.configuration
                elif isinstance(record, ReplicaRemoved):
                    first.pop(ids.group_name(code), None)
        return first

    def open(self, group: str, stores: StoreManager) -> StoppedReplica:
        """Copies one of the `replicas` to `stores`, and applies its log up to the point. Raises UnusableReplica."""
        self.copy_store(group)
        store = None
        try:
            store = cast(SqliteStore, stores.open(group))
            if store.path is not None:  # it will be the only replica, so no other could repair it later
                rewind.check_pages(store)
            replica = StoppedReplica(group, store, self.point.closed_ts(group))
            records = self.records.get(ids.group_code(group), [])
            replica.catch_up(self.node, self.replicas()[group], records, self.point.slots.get(group, 0))
        except (UnusableReplica, StoreDamaged) as error:
            stores.drop(group, store)
            raise UnusableReplica(
                f"the replica of {group} on {ids.node_name(self.node)} is unusable: {error}"
            ) from error
        return replica

    def entries_after(self, group: str, slot: int) -> Iterator[Any]:
        """Yields the decoded entries above a slot that the journal has for a group. They need not be chosen."""
        decode = decode_shard_entry if group[0] == "s" else decode_coordinator_entry
        for record in self.records.get(ids.group_code(group), []):
            for entry in record.entries if isinstance(record, LogSuffix | AcceptRecord | LearntRecord) else ():
                if entry.slot > slot and entry.data and not entry.data.startswith(CONFIG_CHANGE_PREFIX):
                    yield decode(entry.data)


class StoppedReplica:
    """One group's store, opened without a running node.

    After `catch_up`, it has every commit up to `closed_ts`, and `configuration` has the newest members that it knows.
    """

    def __init__(self, name: str, store: SqliteStore, closed_ts: int) -> None:
        self.name = name
        self.store = store
        self.closed_ts = closed_ts
        self.configuration = Configuration(0, Members(()))
        if name == SYSTEM_SHARD:
            create_system_tables(store)

    @property
    def applied(self) -> LogPosition:
        return LogPosition(self.store.applied, self.store.epoch)

    def catch_up(self, node: int, first: Configuration, records: list[Any], slot: int) -> None:
        """Applies the entries in a node's journal `records` up to a slot that is chosen and durable there.

        `first` has the members with which the replica began. Raises UnusableReplica if the store and the log do not
        reach the slot.
        """
        self.configuration = newer(self.store.configuration or first, first)
        # The replica was removed and added again after the point, so its log lacks the entries up to `slot`.
        if self.store.applied < slot < first.slot:
            raise UnusableReplica("it has lost its store in a move")
        if isinstance(self.store, SqliteEngine):
            # The log of a split's child begins after CHILD_BASE_SLOT (`with_child_base` in nodes/replicas/loader.py).
            base = [Compacted(CHILD_BASE_SLOT, 0)] if first.slot == CHILD_BASE_SLOT else []
            self.apply(self._raft_entries(node, [*base, *records], slot))
        else:
            self.apply(self._paxos_entries(records, slot))
        if self.store.applied < slot:
            raise UnusableReplica("it has lost its store")

    def _raft_entries(self, node: int, records: list[Any], slot: int) -> list[Entry]:
        """Returns the log's unapplied entries up to `slot`."""
        raft = RaftReplica(node, self.configuration, records, random.Random(0), Timing(), False, self.applied)
        self.configuration = raft.log.configuration
        entries = [] if raft.needs_snapshot else raft.log.between(self.store.applied + 1, raft.log.last_slot)
        return [entry for entry in entries if entry.slot <= slot]

    def _paxos_entries(self, records: list[Any], slot: int) -> list[Entry]:
        """Returns the unapplied entries that are known to be chosen, which include those up to `slot`."""
        # The store may be a copy that has replaced a part of the log, before the journal has recorded that.
        trimmed = [LogPosition(record.slot, record.epoch) for record in records if isinstance(record, Trimmed)]
        base = max([self.applied, *trimmed])
        chosen_records = [ChosenRecord(slot)] if slot > self.store.applied else []
        acceptor = Acceptor([*records, Trimmed(*base), *chosen_records], 0, self.applied)
        return Learner(acceptor, 0, self.applied, self.configuration).deliver()

    def apply(self, entries: list[Entry]) -> None:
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
        self.apply([Entry(slot, epoch, encode_members(members))])
        log: list[Any] = [PromiseRecord(epoch), Trimmed(slot, epoch)]
        if isinstance(self.store, SqliteEngine):
            log = [HardState(epoch, NO_VOTE), Compacted(slot, epoch, emptied=True)]
        return [encode_record((ids.group_code(self.name), record)) for record in (ReplicaAdded(slot, members), *log)]
