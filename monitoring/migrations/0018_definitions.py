"""Adds the check of the definitions that cannot be loaded."""

from django.db import migrations
from django.utils import timezone

NAME = "Check: Definitions"
FIELDS = {
    "task": "monitoring.run_check",
    "args": '["definitions"]',
    "kwargs": '{"patience": 2}',
}


def add(apps, schema_editor):
    intervals = apps.get_model("django_celery_beat", "IntervalSchedule").objects
    tasks = apps.get_model("django_celery_beat", "PeriodicTask").objects
    wanted = {"every": 10, "period": "seconds"}
    interval = intervals.filter(**wanted).first() or intervals.create(**wanted)
    tasks.create(name=NAME, interval=interval, expire_seconds=20, **FIELDS)
    changes = apps.get_model("django_celery_beat", "PeriodicTasks").objects
    changes.update_or_create(ident=1, defaults={"last_update": timezone.now()})


def remove(apps, schema_editor):
    apps.get_model("django_celery_beat", "PeriodicTask").objects.filter(name=NAME).delete()


class Migration(migrations.Migration):
    dependencies = [("monitoring", "0017_postgres_builds")]

    operations = [migrations.RunPython(add, remove)]
