"""Adds the check for groups that are left with two voters."""

from django.db import migrations

from monitoring.periodic_tasks import AddTasks, check


class Migration(migrations.Migration):
    dependencies = [("monitoring", "0019_shared_alerts")]

    operations = [AddTasks(check("Redundancy", "redundancy", every_s=10, patience=2))]
