"""Lets a migration add rows to the scheduler. From then on, the admin can change them.

Released migrations call this module, so a change here must not alter the rows that they add.
"""

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from django.apps.registry import Apps
from django.db import migrations
from django.db.migrations.loader import MigrationLoader
from django.utils import timezone

BEAT = "django_celery_beat"
BEAT_MIGRATION = (BEAT, "0019_alter_periodictasks_options")
"""A migration that adds tasks must depend on this one, directly or through an earlier one."""


@dataclass(frozen=True)
class Every:
    """A schedule with a fixed interval."""

    number: int
    period: str = "seconds"

    def task_fields(self, apps: Apps) -> dict[str, Any]:
        return {"interval": _schedule_row(apps, "IntervalSchedule", every=self.number, period=self.period)}


@dataclass(frozen=True)
class Daily:
    """A schedule with one run a day, at a time in UTC."""

    hour: int
    minute: int

    def task_fields(self, apps: Apps) -> dict[str, Any]:
        time = {"hour": str(self.hour), "minute": str(self.minute), "timezone": "UTC"}
        return {"crontab": _schedule_row(apps, "CrontabSchedule", **time)}


@dataclass(frozen=True)
class Task:
    """A periodic task. The worker drops a run that has waited for longer than `expire_s`."""

    name: str
    celery_task: str
    schedule: Every | Daily
    expire_s: int
    args: Sequence[str] = ()
    kwargs: Mapping[str, float] = field(default_factory=dict)
    enabled: bool = True


def check(title: str, check_name: str, *, every_s: int, **thresholds: float) -> Task:
    """Returns the task that runs a health check. A run that has waited for two intervals is no longer worth making."""
    return Task(f"Check: {title}", "monitoring.run_check", Every(every_s), 2 * every_s, [check_name], thresholds)


class AddTasks(migrations.RunPython):
    """The operation that adds tasks, and that removes them when it is reversed."""

    def __init__(self, *tasks: Task) -> None:
        super().__init__(partial(_add, tasks), partial(_remove, tasks))
        self.tasks = tasks


def add_tasks_after(migration_name: str) -> None:
    """Adds the tasks of this app's migrations that come after the named one, unless they exist.

    They may be missing after the restore of an older version's backup. It writes through historical models, as a
    migration does, so the caller must send the rows to the store (monitoring/server/state/replica.py).
    """
    loader = MigrationLoader(None)
    apps = loader.project_state(loader.graph.leaf_nodes(BEAT)).apps
    existing = set(apps.get_model(BEAT, "PeriodicTask").objects.values_list("name", flat=True))
    for (app, name), migration in sorted(loader.disk_migrations.items()):
        if app != "monitoring" or name <= migration_name:
            continue
        for operation in migration.operations:
            if isinstance(operation, AddTasks):
                _add([task for task in operation.tasks if task.name not in existing], apps, None)


def _add(tasks: Sequence[Task], apps: Apps, _schema_editor: object) -> None:
    for task in tasks:
        apps.get_model(BEAT, "PeriodicTask").objects.create(
            name=task.name,
            task=task.celery_task,
            args=json.dumps(task.args),
            kwargs=json.dumps(task.kwargs),
            expire_seconds=task.expire_s,
            enabled=task.enabled,
            **task.schedule.task_fields(apps),
        )
    # Beat reads its schedule again when this row changes. The models of a migration do not update it by themselves.
    apps.get_model(BEAT, "PeriodicTasks").objects.update_or_create(ident=1, defaults={"last_update": timezone.now()})


def _remove(tasks: Sequence[Task], apps: Apps, _schema_editor: object) -> None:
    apps.get_model(BEAT, "PeriodicTask").objects.filter(name__in=[task.name for task in tasks]).delete()


def _schedule_row(apps: Apps, model: str, **fields: object) -> Any:
    """Finds or creates a schedule. The admin may have made equal ones, on which `get_or_create` would fail."""
    schedules = apps.get_model(BEAT, model).objects
    return schedules.filter(**fields).first() or schedules.create(**fields)
