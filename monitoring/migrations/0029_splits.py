"""Adds the check for splits that open transactions hold off."""

from django.db import migrations

from monitoring.periodic_tasks import AddTasks, check


class Migration(migrations.Migration):
    dependencies = [("monitoring", "0028_statement_plans")]

    operations = [AddTasks(check("Delayed split", "splits", every_s=10, patience=2, warn_s=600))]
