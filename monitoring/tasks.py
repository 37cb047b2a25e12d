"""Defines the Celery tasks of monitoring. They only call other modules."""

from __future__ import annotations

import logging
import threading
from collections.abc import Iterable
from contextlib import suppress
from datetime import timedelta
from typing import Any

from celery import Task, shared_task
from celery.signals import heartbeat_sent, worker_ready
from django.conf import settings
from django.utils import timezone
from kombu.exceptions import OperationalError

from monitoring import collect, peers, scrapes
from monitoring.alerts import dispatch, lifecycle, webhooks
from monitoring.checks.schedule import CHECK_TASK, SELFCHECK_TASK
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

MAX_NOTIFY_RETRIES = 12
MAX_NOTIFY_BACKOFF_S = 600
INVARIANTS_LEASE_S = 30.0
REDELIVERY_WINDOW = timedelta(days=1)


@shared_task(name=CHECK_TASK, bind=True)
def run_check(self: Task[..., None], name: str, **thresholds: Any) -> None:
    """Runs a check and reports its events."""
    _queue_notifications(runs.run_check(_id_of(self), name, thresholds))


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
    """Delivers the notifications that are due, and stores the newest self-check of another host."""
    _queue_notifications(dispatch.run(timezone.now()))
    _queue_notifications(results.copy_from_peers())


@shared_task(name="monitoring.thin")
def prune() -> None:
    """Deletes expired records and downsamples older ones."""
    record.prune(timezone.now())
    results.prune(timezone.now())
    usage.prune(timezone.now())
    store.prune()
    with suppress(StoreError):  # silences are in the store, and the next run tries again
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
        _queue_notifications(results.run_selfcheck(_id_of(self), options))
    finally:
        _checking.release()


@shared_task(
    name="monitoring.tell",
    autoretry_for=(webhooks.DeliveryError,),
    max_retries=MAX_NOTIFY_RETRIES,
    retry_backoff=1,
    retry_backoff_max=MAX_NOTIFY_BACKOFF_S,
    retry_jitter=True,
)
def notify(event: int) -> None:
    """Sends the HealthEvent with the id `event` to the webhook, unless it was already sent. Celery retries with growing
    pauses.
    """
    validate_row_id(event)
    webhooks.notify(event)


def validate_row_id(id: object) -> None:
    """Raises TypeError unless the id from a task's message is an integer.

    The lookup of an id like the decimal 1e9999999 would keep the worker computing for hours.
    """
    if type(id) is not int:
        raise TypeError(f"a row's id must be an integer, not a {type(id).__name__}")


@heartbeat_sent.connect
def worker_heartbeat(**_: Any) -> None:
    """Records that the worker is alive. Its loop calls this every two seconds, while it is connected to the broker."""
    watchdog.record_heartbeat("worker")


@worker_ready.connect
def notify_undelivered(**_: Any) -> None:
    """Sends the events that a previous worker did not deliver."""
    since = timezone.now() - REDELIVERY_WINDOW
    _queue_notifications(HealthEvent.objects.filter(notified_at=None, at__gt=since).order_by("id"))


def _id_of(task: Task[..., None]) -> str:
    """Returns the id of the task's current run, which is the same if the broker delivers it twice."""
    assert task.request.id is not None, "Celery runs the task"
    return task.request.id


def notify_via_worker(events: Iterable[HealthEvent]) -> bool:
    """Queues notifications from a process that may not know the webhook's address. Returns False if the broker is
    unreachable; the next worker then sends them when it starts."""
    try:
        for event in filter(_should_notify, events):
            notify.apply_async(args=(event.pk,), retry=False)
    except (OperationalError, OSError):
        return False
    return True


def _queue_notifications(events: Iterable[HealthEvent]) -> None:
    if settings.NOTIFY_URL:
        for event in filter(_should_notify, events):
            notify.delay(event.pk)


def _should_notify(event: HealthEvent) -> bool:
    return webhooks.should_notify(event.before, event.after)
