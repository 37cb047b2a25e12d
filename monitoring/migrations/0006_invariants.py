"""Declared invariants, their violations, and the two periodic tasks that run and judge them."""

import django.core.validators
import django.db.models.deletion
from django.db import migrations, models
from django.utils import timezone

TASKS = {
    "Run invariants": {"task": "monitoring.run_invariants"},
    "Check: invariants": {"task": "monitoring.run_check", "args": '["invariants"]', "kwargs": '{"patience": 2}'},
}


def add(apps, schema_editor):
    intervals = apps.get_model("django_celery_beat", "IntervalSchedule").objects
    interval = intervals.filter(every=5, period="seconds").first() or intervals.create(every=5, period="seconds")
    tasks = apps.get_model("django_celery_beat", "PeriodicTask").objects
    for name, fields in TASKS.items():
        tasks.create(name=name, interval=interval, expire_seconds=10, **fields)
    changes = apps.get_model("django_celery_beat", "PeriodicTasks").objects
    changes.update_or_create(ident=1, defaults={"last_update": timezone.now()})


def remove(apps, schema_editor):
    apps.get_model("django_celery_beat", "PeriodicTask").objects.filter(name__in=TASKS).delete()


class Migration(migrations.Migration):
    dependencies = [
        ("monitoring", "0005_databases"),
    ]

    operations = [
        migrations.CreateModel(
            name="Invariant",
            fields=[
                ("id", models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID")),
                (
                    "name",
                    models.SlugField(
                        help_text="Alerts show this name, such as total-balance.", max_length=60, unique=True
                    ),
                ),
                (
                    "query",
                    models.TextField(
                        help_text="One SELECT, such as SELECT sum(balance) FROM accounts.", max_length=10000
                    ),
                ),
                (
                    "expected",
                    models.CharField(
                        help_text='Write one value (100, true, null, "text") or a list of rows'
                        ' ([[1, "a"], [2, "b"]]; [] means no rows).',
                        max_length=2000,
                        verbose_name="expected result",
                    ),
                ),
                (
                    "every_s",
                    models.PositiveIntegerField(
                        default=15,
                        help_text="The store keeps ten minutes of history by default."
                        " A longer interval may miss the transaction.",
                        validators=[
                            django.core.validators.MinValueValidator(5),
                            django.core.validators.MaxValueValidator(86400),
                        ],
                        verbose_name="interval (seconds)",
                    ),
                ),
                ("enabled", models.BooleanField(default=True)),
                ("checked_at", models.DateTimeField(editable=False, null=True)),
                ("held_ts", models.BigIntegerField(default=0, editable=False)),
                ("result", models.TextField(editable=False, verbose_name="last result")),
                ("error", models.TextField(editable=False, verbose_name="last error")),
            ],
            options={
                "ordering": ["name"],
                "default_permissions": (),
            },
        ),
        migrations.CreateModel(
            name="Violation",
            fields=[
                ("id", models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID")),
                ("query", models.TextField()),
                ("expected", models.TextField()),
                ("result", models.TextField()),
                ("noticed_at", models.DateTimeField()),
                ("ended_at", models.DateTimeField(null=True)),
                ("held_ts", models.BigIntegerField()),
                ("broken_ts", models.BigIntegerField()),
                ("conclusion", models.TextField()),
                ("breaks", models.JSONField(default=list)),
                (
                    "invariant",
                    models.ForeignKey(
                        on_delete=django.db.models.deletion.CASCADE,
                        related_name="violations",
                        to="monitoring.invariant",
                    ),
                ),
            ],
            options={
                "ordering": ["-id"],
                "default_permissions": (),
                "constraints": [
                    models.UniqueConstraint(
                        condition=models.Q(("ended_at", None)), fields=("invariant",), name="one_open_violation"
                    )
                ],
            },
        ),
        migrations.RunPython(add, remove),
    ]
