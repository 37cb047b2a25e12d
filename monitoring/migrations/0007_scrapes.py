"""Adds the table of recent scrapes, and the periodic task that fills it."""

from __future__ import annotations

from django.db import migrations, models
from django.utils import timezone

SCRAPE = "monitoring.scrape"


def add(apps, schema_editor):
    intervals = apps.get_model("django_celery_beat", "IntervalSchedule").objects
    interval = intervals.filter(every=5, period="seconds").first() or intervals.create(every=5, period="seconds")
    tasks = apps.get_model("django_celery_beat", "PeriodicTask").objects
    tasks.create(name="Collect metrics", task=SCRAPE, interval=interval, expire_seconds=5)
    changes = apps.get_model("django_celery_beat", "PeriodicTasks").objects
    changes.update_or_create(ident=1, defaults={"last_update": timezone.now()})


def remove(apps, schema_editor):
    apps.get_model("django_celery_beat", "PeriodicTask").objects.filter(task=SCRAPE).delete()


class Migration(migrations.Migration):
    dependencies = [("monitoring", "0006_invariants")]

    operations = [
        migrations.CreateModel(
            name="Scrape",
            fields=[
                ("id", models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID")),
                ("at", models.DateTimeField()),
                ("steady_s", models.FloatField()),
                ("data", models.BinaryField()),
            ],
        ),
        migrations.RunPython(add, remove),
    ]
