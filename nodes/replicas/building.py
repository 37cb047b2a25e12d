"""Starts a node's replicas from their journal records and their stores (docs/architecture/4-engine.md).

A replica with a damaged store stops, rewrites its log to the journal, and restarts with an empty store. The log is
sound, because the journal has its own checksums. If the log is complete, it is applied again. Otherwise the leader
sends a copy of its store (transfer.py).

*Invariants*: no promise, vote or acknowledged entry is forgotten. A replica without a store neither stands for election
nor leads (`ReplicatedLog.lacks_store`). A damaged file is deleted only after a sound store has replaced it.
"""

from __future__ import annotations

from typing import Any, cast

from nodes.core.engine import Engine, Store, StoreBlocked
from nodes.replicas.interfaces import LocalNode, Replica
from nodes.replicas.placement import SYSTEM
from nodes.reports.activity import REPLICA_RENEWED, REPLICA_STOPPED
from nodes.runtime.messages import Anew, encode_record
from nodes.sql.schema import SYSTEM_TABLE, CreateTable
from txstore.errors import ReplicaStopped, StoreDamaged

AGAIN_TICKS = 40


class Builder:
    """Opens the stores of one node's replicas, and replaces the damaged ones."""

    def __init__(self, driver: LocalNode) -> None:
        self.driver = driver
        self._waiting: list[tuple[Replica, list[Any]]] = []  # stopped replicas, and the records to restart them with

    def tick(self) -> None:
        """Retries restarts that failed, for example because the disk was full."""
        if self._waiting and self.driver.now % AGAIN_TICKS == 0:
            waiting, self._waiting = self._waiting, []
            for group, records in waiting:
                self._set_aside(group, records)

    def build(self, name: str, records: list[Any], damage: str = "") -> None:
        """Starts a replica from its journal records. `damage` explains why it has lost its previous store."""
        try:
            self._build(name, records, damage)
        except StoreDamaged as error:
            self.driver.log.critical("replica of %s cannot use its store: %s", name, error)
            self.driver.changes.note(REPLICA_STOPPED, self.driver.node, name, str(error))
            self.driver.stores.set_aside(name)
            self._build(name, records, str(error))

    def _build(self, name: str, records: list[Any], damage: str) -> None:
        store = self.driver.stores.open(name)
        if name == SYSTEM:
            _create_system_tables(store)
        store.sync()
        self.driver.add_replica(name, store, records, damage)

    def begin_again(self, group: Replica) -> None:
        """Restarts a replica that has stopped because its store is damaged."""
        group.transfer.close()
        records = group.log.state_records(entries=True)
        *first, last = [encode_record((group.code, record)) for record in (Anew(), *records)]
        for record in first:
            self.driver.keep(record)
        self.driver.keep(last, lambda: self._set_aside(group, records))

    def _set_aside(self, group: Replica, records: list[Any]) -> None:
        driver, name = self.driver, group.group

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
                begun = driver.groups[group.code]
                driver.log.info("%s: the local replica has restarted", name)
                if not begun.log.lacks_store:  # the log is complete
                    driver.changes.note(REPLICA_RENEWED, driver.node, name)

        driver.read(lambda: driver.stores.set_aside(name), done)


def _create_system_tables(store: Store) -> None:
    engine = cast(Engine, store)
    if engine.table(SYSTEM_TABLE.id) is None:
        engine.begin()
        try:
            engine.define(CreateTable(SYSTEM_TABLE), 0)
            engine.commit()
        except Exception:
            engine.rollback()
            raise
