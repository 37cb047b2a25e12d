"""The background jobs of this package use a replica and its node through these interfaces.

`Group` and `Driver` implement and document them. They own the jobs, so the jobs cannot import them.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from logging import Logger
from typing import Any, Protocol

from nodes.constants import Constants
from nodes.core.engine import Store, StoreManager
from nodes.core.host import Host, StateMachine
from nodes.core.membership import Configuration, Members, ReplicaAdded
from nodes.core.replicated_log import ReplicatedLog
from nodes.environment import JournalWriter, Network
from nodes.recorders.activity import EventLog
from nodes.replicas.router import Router
from txstore.errors import ReplicaStopped


class SnapshotTransfers(Protocol):
    def oldest_slot(self) -> int | None: ...
    def close(self) -> None: ...


class Journaled(Protocol):
    def records(self) -> list[bytes]: ...


class Replica(Host, Protocol):
    code: int
    log: ReplicatedLog
    store: Store
    machine: StateMachine
    configuration: Configuration
    stopped: str
    served_epoch: int
    applied_slot: int
    applied_at: int
    synced_slot: int
    sync_begun_at: int
    grown_bytes: int

    @property
    def driver(self) -> LocalNode: ...
    @property
    def transfer(self) -> SnapshotTransfers: ...
    @property
    def delivered_slot(self) -> int: ...
    @property
    def stop_reason(self) -> str: ...
    def flush(self) -> None: ...
    def compact(self, slot: int) -> None: ...
    def replace(self, store: Store, epoch: int) -> None: ...
    def reconfigure(self, members: Members) -> None: ...
    def transfer_leadership(self, to: int | None = None) -> None: ...
    def fail_if_damaged(self, store: Store, error: BaseException | None) -> None: ...
    def fail(self, error: ReplicaStopped) -> None: ...
    def stop(self, reason: str) -> None: ...


class LocalNode(Protocol):
    node: int
    now: int
    shards: int
    replicas: int
    constants: Constants
    log: Logger
    events: EventLog
    journal: JournalWriter
    network: Network
    router: Router
    stores: StoreManager

    @property
    def groups(self) -> Mapping[int, Replica]: ...
    @property
    def placement(self) -> Journaled: ...
    def add_replica(self, name: str, store: Store, records: list[Any], damage: str) -> None: ...
    def join(self, code: int, joined: ReplicaAdded) -> None: ...
    def remove_replica(self, code: int) -> None: ...
    def send(self, node: int, target: str, message: Any) -> None: ...
    def persist(self, record: bytes, callback: Callable[[], None] | None = None) -> None: ...
    def in_thread(self, job: Callable[[], Any], callback: Callable[[Any, BaseException | None], None]) -> None: ...
    def transfer_leadership(self) -> None: ...
    def wake(self) -> None: ...
