"""Lets the hosts share their audit logs."""

from django.apps.registry import Apps
from django.conf import settings
from django.db import migrations, models
from django.utils import timezone

IDS_PER_MS = 1_000


def renumber(apps: Apps, _schema_editor: object) -> None:
    """Gives the entries ids that no other host has, like those of `LoggedRow.save`. Each host had counted from 1."""
    operations = apps.get_model("txstore", "Operation").objects
    host = settings.HOST_NODE
    time_ms = 0
    for id, at in list(operations.order_by("id").values_list("id", "at")):
        time_ms = max(int(at.timestamp() * 1_000), time_ms + 1)
        operations.filter(pk=id).update(id=time_ms * IDS_PER_MS + host % IDS_PER_MS, host=host)


class Migration(migrations.Migration):
    dependencies = [("txstore", "0001_squashed_0008")]

    operations = [
        migrations.AddField(
            "operation",
            "host",
            models.PositiveIntegerField(default=0, help_text="the number of its first node"),
        ),
        migrations.AddField("operation", "logged", models.TextField(default="", editable=False)),
        migrations.AddField(
            "operation", "is_logged", models.BooleanField(db_index=True, default=False, editable=False)
        ),
        migrations.AlterField("operation", "at", models.DateTimeField(default=timezone.now, editable=False)),
        migrations.RunPython(renumber, migrations.RunPython.noop),
    ]
