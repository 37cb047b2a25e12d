"""Adds the senders, the rows read, the latency histograms and the slow calls to the statistics of statements."""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("monitoring", "0020_redundancy")]

    operations = [
        migrations.AddField("statementusage", "database", models.TextField(default="")),
        migrations.AddField("statementusage", "application", models.TextField(default="")),
        migrations.AddField("statementusage", "role", models.TextField(default="")),
        migrations.AddField("statementusage", "is_own", models.BooleanField(default=False)),
        migrations.AddField("statementusage", "rows_read", models.BigIntegerField(default=0)),
        migrations.AddField("statementusage", "latencies", models.JSONField(default=dict)),
        migrations.AddField("statementusage", "slow_calls", models.JSONField(default=list)),
    ]
