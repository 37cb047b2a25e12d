"""Attaches the checks to each new process, by wrapping the driver's objects before they handle any event.

The wrappers compare applied entries with truth.py, check that a leader applies an entry of its own before it serves,
check the oracle's timestamps, and record the ids of each operation's attempts.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from nodes.core.entry import Entry
from nodes.core.membership import MARK
from nodes.core.txn.coordinator import Coordinator
from nodes.core.txn.entries import DecideTxn, decode_coordinator_entry, is_spill
from nodes.gateway.gateway import Gateway
from nodes.replicas.driver import ORACLE_GROUP, Driver
from nodes.replicas.group import Group
from nodes.reports.trace import Record
from tests.sim.age_watch import AgeWatch
from tests.sim.clock_watch import ClockWatch
from tests.sim.lock_watch import LOOK_EVERY, LockWatch
from tests.sim.operations import Operation
from tests.sim.truth import Truth, Violation, demand
from txstore.errors import StoreError
from txstore.protocol.requests import COMMITTED, Reply

if TYPE_CHECKING:
    from tests.sim.cluster import Cluster, Life


class Watch:
    """Installs the wrappers. `of_statements` maps the `id()` of a request's statements to its operation."""

    def __init__(self, truth: Truth) -> None:
        self.truth = truth
        self.of_statements: dict[int, Operation] = {}
        self.of_txn: dict[bytes, Operation] = {}
        self.violation: BaseException | None = None
        self.largest_given = 0
        self.ages = AgeWatch()
        self.locks = LockWatch(self.ages)
        self.clocks = ClockWatch()

    def on_start(self, life: Life) -> None:
        driver = life.driver
        assert driver is not None, "a running node has a driver"
        for group in driver.groups.values():
            self._watch_machine(group)
        self._watch_exchanges(driver)
        self._watch_desk(life.node.cluster, driver)
        self._watch_attempts(driver)
        self.ages.on_start(life.node.cluster, driver)

    def _watch_machine(self, group: Group) -> None:
        machine: Any = group.machine
        apply, lead = machine.apply, machine.lead
        position = group.applied_slot
        epochs: set[int] = set()

        def watched_apply(entries: list[Entry]) -> None:
            nonlocal position
            position = self.truth.on_entries(group.group, position, entries)
            is_short = group.served_epoch > 0 or sum(is_spill(entry.data) for entry in entries) <= 1
            demand(is_short, "8 progress", f"n{group.node} applies several spills of {group.group} in one turn")
            epochs.update(entry.epoch for entry in entries)
            forgotten = _forgotten(machine, entries)
            self.locks.before_apply(group, entries)
            apply(entries)
            for txn in forgotten:
                words = f"{group.group} decides {txn.hex()}, which is below its mark"
                demand(machine.state.decision(txn) is None, "forgetting", words)

        def watched_lead() -> None:
            words = f"n{group.node} serves {group.group} without an applied entry of its epoch"
            demand(group.log.epoch in epochs, "12 own entry first", words)
            lead()
            self.clocks.leaderships += group.group == ORACLE_GROUP
            self.locks.on_lead(group)

        machine.apply, machine.lead = watched_apply, watched_lead

    def _watch_exchanges(self, driver: Driver) -> None:
        """Watches the new state machine that a replica gets when it installs another replica's store."""
        build = driver.build_machine

        def watched(group: Group) -> None:
            build(group)
            self._watch_machine(group)

        driver.build_machine = watched  # type: ignore[method-assign]

    def _watch_desk(self, cluster: Cluster, driver: Driver) -> None:
        ask = driver.desk.ask

        def watched(then: Callable[[int], None]) -> None:
            after, asked_at = self.largest_given, cluster.timeline.now

            def given(ts: int) -> None:
                self.truth.on_given(driver.node, ts, after, asked_at)
                self.clocks.on_given(cluster, ts)
                self.largest_given = max(self.largest_given, ts)
                then(ts)

            ask(given)

        driver.desk.ask = watched  # type: ignore[method-assign]

    def _watch_attempts(self, driver: Driver) -> None:
        """sessions.py registers the ids of interactive transactions itself."""
        begin = driver.trace.begin

        def watched(txn: bytes, attempt: int, shards: list[str], statements: Any, *rest: Any, **named: Any) -> Record:
            if statements:
                self._on_attempt(self.of_statements[id(statements)], txn)
            return begin(txn, attempt, shards, statements, *rest, **named)

        driver.trace.begin = watched  # type: ignore[method-assign]
        self._watch_ends(driver.gateway)

    def _on_attempt(self, operation: Operation, txn: bytes) -> None:
        for before in operation.txns:
            words = f"{before.hex()} was retried although it is committed"
            demand(before not in self.truth.committed, "6 exactly once", words)
        operation.txns.append(txn)
        self.of_txn[txn] = operation
        self.ages.begun[txn] = operation.begun_at

    def _watch_ends(self, gateway: Gateway) -> None:
        """Records the gateway's read-only commits, which need not appear in any log."""
        note_end, ended = gateway.attempts.note_end, gateway.sessions.on_ended

        def watched_end(txn: bytes, state: str, why: str) -> None:
            if state == COMMITTED:
                self.truth.only_read.add(txn)
            note_end(txn, state, why)

        def watched_ended(txn: bytes, end: Reply | StoreError) -> None:
            if isinstance(end, Reply) and not end.commit_ts:
                self.truth.only_read.add(txn)
            ended(txn, end)

        gateway.attempts.note_end, gateway.sessions.on_ended = watched_end, watched_ended  # type: ignore[method-assign]

    def look_often(self, cluster: Cluster) -> None:
        """Checks the locks and clocks now, and then every LOOK_EVERY."""
        self.locks.look(cluster)
        self.clocks.look(cluster)
        cluster.timeline.at(LOOK_EVERY, lambda: self.look_often(cluster))

    def look(self, drivers: list[Driver], lost: set[tuple[int, str]]) -> None:
        """Raises Violation for a stopped replica, unless its (node, group) is in `lost`."""
        for driver in drivers:
            for group in driver.groups.values():
                if group.stopped and (driver.node, group.group) not in lost:
                    raise Violation("10 images", f"n{driver.node}: replica of {group.group} stopped: {group.stopped}")


def _forgotten(machine: Any, entries: list[Entry]) -> list[bytes]:
    """Returns the expired ids without a known decision that these entries try to decide."""
    if not isinstance(machine, Coordinator):
        return []
    decoded = [
        decode_coordinator_entry(entry.data) for entry in entries if entry.data and not entry.data.startswith(MARK)
    ]
    txns = [each.txn for each in decoded if isinstance(each, DecideTxn)]
    return [txn for txn in txns if machine.state.is_expired(txn) and machine.state.decision(txn) is None]
