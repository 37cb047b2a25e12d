"""Adds the statistics of statements and tables, and the periodic task that fills them."""

from __future__ import annotations

from django.db import migrations, models
from django.utils import timezone

COPY = "monitoring.copy_statistics"


def add(apps, schema_editor):
    intervals = apps.get_model("django_celery_beat", "IntervalSchedule").objects
    interval = intervals.filter(every=10, period="seconds").first() or intervals.create(every=10, period="seconds")
    tasks = apps.get_model("django_celery_beat", "PeriodicTask").objects
    tasks.create(name="Collect statement statistics", task=COPY, interval=interval, expire_seconds=10)
    changes = apps.get_model("django_celery_beat", "PeriodicTasks").objects
    changes.update_or_create(ident=1, defaults={"last_update": timezone.now()})


def remove(apps, schema_editor):
    apps.get_model("django_celery_beat", "PeriodicTask").objects.filter(task=COPY).delete()


class Migration(migrations.Migration):
    dependencies = [
        ("monitoring", "0008_history"),
    ]

    operations = [
        migrations.CreateModel(
            name="UsageCursor",
            fields=[
                ("id", models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID")),
                ("periods", models.JSONField(default=dict)),
                ("version", models.BigIntegerField(default=0)),
            ],
            options={
                "default_permissions": (),
            },
        ),
        migrations.CreateModel(
            name="KeyUsage",
            fields=[
                ("id", models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID")),
                ("span_s", models.PositiveIntegerField()),
                ("at", models.DateTimeField()),
                ("table", models.TextField()),
                ("key", models.TextField()),
                ("calls", models.BigIntegerField(default=0)),
            ],
            options={
                "abstract": False,
                "default_permissions": (),
                "indexes": [models.Index(fields=["span_s", "at"], name="monitoring__span_s_6d4da5_idx")],
            },
        ),
        migrations.CreateModel(
            name="ShardUsage",
            fields=[
                ("id", models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID")),
                ("span_s", models.PositiveIntegerField()),
                ("at", models.DateTimeField()),
                ("table", models.TextField()),
                ("shard", models.TextField()),
                ("reads", models.BigIntegerField(default=0)),
                ("writes", models.BigIntegerField(default=0)),
            ],
            options={
                "abstract": False,
                "default_permissions": (),
                "indexes": [models.Index(fields=["span_s", "at"], name="monitoring__span_s_e1e3e4_idx")],
            },
        ),
        migrations.CreateModel(
            name="StatementUsage",
            fields=[
                ("id", models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID")),
                ("span_s", models.PositiveIntegerField()),
                ("at", models.DateTimeField()),
                ("text", models.TextField()),
                ("calls", models.BigIntegerField(default=0)),
                ("rows", models.BigIntegerField(default=0)),
                ("aborts", models.BigIntegerField(default=0)),
                ("total_s", models.FloatField(default=0)),
                ("longest_s", models.FloatField(default=0)),
                ("lock_wait_s", models.FloatField(default=0)),
            ],
            options={
                "abstract": False,
                "default_permissions": (),
                "indexes": [models.Index(fields=["span_s", "at"], name="monitoring__span_s_bcc7fd_idx")],
            },
        ),
        migrations.RunPython(add, remove),
    ]
