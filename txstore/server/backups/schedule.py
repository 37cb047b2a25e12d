"""Keeps backups in the folder that TXSTORE_BACKUPS names, and tells the health check about them."""

import math

from django.conf import settings
from django.utils import timezone

from monitoring import collect
from monitoring.checks.rules import BackupStatus
from txstore.server import store
from txstore.server.backups import archive
from txstore.server.backups.dump import back_up
from txstore.server.backups.jobs import ParallelJobs


def back_up_if_due(every_hours: float, keep: int) -> None:
    """Raises ValueError for wrong arguments, and what `back_up` raises."""
    if type(keep) is not int or keep < 1 or type(every_hours) not in (int, float) or not 0 < every_hours < math.inf:
        raise ValueError("keep must be a whole number of at least 1, and every_hours must be a positive number")
    found = backup_status()
    if found is not None and (not found.newest or found.age_s >= every_hours * 3_600):
        back_up(store.cluster(), settings.BACKUPS, ParallelJobs(concurrency=2), keep)


def backup_status() -> BackupStatus | None:
    """Returns None unless backups are scheduled. Those of other clusters do not count, once this one has answered."""
    if settings.BACKUPS is None:
        return None
    try:
        status = collect.status().last
        found = archive.list_backups(settings.BACKUPS)
        names = [name for name in found if status is None or archive.cluster_of(name) == status["cluster_id"]]
        if names:
            return BackupStatus(names[-1], (timezone.now() - archive.time_of(names[-1])).total_seconds())
        return BackupStatus()
    except (OSError, ValueError) as error:
        return BackupStatus(error=str(error))
