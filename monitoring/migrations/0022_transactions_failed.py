"""Adds the check for transactions that fail through the store's fault."""

from django.db import migrations

from monitoring.periodic_tasks import AddTasks, check


class Migration(migrations.Migration):
    dependencies = [("monitoring", "0021_statement_senders")]

    operations = [
        AddTasks(
            check("failed transactions", "transactions_failed", every_s=5, patience=2, warn_share=0.05, min_per_s=0.5)
        )
    ]
