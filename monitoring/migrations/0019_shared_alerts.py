"""Lets the hosts share their alerts, which now also remember what the webhook has heard."""

from django.apps.registry import Apps
from django.conf import settings
from django.db import migrations, models
from django.utils import timezone


def remember_posts(apps: Apps, _schema_editor: object) -> None:
    """Takes what the webhook has heard from the health events, so that the upgrade sends nothing again."""
    alerts = apps.get_model("monitoring", "Alert").objects
    posted_events = apps.get_model("monitoring", "HealthEvent").objects.exclude(notified_at=None).order_by("-id")
    alerts.update(host=settings.HOST_NODE)
    alerts.filter(state="resolved").update(posted="resolved", recoveries=1)
    for alert in alerts.filter(state="firing", fingerprint=""):
        event = posted_events.filter(check_name=alert.check_name, subject=alert.subject).first()
        if event and event.after in ("warn", "fail"):
            alerts.filter(pk=alert.pk).update(posted=event.after, posted_at=event.notified_at)


class Migration(migrations.Migration):
    dependencies = [("monitoring", "0018_definitions")]

    operations = [
        migrations.CreateModel(
            name="LogCursor",
            fields=[
                ("id", models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID")),
                ("position", models.BigIntegerField(default=0)),
                ("token", models.CharField(default="", max_length=16)),
                ("failed_at", models.DateTimeField(null=True)),
            ],
            options={"default_permissions": ()},
        ),
        migrations.RemoveConstraint("alert", "one_open_alert_per_subject"),
        migrations.AddField(
            "alert", "host", models.PositiveIntegerField(default=0, help_text="the number of its first node")
        ),
        migrations.AddField("alert", "logged", models.TextField(default="", editable=False)),
        migrations.AddField("alert", "is_logged", models.BooleanField(db_index=True, default=False, editable=False)),
        migrations.AddField("alert", "recoveries", models.PositiveIntegerField(default=0)),
        migrations.AddField("alert", "confirmed_at", models.DateTimeField(null=True)),
        migrations.AddField("alert", "heard_at", models.DateTimeField(default=timezone.now)),
        migrations.AddField("alert", "posted", models.CharField(default="", max_length=8)),
        migrations.AddField("alert", "posted_at", models.DateTimeField(null=True)),
        migrations.AddField("receiver", "waiting", models.JSONField(default=dict)),
        migrations.RunPython(remember_posts, migrations.RunPython.noop),
        migrations.RemoveField("healthevent", "is_muted"),
    ]
