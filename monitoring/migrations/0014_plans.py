"""Keeps the plan of each statement with its statistics."""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("monitoring", "0013_names")]
    operations = [migrations.AddField("statementusage", "plan", models.TextField(default=""))]
