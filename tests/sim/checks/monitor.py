"""Attaches the checks to each new process, by wrapping the driver's objects before they handle any event.

The wrappers compare applied entries with reference_model.py, check that a leader applies an entry of its own before it
serves, check the oracle's timestamps, and record the ids of each operation's attempts.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from nodes.constants import ORACLE_GROUP
from nodes.core.entry import Entry
from nodes.core.membership import CONFIG_CHANGE_PREFIX
from nodes.core.oracle import Witnesses
from nodes.core.txn.coordinator.state_machine import Coordinator
from nodes.core.txn.entries import DecideTxn, decode_coordinator_entry, is_spill
from nodes.gateway.gateway import Gateway
from nodes.recorders.trace import AttemptRecord
from nodes.replicas.driver import Driver
from nodes.replicas.group import Group
from tests.sim.checks import splits
from tests.sim.checks.clocks import ClockMonitor
from tests.sim.checks.locks import POLL_INTERVAL, LockMonitor
from tests.sim.checks.priorities import PriorityMonitor
from tests.sim.checks.reference_model import ReferenceModel, Violation, require
from tests.sim.workloads.operations import Operation
from txstore.errors import StoreError
from txstore.protocol.requests import Reply, TxnState

if TYPE_CHECKING:
    from tests.sim.env.cluster import SimCluster, SimProcess


class InvariantMonitor:
    """Installs the wrappers. `by_statements` maps the `id()` of a request's statements to its operation."""

    def __init__(self, model: ReferenceModel) -> None:
        self.model = model
        self.by_statements: dict[int, Operation] = {}
        self.by_txn: dict[bytes, Operation] = {}
        self.violation: BaseException | None = None
        self.max_issued_ts = 0
        self.priorities = PriorityMonitor()
        self.locks = LockMonitor(self.priorities)
        self.clocks = ClockMonitor()

    def on_start(self, process: SimProcess) -> None:
        driver = process.driver
        assert driver is not None, "a running node has a driver"
        for group in driver.groups.values():
            self._watch_machine(group)
        self._watch_snapshot_installs(driver)
        self._watch_timestamps(process.node.cluster, driver)
        self._watch_attempts(driver)
        self.priorities.on_start(process.node.cluster, driver)

    def _watch_machine(self, group: Group) -> None:
        machine: Any = group.machine
        apply = machine.apply
        become_leader = machine.become_leader
        position = group.applied_slot
        epochs: set[int] = set()

        def watched_apply(entries: list[Entry]) -> None:
            nonlocal position
            position = self.model.on_entries(group.group, position, entries)
            is_short = group.served_epoch > 0 or sum(is_spill(entry.data) for entry in entries) <= 1
            require(is_short, "8 progress", f"n{group.node} applies several spills of {group.group} in one turn")
            epochs.update(entry.epoch for entry in entries)
            expired = _expired_ids(machine, entries)
            self.locks.before_apply(group, entries)
            apply(entries)
            for txn in expired:
                message = f"{group.group} decides {txn.hex()}, which is below its mark"
                require(machine.state.decision(txn) is None, "garbage collection", message)

        def watched_lead() -> None:
            message = f"n{group.node} serves {group.group} without an applied entry of its epoch"
            require(group.log.epoch in epochs, "12 own entry first", message)
            become_leader()
            self.clocks.leaderships += group.group == ORACLE_GROUP
            self.locks.on_lead(group)

        machine.apply = watched_apply
        machine.become_leader = watched_lead

    def _watch_snapshot_installs(self, driver: Driver) -> None:
        """Watches the new state machine that a replica gets when it installs another replica's store."""
        build = driver.build_machine

        def watched(group: Group) -> None:
            build(group)
            splits.check_first_state(self.model, group)
            self._watch_machine(group)

        driver.build_machine = watched  # type: ignore[method-assign]

    def _watch_timestamps(self, cluster: SimCluster, driver: Driver) -> None:
        enqueue = driver.timestamps.enqueue

        def watched(callback: Callable[[int], None], witnesses: Witnesses | None = None) -> None:
            after = self.max_issued_ts
            sent_at = cluster.timeline.now

            def on_timestamp(ts: int) -> None:
                self.model.on_timestamp(driver.node, ts, after, sent_at)
                self.clocks.on_timestamp(cluster, ts)
                self.max_issued_ts = max(self.max_issued_ts, ts)
                callback(ts)

            enqueue(on_timestamp, witnesses)

        driver.timestamps.enqueue = watched  # type: ignore[method-assign]

    def _watch_attempts(self, driver: Driver) -> None:
        """sessions.py registers the ids of interactive transactions itself."""
        begin = driver.trace.begin

        def watched(
            txn: bytes, attempt: int, shards: list[str], statements: Any, *rest: Any, **kwargs: Any
        ) -> AttemptRecord:
            if statements:
                self._on_attempt(self.by_statements[id(statements)], txn)
            return begin(txn, attempt, shards, statements, *rest, **kwargs)

        driver.trace.begin = watched  # type: ignore[method-assign]
        self._watch_ends(driver.gateway)

    def _on_attempt(self, operation: Operation, txn: bytes) -> None:
        for before in operation.txns:
            message = f"{before.hex()} was retried although it is committed"
            require(before not in self.model.committed, "6 exactly once", message)
        operation.txns.append(txn)
        self.by_txn[txn] = operation
        self.priorities.begun[txn] = operation.begun_at

    def _watch_ends(self, gateway: Gateway) -> None:
        """Records the gateway's read-only commits, which need not appear in any log."""
        remember_outcome = gateway.attempts.remember_outcome
        ended = gateway.interactive.on_ended

        def watched_end(txn: bytes, state: str, reason: str) -> None:
            if state == TxnState.COMMITTED:
                self.model.read_only.add(txn)
            remember_outcome(txn, state, reason)

        def watched_ended(txn: bytes, end: Reply | StoreError) -> None:
            if isinstance(end, Reply) and not end.commit_ts:
                self.model.read_only.add(txn)
            ended(txn, end)

        gateway.attempts.remember_outcome, gateway.interactive.on_ended = watched_end, watched_ended  # type: ignore[method-assign]

    def poll_periodically(self, cluster: SimCluster) -> None:
        """Checks the locks and clocks and notes low disks, now and then every POLL_INTERVAL."""
        self.locks.poll(cluster)
        self.clocks.poll(cluster)
        if any(driver.disk.write_error for driver in cluster.drivers()):
            self.model.low_disk_until = cluster.timeline.now + POLL_INTERVAL
        cluster.timeline.at(POLL_INTERVAL, lambda: self.poll_periodically(cluster))

    def poll(self, drivers: list[Driver], lost: set[tuple[int, str]]) -> None:
        """Raises Violation for a stopped replica, unless its (node, group) is in `lost`."""
        for driver in drivers:
            for group in driver.groups.values():
                if group.stopped and (driver.node, group.group) not in lost:
                    raise Violation("10 images", f"n{driver.node}: replica of {group.group} stopped: {group.stopped}")


def _expired_ids(machine: Any, entries: list[Entry]) -> list[bytes]:
    """Returns the expired ids without a known decision that these entries try to decide."""
    if not isinstance(machine, Coordinator):
        return []
    decoded = [
        decode_coordinator_entry(entry.data)
        for entry in entries
        if entry.data and not entry.data.startswith(CONFIG_CHANGE_PREFIX)
    ]
    txns = [each.txn for each in decoded if isinstance(each, DecideTxn)]
    return [txn for txn in txns if machine.state.is_expired(txn) and machine.state.decision(txn) is None]
