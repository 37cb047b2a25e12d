"""Lets the mail remember the alerts that single recipients have not got, and those that they have rejected."""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("monitoring", "0025_moves")]

    operations = [
        migrations.AddField("receiver", "owed", models.JSONField(default=dict)),
        migrations.AddField("receiver", "rejected", models.JSONField(default=dict)),
    ]
