"""Adds the periodic task that makes backups, and the check of their age."""

import json

from django.db import migrations
from django.utils import timezone

THRESHOLDS = {"patience": 2, "warn_hours": 26, "fail_hours": 50}
TASKS = {
    "Back up": (600, {"task": "txstore.back_up", "kwargs": json.dumps({"every_hours": 24, "keep": 7})}),
    "Check: backup age": (
        10,
        {"task": "monitoring.run_check", "args": '["backup_age"]', "kwargs": json.dumps(THRESHOLDS)},
    ),
}


def add(apps, schema_editor):
    intervals = apps.get_model("django_celery_beat", "IntervalSchedule").objects
    tasks = apps.get_model("django_celery_beat", "PeriodicTask").objects
    for name, (every_s, fields) in TASKS.items():
        wanted = {"every": every_s, "period": "seconds"}
        interval = intervals.filter(**wanted).first() or intervals.create(**wanted)
        tasks.create(name=name, interval=interval, expire_seconds=2 * every_s, **fields)
    changes = apps.get_model("django_celery_beat", "PeriodicTasks").objects
    changes.update_or_create(ident=1, defaults={"last_update": timezone.now()})


def remove(apps, schema_editor):
    apps.get_model("django_celery_beat", "PeriodicTask").objects.filter(name__in=TASKS).delete()


class Migration(migrations.Migration):
    dependencies = [("monitoring", "0010_alerts")]

    operations = [migrations.RunPython(add, remove)]
