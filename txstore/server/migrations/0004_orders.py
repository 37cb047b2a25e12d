"""Adds the table that carries operators' commands from the web server to the worker."""

from __future__ import annotations

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("txstore", "0003_operate")]
    operations = [
        migrations.CreateModel(
            name="QueuedCommand",
            fields=[
                ("id", models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID")),
                ("at", models.DateTimeField(auto_now_add=True)),
                ("what", models.TextField(help_text="the command and its arguments, in JSON")),
                ("state", models.CharField(default="waits", max_length=8)),
                ("answer", models.TextField(blank=True, help_text="what the cluster answered, in JSON")),
            ],
            options={"default_permissions": (), "db_table": "txstore_order"},
        ),
    ]
