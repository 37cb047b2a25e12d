"""Adds the table by which each form of the admin acts once."""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("txstore", "0009_shared_audit_log")]

    operations = [
        migrations.CreateModel(
            "SentForms",
            [
                ("user", models.BigIntegerField(primary_key=True, serialize=False)),
                ("digests", models.JSONField(default=list)),
            ],
            options={"default_permissions": ()},
        )
    ]
