"""Removes the periodic task that made backups, because the archiver does that. Its check gets limits for the lag."""

import json

from django.db import migrations
from django.utils import timezone

THRESHOLDS = {"warn_lag_s": 10, "fail_lag_s": 300}


def change(apps, schema_editor):
    tasks = apps.get_model("django_celery_beat", "PeriodicTask").objects
    tasks.filter(task="txstore.back_up").delete()
    for check in tasks.filter(task="monitoring.run_check", args='["backup_age"]'):
        check.kwargs = json.dumps({**THRESHOLDS, **json.loads(check.kwargs)})
        check.save()
    changes = apps.get_model("django_celery_beat", "PeriodicTasks").objects
    changes.update_or_create(ident=1, defaults={"last_update": timezone.now()})


class Migration(migrations.Migration):
    dependencies = [("monitoring", "0014_plans")]

    operations = [migrations.RunPython(change, migrations.RunPython.noop)]
