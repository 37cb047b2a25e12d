"""Adds the statistics from which the advice on missing indexes and N+1 loops is made."""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [
        ("monitoring", "0022_transactions_failed"),
    ]

    operations = [
        migrations.CreateModel(
            name="LoopUsage",
            fields=[
                ("id", models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID")),
                ("span_s", models.PositiveIntegerField()),
                ("at", models.DateTimeField()),
                ("text", models.TextField()),
                ("database", models.TextField()),
                ("before", models.TextField()),
                ("view", models.TextField()),
                ("loops", models.BigIntegerField(default=0)),
                ("calls", models.BigIntegerField(default=0)),
                ("total_s", models.FloatField(default=0)),
            ],
            options={
                "abstract": False,
                "default_permissions": (),
                "indexes": [models.Index(fields=["span_s", "at"], name="monitoring__span_s_614307_idx")],
            },
        ),
        migrations.CreateModel(
            name="ScanUsage",
            fields=[
                ("id", models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID")),
                ("span_s", models.PositiveIntegerField()),
                ("at", models.DateTimeField()),
                ("text", models.TextField()),
                ("database", models.TextField()),
                ("table", models.TextField()),
                ("version", models.BigIntegerField()),
                ("columns", models.JSONField()),
                ("ddl", models.TextField()),
                ("calls", models.BigIntegerField(default=0)),
                ("rows", models.BigIntegerField(default=0)),
                ("rows_read", models.BigIntegerField(default=0)),
            ],
            options={
                "abstract": False,
                "default_permissions": (),
                "indexes": [models.Index(fields=["span_s", "at"], name="monitoring__span_s_7d0ae9_idx")],
            },
        ),
    ]
