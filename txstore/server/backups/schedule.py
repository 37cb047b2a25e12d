"""Keeps backups in the folder that TXSTORE_BACKUPS names, and tells the health check about them."""

from __future__ import annotations

import math

from django.conf import settings
from django.utils import timezone

from monitoring.checks import collect
from monitoring.checks.backups import Backups
from txstore.server import store
from txstore.server.backups import archive
from txstore.server.backups.jobs import Jobs
from txstore.server.backups.saving import back_up


def back_up_if_due(every_hours: float, keep: int) -> None:
    """Raises ValueError for wrong arguments, and what `back_up` raises."""
    if type(keep) is not int or keep < 1 or type(every_hours) not in (int, float) or not 0 < every_hours < math.inf:
        raise ValueError("keep must be a whole number of at least 1, and every_hours must be a positive number")
    found = condition()
    if found is not None and (not found.newest or found.age_s >= every_hours * 3_600):
        back_up(store.cluster(), settings.BACKUPS, Jobs(at_once=2), keep)


def condition() -> Backups | None:
    """Returns None unless backups are scheduled. Those of other clusters do not count, once this one has answered."""
    if settings.BACKUPS is None:
        return None
    try:
        status = collect.status().last
        found = archive.names_in(settings.BACKUPS)
        names = [name for name in found if status is None or archive.cluster_of(name) == status["cluster_id"]]
        return Backups(names[-1], (timezone.now() - archive.time_of(names[-1])).total_seconds()) if names else Backups()
    except (OSError, ValueError) as error:
        return Backups(why=str(error))
