"""Lets the mail remember the alerts that single recipients have not got."""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("monitoring", "0025_moves")]

    operations = [migrations.AddField("receiver", "owed", models.JSONField(default=dict))]
