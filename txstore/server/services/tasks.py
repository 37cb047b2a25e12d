"""Defines the Celery task that probes the registered instances, and forgets those that have long been gone."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import timedelta
from http.client import HTTPException

from celery import shared_task
from django.utils import timezone

from monitoring.brief_http import BriefConnection
from txstore.server.models import ServiceInstance

PATIENCE_S, AT_ONCE = 2.0, 32
FORGOTTEN_AFTER = timedelta(days=3)

_probing = threading.Lock()


@shared_task(name="txstore.check_services")
def check_services() -> None:
    """Only one run is active at a time, so that slow services leave threads for the store's checks."""
    if not _probing.acquire(blocking=False):
        return
    try:
        long_ago = timezone.now() - FORGOTTEN_AFTER
        ServiceInstance.objects.filter(registered_at__lt=long_ago).exclude(passed_at__gt=long_ago).delete()
        rows = list(ServiceInstance.objects.exclude(kind=ServiceInstance.TTL))
        with ThreadPoolExecutor(AT_ONCE) as threads:
            for row, failure in zip(rows, threads.map(_probe, rows), strict=True):
                unchanged = ServiceInstance.objects.filter(pk=row.pk, address=row.address, kind=row.kind, path=row.path)
                unchanged.update(failure=failure[:200], passed_at=row.passed_at if failure else timezone.now())
    finally:
        _probing.release()


def _probe(row: ServiceInstance) -> str:
    """Returns why the instance fails, or ""."""
    try:
        with closing(BriefConnection(row.address, timeout=PATIENCE_S)) as connection:
            connection.connect()
            if row.kind == ServiceInstance.TCP:
                return ""
            connection.request("GET", row.path)
            status = connection.getresponse().status
    except (OSError, HTTPException, ValueError, OverflowError) as error:
        return f"it does not answer: {type(error).__name__}"
    return "" if 200 <= status < 300 else f"it answers with the status {status}"
