"""Tells the health check and the admin what the archive has.

It reads only the archive's file `head` (archive.py), so it works while the cluster has no majority.
"""

import threading
from functools import cache

from django.conf import settings
from django.utils import timezone

from monitoring import collect
from monitoring.checks.rules import BackupStatus
from txstore.protocol import ids
from txstore.server.backups.archive import HEAD, Archive, BackupError, Head, Timeline

WAIT_S = 2.0

_open_archive = cache(Archive)
# One thread at a time reads. A hanging archive must not block all threads of the Celery worker, which sends the alerts.
_reading = threading.Lock()


def own_head() -> Head | None:
    """Returns the head of this cluster, or the newest one if no node has answered. Raises BackupError or OSError."""
    archive = _open_archive(settings.BACKUPS.location, settings.BACKUPS.key)
    status = collect.status().last
    cluster_id = status["cluster_id"] if status else ""
    if not _reading.acquire(timeout=WAIT_S):
        raise TimeoutError(f"{archive.location} has not answered an earlier request yet")
    try:
        timelines = [Timeline(archive, cluster_id)] if cluster_id else archive.timelines()
        heads = [timeline.find(HEAD, Head) for timeline in timelines]
    finally:
        _reading.release()
    return max(filter(None, heads), key=lambda head: head.idle.until, default=None)


def read_status() -> tuple[BackupStatus, Head | None]:
    """Returns the facts for the health check, and the head if there is one. A failure to read is part of the facts."""
    if not settings.BACKUPS.location:
        return BackupStatus(is_enabled=False, hosts=len(settings.DATA_DIR.hosts())), None
    try:
        head = own_head()
    except (BackupError, OSError) as error:
        return BackupStatus(error=f"the archive cannot be read: {error}"), None
    problem = f"the archiver reports: {head.error}" if head and head.error else ""
    if head is None or not head.ranges:
        return BackupStatus(error=problem), head
    return BackupStatus(lag_s=_age_s(head.ranges[-1].last), age_s=_age_s(head.full_backups[-1]), error=problem), head


def backup_status() -> BackupStatus:
    """Returns the facts for the health check, which finds this function through the setting BACKUP_CONDITION."""
    return read_status()[0]


def _age_s(ts: int) -> float:
    return max(0.0, (timezone.now() - ids.time_at(ts)).total_seconds())
