"""Renames models and fields. Tables and columns stay as they are, and users keep their permissions."""

from functools import partial

from django.db import migrations, models

MODELS = {
    "Standing": "CheckState",
    "Flip": "HealthEvent",
    "SignOfLife": "Heartbeat",
    "Picture": "ClusterSnapshot",
    "Anomaly": "SeriesAnomaly",
}
FIELDS = [
    ("checkresult", "message", models.TextField(db_column="words")),
    ("checkstate", "message", models.TextField(db_column="words")),
    ("alert", "message", models.TextField(db_column="words")),
    ("selfcheck", "message", models.TextField("verdict", db_column="words")),
    ("healthevent", "notified_at", models.DateTimeField(null=True, blank=True, db_column="told_at")),
]


def rename_permissions(names, apps, schema_editor):
    types = apps.get_model("contenttypes", "ContentType").objects.filter(app_label="monitoring")
    permissions = apps.get_model("auth", "Permission").objects.filter(content_type__in=types)
    for old, new in names.items():
        types.filter(model=old.lower()).update(model=new.lower())
        for action in ("add", "change", "delete", "view"):
            permissions.filter(codename=f"{action}_{old.lower()}").update(codename=f"{action}_{new.lower()}")


class Migration(migrations.Migration):
    dependencies = [("monitoring", "0012_servers"), ("auth", "0012_alter_user_first_name_max_length")]

    operations = [
        migrations.SeparateDatabaseAndState(
            state_operations=[
                *(migrations.AlterModelTable(old, f"monitoring_{old.lower()}") for old in MODELS),
                *(migrations.RenameModel(old, new) for old, new in MODELS.items()),
                *(migrations.RenameField(model, field.db_column, name) for model, name, field in FIELDS),
                *(migrations.AlterField(model, name, field) for model, name, field in FIELDS),
            ]
        ),
        migrations.RunPython(
            partial(rename_permissions, MODELS), partial(rename_permissions, {new: old for old, new in MODELS.items()})
        ),
    ]
