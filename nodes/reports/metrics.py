"""Collects the samples of one node. nodes/metrics/definitions.py says what each one means.

The parts of a node count in plain numbers while they work. This module reads those numbers when somebody asks.
"""

from __future__ import annotations

import platform
import time
from collections.abc import Iterator
from contextlib import suppress

from prometheus_client import PROCESS_COLLECTOR

from nodes import compiled
from nodes.network.transport import Transport
from nodes.recorders.activity import RequestKind
from nodes.recorders.lock_waits import participant_of
from nodes.replicas.driver import Driver
from nodes.replicas.group import Group
from nodes.reports.status import in_doubt_summary
from nodes.sql.schema import entry_id
from nodes.storage.journal import Journal
from nodes.workers.pool import WorkerPool
from txstore.protocol.ids import node_name
from txstore.protocol.samples import Histogram, Sample, sample, with_label
from txstore.version import VERSION

# These causes of aborts are reported even at zero, because Prometheus sees no increase in a series' first sample.
USUAL_CAUSES = ("wounded", "timed_out")


class NodeMetrics:
    """Reads the current value of each metric from the parts of one node.

    `boot` counts the starts of the node. The node's ticker fills `loop_delays`.
    """

    def __init__(self, node: int, boot: int, journal: Journal, transport: Transport, workers: WorkerPool) -> None:
        self.loop_delays = Histogram()
        self._node = node
        self._boot = boot
        self._journal = journal
        self._transport = transport
        self._workers = workers
        self._started_at = time.monotonic()

    def collect(self, driver: Driver | None) -> list[Sample]:
        """Returns all samples, each with the label `node`. `driver` is None until the cluster is bootstrapped."""
        samples = [sample("txstore_node_ready", int(driver is not None and driver.is_ready))]
        samples += [*self._of_process(), *_of_journal(self._journal)]
        if driver is not None:
            samples += [*_of_gateway(driver), *_of_locks(driver)]
            for group in driver.groups.values():
                samples += with_label(_of_replica(group), "group", group.group)
        return with_label(samples, "node", node_name(self._node))

    def _of_process(self) -> Iterator[Sample]:
        transport = self._transport
        code = "compiled" if compiled.is_running() else "interpreted"
        yield sample("txstore_build_info", 1, version=VERSION, code=code, python=platform.python_version())
        yield sample("txstore_node_starts_total", self._boot)
        yield sample("txstore_node_uptime_seconds", time.monotonic() - self._started_at)
        yield sample("txstore_client_connections", transport.clients)
        yield sample("txstore_network_sent_bytes_total", transport.sent_bytes)
        yield sample("txstore_network_received_bytes_total", transport.received_bytes)
        for peer in transport.peers():
            yield sample("txstore_peer_connected", int(transport.is_connected(peer)), peer=node_name(peer))
        yield sample("txstore_helpers_busy", self._workers.count_busy())
        yield sample("txstore_helper_tasks_waiting", self._workers.count_waiting())
        yield from self.loop_delays.samples("txstore_event_loop_delay_seconds")
        for family in PROCESS_COLLECTOR.collect():
            for measured in family.samples:
                yield sample(measured.name, measured.value)


def _of_journal(journal: Journal) -> list[Sample]:
    samples = [
        *journal.sync_times.samples("txstore_journal_sync_duration_seconds"),
        sample("txstore_journal_sync_running_seconds", journal.sync_running_s()),
        sample("txstore_journal_written_bytes_total", journal.written_bytes),
    ]
    with suppress(OSError):  # A failing disk must not end the node because somebody asked for metrics.
        samples.append(sample("txstore_disk_free_bytes", journal.free_bytes()))
    sizes = journal.segment_sizes()
    return [*samples, sample("txstore_journal_segments", len(sizes)), sample("txstore_journal_bytes", sum(sizes))]


def _of_gateway(driver: Driver) -> Iterator[Sample]:
    counts = driver.counts
    gateway = driver.gateway
    for kind, outcomes in counts.outcomes.items():
        yield from with_label(counts.durations[kind].samples("txstore_transaction_duration_seconds"), "kind", kind)
        for outcome, count in outcomes.items():
            yield sample("txstore_transactions_total", count, kind=kind, outcome=outcome)
    for cause in sorted({*USUAL_CAUSES, *counts.causes}):
        yield sample("txstore_aborts_total", counts.causes[cause], cause=cause)
    yield sample("txstore_transactions_open", len(gateway.reads.running), kind=RequestKind.READ)
    yield sample("txstore_transactions_open", len(gateway.attempts.running), kind=RequestKind.WRITE)
    yield sample("txstore_transactions_open", len(gateway.interactive.open), kind=RequestKind.INTERACTIVE)
    for evaluator, count in gateway.statistics.evaluated.items():
        yield sample("txstore_sql_statements_total", count, evaluator=evaluator)
    yield sample("txstore_sql_plan_misses_total", gateway.statistics.plan_misses)
    yield sample("txstore_sql_planning_seconds_total", gateway.statistics.planning_s)
    yield sample("txstore_sql_plans_total", gateway.statements.plans.misses)
    yield sample("txstore_sql_plans_cached", gateway.statements.plans.count())
    yield sample("txstore_disk_refuses_writes", int(bool(driver.disk.write_error)))


def _of_locks(driver: Driver) -> Iterator[Sample]:
    held = 0
    waiters = 0
    longest = [(0.0, 0)]  # for each leader, (seconds, table id) from `LockWaits.longest_blocking`
    for group in driver.groups.values():
        participant = participant_of(group.machine)
        if participant is not None:
            held += participant.locks.count_locked()
            waiters += len(group.lock_waits.waiters)
            longest.append(group.lock_waits.longest_blocking(participant))
    seconds, table_id = max(longest)
    table = driver.catalog.table_of(entry_id(table_id)) if seconds else None
    yield sample("txstore_lock_blocking_seconds", seconds, table="" if table is None else table.name)
    yield sample("txstore_locks_held", held)
    yield sample("txstore_lock_waiters", waiters)
    yield from driver.counts.lock_waits.samples("txstore_lock_wait_seconds")
    doubts = in_doubt_summary(driver)
    yield sample("txstore_in_doubt_transactions", doubts["count"])
    yield sample("txstore_in_doubt_oldest_seconds", doubts["oldest_ms"] / 1_000)


def _of_replica(group: Group) -> list[Sample]:
    log = group.log
    path = group.store.path
    samples = [
        sample("txstore_replica_is_leader", int(group.served_epoch != 0)),
        sample("txstore_replica_is_stopped", int(bool(group.failure))),
        sample("txstore_replica_epoch", log.epoch),
        sample("txstore_replica_elections_won_total", group.elections_won),
        sample("txstore_replica_stores_received_total", group.transfer.installed),
        sample("txstore_log_applied_slot", group.applied_slot),
        sample("txstore_log_entries", log.last_slot - log.first_slot + 1),
    ]
    if path is not None:
        with suppress(OSError):
            samples.append(sample("txstore_store_bytes", path.stat().st_size))
    return samples
