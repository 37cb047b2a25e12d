"""Adds what a role may have beyond Django's users and groups."""

from django.db import migrations, models

PERMISSIONS = [
    ("read", "May read the store"),
    ("write", "May read and write the store"),
    ("operate", "May say who leads and which nodes there are"),
    ("connect", "May connect without having any privilege"),
    ("create_database", "May create databases"),
]


class Migration(migrations.Migration):
    dependencies = [("txstore", "0007_shared_state")]
    operations = [
        migrations.AlterModelOptions(
            name="store", options={"managed": False, "default_permissions": (), "permissions": PERMISSIONS}
        ),
        migrations.CreateModel(
            name="RoleOptions",
            fields=[
                ("role", models.BigIntegerField(primary_key=True, serialize=False)),
                ("member_of", models.JSONField(default=list)),
                ("settings", models.JSONField(default=dict)),
            ],
            options={"default_permissions": ()},
        ),
    ]
