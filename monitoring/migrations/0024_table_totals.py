"""Adds the cumulative counters of tables and indexes."""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("monitoring", "0023_scans_and_loops")]

    operations = [
        migrations.CreateModel(
            name="TableTotals",
            fields=[
                ("first_id", models.BigIntegerField(primary_key=True, serialize=False)),
                ("used_at", models.DateTimeField()),
                ("scans", models.BigIntegerField(default=0)),
                ("rows_scanned", models.BigIntegerField(default=0)),
                ("searches", models.BigIntegerField(default=0)),
                ("inserted", models.BigIntegerField(default=0)),
                ("updated", models.BigIntegerField(default=0)),
                ("deleted", models.BigIntegerField(default=0)),
            ],
            options={"default_permissions": ()},
        )
    ]
