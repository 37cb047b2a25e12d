"""Adds alerts and silences, the checks that judge metrics, and the task that sends notifications."""

from __future__ import annotations

import json

from django.db import migrations, models
from django.utils import timezone

RUN_CHECK = "monitoring.run_check"
SEND = "monitoring.send_alerts"
CHECKS = {
    "leader_changes": ("Check: leader changes", 10, {"patience": 2, "warn_elections": 5}),
    "lock_blocking": ("Check: blocking transaction", 5, {"patience": 2, "warn_s": 3}),
    "aborts": (
        "Check: aborts and retries",
        5,
        {"patience": 2, "warn_share": 0.5, "min_per_s": 2, "jump_factor": 1.5, "jump_share": 0.05, "jump_per_s": 15},
    ),
    "commit_latency": ("Check: commit latency", 5, {"patience": 3, "warn_ms": 1000, "min_per_s": 2}),
    "fsync_latency": ("Check: disk latency", 5, {"patience": 2, "warn_ms": 250}),
    "journal_size": ("Check: journal size", 10, {"patience": 2, "warn_mib": 256}),
    "reads_refused": ("Check: refused reads", 5, {"patience": 2, "warn_share": 0.05, "min_per_s": 0.5}),
}


def add(apps, schema_editor):
    def schedule(name, task, every_s, **arguments):
        intervals = apps.get_model("django_celery_beat", "IntervalSchedule").objects
        fields = {"period": "seconds"}
        interval = intervals.filter(every=every_s, **fields).first() or intervals.create(every=every_s, **fields)
        tasks = apps.get_model("django_celery_beat", "PeriodicTask").objects
        tasks.create(name=name, task=task, interval=interval, expire_seconds=2 * every_s, **arguments)

    for check, (name, every_s, thresholds) in CHECKS.items():
        schedule(name, RUN_CHECK, every_s, args=json.dumps([check]), kwargs=json.dumps(thresholds))
    schedule("Send alerts", SEND, 5)
    changes = apps.get_model("django_celery_beat", "PeriodicTasks").objects
    changes.update_or_create(ident=1, defaults={"last_update": timezone.now()})


def remove(apps, schema_editor):
    tasks = apps.get_model("django_celery_beat", "PeriodicTask").objects
    tasks.filter(task=RUN_CHECK, args__in=[json.dumps([check]) for check in CHECKS]).delete()
    tasks.filter(task=SEND).delete()


class Migration(migrations.Migration):
    dependencies = [
        ("monitoring", "0009_statistics"),
    ]

    operations = [
        migrations.CreateModel(
            name="Receiver",
            fields=[
                ("name", models.CharField(max_length=20, primary_key=True, serialize=False)),
                ("due_at", models.DateTimeField()),
                ("failures", models.PositiveIntegerField(default=0)),
                ("error", models.TextField(default="")),
            ],
            options={
                "default_permissions": (),
            },
        ),
        migrations.CreateModel(
            name="Silence",
            fields=[
                ("id", models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID")),
                ("check_name", models.CharField(max_length=80)),
                ("subject", models.CharField(max_length=80)),
                ("reason", models.TextField()),
                ("by", models.CharField(max_length=150)),
                ("until", models.DateTimeField(db_index=True)),
            ],
            options={
                "ordering": ["until"],
                "default_permissions": (),
            },
        ),
        migrations.AddField(
            model_name="flip",
            name="is_muted",
            field=models.BooleanField(
                db_default=False,
                default=False,
                help_text="a silence or an inhibition kept it back",
                verbose_name="muted",
            ),
        ),
        migrations.CreateModel(
            name="Alert",
            fields=[
                ("id", models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID")),
                ("check_name", models.CharField(max_length=80)),
                ("subject", models.CharField(max_length=80)),
                ("fingerprint", models.CharField(default="", max_length=64)),
                ("state", models.CharField(db_index=True, max_length=8)),
                ("severity", models.CharField(max_length=8)),
                ("words", models.TextField()),
                ("since", models.DateTimeField()),
                ("changed_at", models.DateTimeField(db_index=True)),
                ("fired_at", models.DateTimeField(null=True)),
                ("resolved_at", models.DateTimeField(null=True)),
                ("resolution", models.TextField(default="")),
                ("mailed", models.CharField(default="", max_length=8)),
                ("mailed_at", models.DateTimeField(null=True)),
                ("acknowledged_by", models.CharField(default="", max_length=150)),
                ("acknowledged_reason", models.TextField(default="")),
                ("acknowledged_until", models.DateTimeField(null=True)),
            ],
            options={
                "ordering": ["-id"],
                "default_permissions": (),
                "constraints": [
                    models.UniqueConstraint(
                        condition=models.Q(("state", "resolved"), _negated=True),
                        fields=("check_name", "subject", "fingerprint"),
                        name="one_open_alert_per_subject",
                    )
                ],
            },
        ),
        migrations.RunPython(add, remove),
    ]
