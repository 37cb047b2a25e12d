"""Counts the plans of each statement, and its calls by their evaluator."""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("monitoring", "0027_usage_namespaces")]

    operations = [
        migrations.AddField("statementusage", "plans", models.BigIntegerField(default=0)),
        migrations.AddField("statementusage", "planning_s", models.FloatField(default=0)),
        migrations.AddField("statementusage", "evaluators", models.JSONField(default=dict)),
    ]
