"""Tells the health check and the admin what the archive has.

It reads only the archive, so it works while the cluster has no majority. A listing of the log can take a minute, so it
relies on the one that the archiver keeps in the file `head` (archive.py), and lists only the full backups itself.
"""

import dataclasses
import threading
from functools import cache

from django.conf import settings
from django.utils import timezone
from msgspec.structs import replace

from monitoring import collect
from monitoring.checks.rules import BackupStatus
from monitoring.server.backups import configured
from monitoring.server.backups.archive import FULL, HEAD, Archive, BackupError, Head, Span, Timeline, ranges_of
from txstore.protocol import ids

WAIT_S = 2.0
FRESH_S = 30.0  # an older head has no archiver that keeps its listing up to date

_open_archive = cache(Archive)
# One thread at a time reads. A hanging archive must not block all threads of the Celery worker, which sends the alerts.
_reading = threading.Lock()


def own_head(place: str, is_thorough: bool) -> Head | None:
    """Returns the head of this cluster, or the newest one if no node has answered. Raises BackupError or OSError.

    Its ranges are checked against the full backups that exist. If it `is_thorough`, and no archiver checks the other
    files, it does that too.
    """
    archive = _open_archive(place, configured.key(place))
    status = collect.status().last
    cluster_id = status["cluster_id"] if status else ""
    if not _reading.acquire(timeout=WAIT_S):
        raise TimeoutError(f"{archive.location} has not answered an earlier request yet")
    try:
        timelines = [Timeline(archive, cluster_id)] if cluster_id else archive.timelines()
        heads = {timeline: head for timeline in timelines if (head := timeline.find(HEAD, Head))}
        if not heads:
            return None
        timeline, head = max(heads.items(), key=lambda pair: pair[1].idle.until)
        if is_thorough and _age_s(head.idle.until) > FRESH_S:
            inventory = timeline.inventory()
            return replace(head, ranges=inventory.ranges(), full_backups=inventory.full_backups)
        existing = timeline.files([FULL])
    finally:
        _reading.release()
    full_backups = [ts for ts in head.full_backups if Span(0, ts) in existing]
    return replace(head, ranges=ranges_of(full_backups, map(Span._make, head.ranges)), full_backups=full_backups)


def read_status(is_thorough: bool = False) -> tuple[BackupStatus, Head | None]:
    """Returns the facts for the health check, and the head if there is one. A failure to read is part of the facts."""
    place = configured.location()
    # A single machine may do without backups elsewhere, but a cluster on several hosts should not.
    is_at_risk = bool(settings.DATA_DIR.hosts()[1:]) and not settings.BACKUPS.location
    note = configured.note()
    status = BackupStatus(
        is_enabled=bool(place), note=note, is_at_risk=is_at_risk or bool(configured.key_warning(place))
    )
    if not place:
        return status, None
    try:
        head = own_head(place, is_thorough)
    except (BackupError, OSError) as error:
        return dataclasses.replace(status, error=f"the archive cannot be read: {error}"), None
    if head and head.error:
        status = dataclasses.replace(status, error=f"the archiver reports: {head.error}")
    if head and head.ranges:
        status = dataclasses.replace(status, lag_s=_age_s(head.ranges[-1].last), age_s=_age_s(head.full_backups[-1]))
    return status, head


def backup_status() -> BackupStatus:
    """Returns the facts for the health check, which finds this function through the setting BACKUP_CONDITION."""
    return read_status()[0]


def _age_s(ts: int) -> float:
    return max(0.0, (timezone.now() - ids.time_at(ts)).total_seconds())
