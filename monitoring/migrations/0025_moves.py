"""Adds the check for moves from PostgreSQL."""

from django.db import migrations

from monitoring.periodic_tasks import AddTasks, check


class Migration(migrations.Migration):
    dependencies = [("monitoring", "0024_table_totals")]

    operations = [
        AddTasks(
            check(
                "moves",
                "moves",
                every_s=10,
                patience=2,
                warn_slot_mib=1_024,
                fail_slot_mib=8_192,
                warn_limit_share=0.5,
                fail_limit_share=0.8,
                warn_absent_s=30,
                fail_absent_s=3_600,
                warn_lag_s=60,
                fail_lag_s=300,
            )
        )
    ]
