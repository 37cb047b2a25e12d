"""Tests the task that deletes old records, and the migrations that schedule tasks."""

from __future__ import annotations

from datetime import timedelta

import pytest
from django.apps import apps
from django.utils import timezone
from django_celery_beat.models import PeriodicTask

from monitoring import tasks
from monitoring.models import CheckResult, Silence
from monitoring.periodic_tasks import AddTasks, check

pytestmark = pytest.mark.django_db


def test_the_scheduled_task_deletes_old_records_and_keeps_new_ones() -> None:
    now = timezone.now()
    for at in (now, now - timedelta(days=400)):
        CheckResult.objects.create(check_name="disk_space", at=at, took_ms=1, state="ok", run=str(at))
        Silence.objects.create(until=at)
    assert PeriodicTask.objects.get(task=tasks.prune.name).enabled
    tasks.prune()
    assert (CheckResult.objects.get().at, Silence.objects.get().until) == (now, now)


def test_a_reversed_migration_removes_only_its_own_tasks() -> None:
    before = set(PeriodicTask.objects.all())
    operation = AddTasks(check("Added", "added", every_s=10, patience=2))
    operation.code(apps, None)
    assert PeriodicTask.objects.count() == len(before) + 1
    operation.reverse_code(apps, None)
    assert set(PeriodicTask.objects.all()) == before
