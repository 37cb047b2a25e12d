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

from monitoring.alerts import dispatch, lifecycle, notify
from monitoring.checks import collect, record, runs, signs
from monitoring.checks.health import RUN_CHECK, SELFCHECK
from monitoring.history import rollup, store
from monitoring.invariants import checking
from monitoring.metrics import recent, scrape
from monitoring.models import Flip
from monitoring.selfcheck import verdict
from monitoring.workload import record as usage
from txstore.errors import StoreError

logger = logging.getLogger(__name__)
_checking = threading.Lock()

TELL_TRIES, TELL_PAUSE_S_MAX = 12, 600
TOLD_AFTER_RESTART = timedelta(days=1)


@shared_task(name=RUN_CHECK, bind=True)
def run_check(self: Task, name: str, **thresholds: Any) -> None:
    """Runs a check and reports its flips."""
    _tell_of(runs.run_check(self.request.id, name, thresholds))


@shared_task(name="monitoring.run_invariants")
def run_invariants() -> None:
    """Checks the declared invariants that are due, and searches for the transactions that broke them."""
    checking.run()


@shared_task(name="monitoring.scrape")
def collect_metrics() -> None:
    """Stores the current samples of the cluster, and adds them to the history."""
    kept = recent.keep(scrape.of_cluster())
    rollup.add_scrape(int(kept.at.timestamp()))


@shared_task(name="monitoring.copy_statistics")
def copy_statistics() -> None:
    """Copies the statistics of statements and tables. If the cluster is down, the health checks report that."""
    with suppress(StoreError):
        usage.copy(collect.cluster(), timezone.now())


@shared_task(name="monitoring.send_alerts")
def send_alerts() -> None:
    """Delivers the notifications that are due."""
    dispatch.run(timezone.now())


@shared_task(name="monitoring.thin")
def thin() -> None:
    """Deletes expired records and thins out older ones."""
    record.thin(timezone.now())
    lifecycle.thin(timezone.now())
    verdict.thin(timezone.now())
    usage.thin(timezone.now())
    store.thin()


@shared_task(name=SELFCHECK, bind=True)
def selfcheck(self: Task, **wishes: Any) -> None:
    """Runs a self-check, stores its verdicts and reports its flips. Only one runs at a time, so that threads remain for
    the checks."""
    if not _checking.acquire(blocking=False):
        logger.warning("a self-check was skipped, because another one is running")
        return
    try:
        _tell_of(runs.run_selfcheck(self.request.id, wishes))
    finally:
        _checking.release()


@shared_task(
    name="monitoring.tell",
    autoretry_for=(notify.NotTold,),
    max_retries=TELL_TRIES,
    retry_backoff=1,
    retry_backoff_max=TELL_PAUSE_S_MAX,
    retry_jitter=True,
)
def tell(flip: int) -> None:
    """Sends a flip to the webhook unless it was already sent. Celery retries with growing pauses."""
    refuse_other_than_numbers(flip)
    notify.tell(flip)


def refuse_other_than_numbers(id: object) -> None:
    """Rejects ids like the decimal 1e9999999, whose lookup would keep the worker computing for hours."""
    if type(id) is not int:
        raise TypeError(f"a row's id must be an integer, not a {type(id).__name__}")


@heartbeat_sent.connect
def give_sign(**_: Any) -> None:
    """The worker's own loop calls this every two seconds, while it is connected to the broker."""
    signs.give("worker")


@worker_ready.connect
def tell_what_is_left(**_: Any) -> None:
    """Sends the flips that a previous worker did not deliver."""
    _tell_of(Flip.objects.filter(told_at=None, at__gt=timezone.now() - TOLD_AFTER_RESTART).order_by("id"))


def tell_by_worker(flips: Iterable[Flip]) -> bool:
    """Queues notifications from a process that may not know the webhook's address. Returns False if the broker is
    unreachable; the next worker then sends them when it starts."""
    try:
        for flip in filter(_is_news, flips):
            tell.apply_async(args=[flip.pk], retry=False)
    except (OperationalError, OSError):
        return False
    return True


def _tell_of(flips: Iterable[Flip]) -> None:
    if settings.NOTIFY_URL:
        for flip in filter(_is_news, flips):
            tell.delay(flip.pk)


def _is_news(flip: Flip) -> bool:
    return notify.is_news(flip.before, flip.after)
