"""Starts a node's replicas from their journal records and their stores (docs/architecture/storage.md#damaged-files).

A replica with a damaged store stops, rewrites its log to the journal, and restarts with an empty store. The log is
sound, because the journal has its own checksums. If the log still begins with the group's first entry, it is applied
again. Otherwise the leader sends a copy of its store (snapshot_transfer.py).

*Invariants*: no promise, vote or acknowledged entry is forgotten. A replica without a store neither stands for election
nor leads (`ReplicatedLog.needs_snapshot`). A damaged file is deleted only after a sound store has replaced it.
"""

from __future__ import annotations

from typing import Any, cast

from nodes.constants import SYSTEM_SHARD
from nodes.core.engine import CHILD_BASE_SLOT, Engine, Store, StoreBlocked
from nodes.core.membership import ReplicaAdded
from nodes.core.raft.messages import Compacted
from nodes.messages import LogReset, encode_record
from nodes.recorders.activity import EventKind
from nodes.replicas.interfaces import LocalNode, Replica
from nodes.sql.schema import SYSTEM_TABLE, Change
from txstore.errors import ReplicaStopped, StoreDamaged

RETRY_TICKS = 40


class ReplicaLoader:
    """Opens the stores of one node's replicas, and replaces the damaged ones."""

    def __init__(self, driver: LocalNode) -> None:
        self.driver = driver
        self._waiting: list[tuple[Replica, list[Any]]] = []  # stopped replicas, and the records to restart them with

    def tick(self) -> None:
        """Retries restarts that failed, for example because the disk was full."""
        if self._waiting and self.driver.now % RETRY_TICKS == 0:
            waiting = self._waiting
            self._waiting = []
            for group, records in waiting:
                self._quarantine(group, records)

    def build(self, name: str, records: list[Any], damage: str = "") -> None:
        """Starts a replica from its journal records. `damage` explains why it has lost its previous store."""
        try:
            self._build(name, records, damage)
        except StoreDamaged as error:
            self.driver.log.critical("replica of %s cannot use its store: %s", name, error)
            self.driver.events.record(EventKind.REPLICA_STOPPED, self.driver.node, name, str(error))
            self.driver.stores.quarantine(name)
            self._build(name, records, str(error))

    def _build(self, name: str, records: list[Any], damage: str) -> None:
        store = self.driver.stores.open(name)
        if name == SYSTEM_SHARD:
            create_system_tables(store)
        store.sync()
        self.driver.add_replica(name, store, records, damage)

    def rebuild(self, group: Replica) -> None:
        """Restarts a replica that has stopped because its store is damaged.

        The whole log is journalled first, because the new replica starts from these records and takes them for durable.
        The store is set aside once the last of them is synced.
        """
        group.transfer.close()
        records = group.log.state_records(entries=True)
        *first, last = [encode_record((group.code, record)) for record in (LogReset(), *records)]
        for record in first:
            self.driver.persist(record)
        self.driver.persist(last, lambda: self._quarantine(group, records))

    def _quarantine(self, group: Replica, records: list[Any]) -> None:
        """Sets the damaged store aside in a thread, and restarts the replica from `records`. If that fails, `tick`
        retries.
        """
        driver = self.driver
        name = group.group

        def done(_: Any, error: BaseException | None) -> None:
            if driver.groups.get(group.code) is not group:
                return  # this node has left the group meanwhile
            try:
                if error is not None:
                    raise error
                self.build(name, records, group.stopped)
            except (OSError, ReplicaStopped, StoreBlocked) as failure:
                driver.log.error("%s: the local replica cannot restart yet: %s", name, failure)
                self._waiting.append((group, records))
            else:
                restarted = driver.groups[group.code]
                driver.log.info("%s: the local replica has restarted", name)
                if not restarted.log.needs_snapshot:  # the log is complete
                    driver.events.record(EventKind.REPLICA_REBUILT, driver.node, name)

        def quarantine() -> None:
            if driver.groups.get(group.code) is group:  # otherwise the store may be that of a later replica
                driver.stores.quarantine(name)

        driver.in_thread(quarantine, done)


def with_child_base(records: list[Any]) -> list[Any]:
    """Returns a replica's journal records, ready for its log.

    The log of a split's child begins after CHILD_BASE_SLOT, which stands for the rows that it inherits
    (nodes/core/engine.py). The journal has only the ReplicaAdded for that, so a Compacted is put in front.
    """
    if any(isinstance(record, ReplicaAdded) and record.slot == CHILD_BASE_SLOT for record in records):
        records = [Compacted(CHILD_BASE_SLOT, 0), *records]
    return records


def create_system_tables(store: Store) -> None:
    """Defines the system table in a store of `s0`, unless it is there."""
    engine = cast(Engine, store)
    if engine.table(SYSTEM_TABLE.id) is None:
        engine.begin()
        try:
            engine.define(Change(SYSTEM_TABLE.version, put=(SYSTEM_TABLE,)), 0)
            engine.commit()
        except Exception:
            engine.rollback()
            raise
