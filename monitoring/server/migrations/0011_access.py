"""Lets the audit log say where a change came from, and ties a token to the one that has made it."""

from django.db import migrations, models

VIAS = ("command", "REST", "admin", "SQL", "client")
OUTCOMES = ("asked", "happened", "did_not_happen", "unknown")


class Migration(migrations.Migration):
    dependencies = [("txstore", "0010_sent_forms")]

    operations = [
        migrations.AddField(
            "operation",
            "address",
            models.CharField(blank=True, default="", help_text="of the caller, in the network", max_length=64),
        ),
        migrations.AlterField("operation", "via", models.CharField(choices=[(via, via) for via in VIAS], max_length=8)),
        migrations.AlterField(
            "operation",
            "by",
            models.CharField(help_text="a user, a credential, or the system user of a command", max_length=150),
        ),
        migrations.AlterField(
            "operation",
            "outcome",
            models.CharField(
                choices=[(outcome, outcome.replace("_", " ")) for outcome in OUTCOMES],
                default="asked",
                help_text="asked: nothing was heard of it since",
                max_length=16,
            ),
        ),
        migrations.AlterField("operation", "message", models.TextField(blank=True, db_column="words")),
        migrations.AlterModelOptions(
            "operation",
            {
                "default_permissions": ("view",),
                "ordering": ["-at", "-id"],
            },
        ),
        migrations.CreateModel(
            "TokenMaker",
            [
                ("token", models.CharField(max_length=128, primary_key=True, serialize=False)),
                ("maker", models.CharField(max_length=128)),
            ],
            options={"default_permissions": ()},
        ),
    ]
