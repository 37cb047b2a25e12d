"""Defines the Celery task that probes the registered instances, and forgets those that have long been gone."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from datetime import timedelta
from http.client import HTTPException

from celery import shared_task
from django.utils import timezone

from monitoring.server.models import CheckKind, ServiceInstance
from monitoring.server.state import follower
from txstore.errors import StoreError
from txstore.http_client import DeadlineConnection

TIMEOUT_S = 2.0
CONCURRENCY = 32
RETENTION = timedelta(days=3)

_probing = threading.Lock()


@shared_task(name="txstore.check_services")
def check_services() -> None:
    """Probes each instance that has an HTTP or TCP check, and records the result on this host.

    Only one run is active at a time, so that slow services leave threads for the store's checks.
    """
    if not _probing.acquire(blocking=False):
        return
    try:
        rows = list(ServiceInstance.objects.exclude(kind=CheckKind.TTL))
        with ThreadPoolExecutor(CONCURRENCY) as threads:
            for row, failure in zip(rows, threads.map(_probe, rows), strict=True):
                # The result does not count if the instance was registered with another target during the probe.
                unchanged = ServiceInstance.objects.filter(pk=row.pk, address=row.address, kind=row.kind, path=row.path)
                unchanged.update(failure=failure[:200], passed_at=row.passed_at if failure else timezone.now())
        _remove_gone()
    finally:
        _probing.release()


def _remove_gone() -> None:
    """Deletes the instances that have neither registered nor passed a check for RETENTION.

    It must run after the probes. Each host has its own `passed_at`, so a new host would otherwise delete healthy
    instances for all hosts.
    """
    cutoff = timezone.now() - RETENTION
    gone = ServiceInstance.objects.filter(registered_at__lt=cutoff).exclude(passed_at__gt=cutoff)
    if gone.exists():
        with suppress(StoreError):
            follower.change(gone.delete)


def _probe(row: ServiceInstance) -> str:
    """Returns why the instance fails, or ""."""
    try:
        with closing(DeadlineConnection(row.address, timeout=TIMEOUT_S)) as connection:
            connection.connect()
            if row.kind == CheckKind.TCP:
                return ""
            connection.request("GET", row.path)
            status = connection.getresponse().status
    except (OSError, HTTPException, ValueError, OverflowError) as error:
        return f"it does not answer: {type(error).__name__}"
    return "" if 200 <= status < 300 else f"it answers with the status {status}"
