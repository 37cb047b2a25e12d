"""Adds the registry of services, and the periodic task that probes them."""

import django.db.models.deletion
from django.conf import settings
from django.db import migrations, models
from django.utils import timezone

NAME = "Check services"


def add(apps, schema_editor):
    intervals = apps.get_model("django_celery_beat", "IntervalSchedule").objects
    interval = intervals.filter(every=10, period="seconds").first() or intervals.create(every=10, period="seconds")
    tasks = apps.get_model("django_celery_beat", "PeriodicTask").objects
    tasks.create(name=NAME, task="txstore.check_services", interval=interval, expire_seconds=20)
    changes = apps.get_model("django_celery_beat", "PeriodicTasks").objects
    changes.update_or_create(ident=1, defaults={"last_update": timezone.now()})


def remove(apps, schema_editor):
    apps.get_model("django_celery_beat", "PeriodicTask").objects.filter(name=NAME).delete()


class Migration(migrations.Migration):
    dependencies = [
        ("monitoring", "0011_backups"),
        ("txstore", "0005_sql_passwords"),
        migrations.swappable_dependency(settings.AUTH_USER_MODEL),
    ]

    operations = [
        migrations.CreateModel(
            name="ServiceInstance",
            fields=[
                ("id", models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID")),
                ("service", models.CharField(max_length=100)),
                ("name", models.CharField(max_length=100)),
                ("address", models.CharField(max_length=260)),
                ("kind", models.CharField(help_text="how it is checked", max_length=4)),
                ("path", models.CharField(help_text="what an HTTP check asks for", max_length=200)),
                ("ttl_s", models.PositiveIntegerField()),
                ("registered_at", models.DateTimeField()),
                ("passed_at", models.DateTimeField(null=True)),
                ("failure", models.CharField(blank=True, help_text="why the last probe failed", max_length=200)),
                ("owner", models.ForeignKey(on_delete=django.db.models.deletion.CASCADE, to=settings.AUTH_USER_MODEL)),
            ],
            options={
                "default_permissions": (),
                "constraints": [models.UniqueConstraint(fields=("service", "name"), name="txstore_instance_once")],
            },
        ),
        migrations.RunPython(add, remove),
    ]
