"""The check of registered databases, as a row of the scheduler."""

from __future__ import annotations

import json

from django.db import migrations
from django.utils import timezone

NAME = "Check: databases"
EVERY_S = 10
THRESHOLDS = {"patience": 2, "min_places": 25, "warn_s": 60, "fail_s": 600, "warn_newer_millions": 10}


def add(apps, schema_editor):
    intervals = apps.get_model("django_celery_beat", "IntervalSchedule").objects
    found = intervals.filter(every=EVERY_S, period="seconds").first()
    apps.get_model("django_celery_beat", "PeriodicTask").objects.create(
        name=NAME,
        task="monitoring.run_check",
        interval=found or intervals.create(every=EVERY_S, period="seconds"),
        args=json.dumps(["databases"]),
        kwargs=json.dumps(THRESHOLDS),
        expire_seconds=2 * EVERY_S,
    )
    changes = apps.get_model("django_celery_beat", "PeriodicTasks").objects
    changes.update_or_create(ident=1, defaults={"last_update": timezone.now()})


def remove(apps, schema_editor):
    apps.get_model("django_celery_beat", "PeriodicTask").objects.filter(name=NAME).delete()


class Migration(migrations.Migration):
    dependencies = [("monitoring", "0004_watch")]

    operations = [migrations.RunPython(add, remove)]
