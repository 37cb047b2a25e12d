"""Defines the Celery tasks of monitoring. They only call other modules."""

from __future__ import annotations

import logging
import threading
from collections.abc import Iterable
from contextlib import suppress
from typing import Any

from celery import Task, shared_task
from celery.signals import heartbeat_sent
from django.utils import timezone

from monitoring import collect, peers, scrapes
from monitoring.alerts import dispatch, lifecycle
from monitoring.checks.schedule import CHECK_TASK, SELFCHECK_TASK
from monitoring.checks.states import is_bad
from monitoring.export import collectors
from monitoring.health import record, runs, watchdog
from monitoring.history import rollup, store
from monitoring.invariants import checking
from monitoring.models import HealthEvent
from monitoring.pages import dashboard
from monitoring.selfcheck import results
from monitoring.workload import usage
from txstore.errors import StoreError

logger = logging.getLogger(__name__)
_checking = threading.Lock()  # held while a self-check runs

INVARIANTS_LEASE_S = 30.0


@shared_task(name=CHECK_TASK, bind=True)
def run_check(self: Task[..., None], name: str, **thresholds: Any) -> None:
    """Runs a check and reports its events."""
    _notify_soon(runs.run_check(_id_of(self), name, thresholds))


@shared_task(name="monitoring.run_invariants")
def run_invariants() -> None:
    """Checks the declared invariants that are due, and searches for the transactions that broke them. Only one host of
    the cluster does so.
    """
    if peers.has_turn("invariants", INVARIANTS_LEASE_S):
        checking.run()


@shared_task(name="monitoring.scrape")
def collect_metrics() -> None:
    """Stores the current samples of the cluster, and adds them to the history."""
    scrape = scrapes.save(collectors.cluster_samples())
    rollup.add_scrape(int(scrape.at.timestamp()), dashboard.cluster)


@shared_task(name="monitoring.copy_statistics")
def copy_statistics() -> None:
    """Copies the statistics of statements and tables. If the cluster is down, the health checks report that."""
    with suppress(StoreError):
        usage.copy(collect.cluster(), timezone.now())


@shared_task(name="monitoring.send_alerts")
def send_alerts() -> None:
    """Shares alerts and the audit log, sends the notifications that are due, and copies the newest self-check."""
    dispatch.run(timezone.now())
    _notify_soon(results.copy_from_peers())


@shared_task(name="monitoring.thin")
def prune() -> None:
    """Deletes expired records and downsamples older ones."""
    record.prune(timezone.now())
    results.prune(timezone.now())
    usage.prune(timezone.now())
    store.prune()
    with suppress(StoreError):  # silences and alerts are in the store, and the next run tries again
        lifecycle.prune(timezone.now())


@shared_task(name=SELFCHECK_TASK, bind=True)
def selfcheck(self: Task[..., None], **options: Any) -> None:
    """Runs a self-check, stores its verdicts and reports its events. Only one host of the cluster does so.

    Only one runs at a time, so that the worker keeps threads for the health checks.
    """
    if not results.has_turn():
        return
    if not _checking.acquire(blocking=False):
        logger.warning("a self-check was skipped, because another one is running")
        return
    try:
        _notify_soon(results.run_selfcheck(_id_of(self), options))
    finally:
        _checking.release()


@heartbeat_sent.connect
def worker_heartbeat(**_: Any) -> None:
    """Records that the worker is alive. Its loop calls this every two seconds, while it is connected to the broker."""
    watchdog.record_heartbeat("worker")


def _id_of(task: Task[..., None]) -> str:
    """Returns the id of the task's current run, which is the same if the broker delivers it twice."""
    assert task.request.id is not None, "Celery runs the task"
    return task.request.id


def _notify_soon(events: Iterable[HealthEvent]) -> None:
    """Sends the alerts without waiting for their periodic task, if one of the events may have changed them."""
    if any(is_bad(event.before) or is_bad(event.after) for event in events):
        send_alerts.delay()
