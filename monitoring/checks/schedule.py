"""Reads the schedule of the checks from the tables of django-celery-beat."""

import json
from contextlib import suppress
from datetime import datetime, timedelta

from django_celery_beat.models import PeriodicTask

from monitoring.checks.base import Check
from monitoring.checks.rules import CHECKS, SELF_CHECK, build_check

CHECK_TASK = "monitoring.run_check"
SELFCHECK_TASK = "monitoring.selfcheck"
# A result is stale when its check has missed STALE_RUNS runs, and it is at least STALE_MIN old.
STALE_RUNS = 4
STALE_MIN = timedelta(seconds=30)


def schedules() -> dict[str, PeriodicTask]:
    """Returns the periodic task of each enabled check, by the check's name."""
    by_check: dict[str, PeriodicTask] = {}
    tasks = PeriodicTask.objects.filter(task__in=[CHECK_TASK, SELFCHECK_TASK], enabled=True)
    for row in tasks.select_related("interval", "crontab"):
        for name in [SELF_CHECK] if row.task == SELFCHECK_TASK else _names(row.args):
            by_check[name] = row
    return by_check


def configured_check(name: str) -> Check:
    """Returns a check with the admin's thresholds. It has the defaults if it is off, or if those are invalid, which the
    check itself reports.
    """
    if task := schedules().get(name):
        with suppress(ValueError, TypeError):
            return build_check(name, json.loads(task.kwargs))
    return CHECKS[name]()


def _names(args: str) -> list[str]:
    """Returns the check names in a task's arguments, and ignores malformed ones."""
    try:
        parsed = json.loads(args)
    except ValueError:
        return []
    return [name for name in parsed if isinstance(name, str)] if isinstance(parsed, list) else []


def stale_at(at: datetime, row: PeriodicTask) -> datetime | None:
    """Returns when a result from `at` becomes stale, if `row` is the periodic task of its check.

    It returns None for a schedule that is neither an interval nor a crontab.
    """
    if row.interval:
        due: datetime = at + STALE_RUNS * row.interval.schedule.run_every
    elif row.crontab:
        due = at
        for _ in range(STALE_RUNS):
            # Celery returns the time that it counts from, the delay from there to the next run, and the present.
            before, until_next, _ = row.crontab.schedule.remaining_delta(due)
            due = before + until_next
    else:
        return None
    return max(due, at + STALE_MIN)
