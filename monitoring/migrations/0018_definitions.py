"""Adds the check of the definitions that cannot be loaded."""

from django.db import migrations

from monitoring.periodic_tasks import AddTasks, check


class Migration(migrations.Migration):
    dependencies = [("monitoring", "0001_squashed_0017")]

    operations = [AddTasks(check("Definitions", "definitions", every_s=10, patience=2))]
