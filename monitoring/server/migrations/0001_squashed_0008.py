"""Creates the tables, the groups and the periodic task of the servers, as txstore 0.4.0 has them."""

from django.conf import settings
from django.db import migrations, models

from monitoring.periodic_tasks import BEAT_MIGRATION, AddTasks, Every, Task

PERMISSIONS = {
    "read": "May read the store",
    "write": "May read and write the store",
    "operate": "May say who leads and which nodes there are",
    "connect": "May connect without having any privilege",
    "create_database": "May create databases",
}
GROUPS = {
    "readers": ["read"],
    "writers": ["read", "write"],
    "operators": ["read", "operate"],
}
TASKS = [Task("Check services", "txstore.check_services", Every(10), expire_s=20)]


def add_groups(apps, schema_editor):
    """Also creates the groups' permissions, because Django would do so only after all migrations."""
    store, _ = apps.get_model("contenttypes", "ContentType").objects.get_or_create(app_label="txstore", model="store")
    permissions = apps.get_model("auth", "Permission").objects
    for name, codenames in GROUPS.items():
        group, _ = apps.get_model("auth", "Group").objects.get_or_create(name=name)
        for codename in codenames:
            defaults = {"name": PERMISSIONS[codename]}
            permission, _ = permissions.get_or_create(content_type=store, codename=codename, defaults=defaults)
            group.permissions.add(permission)


class Migration(migrations.Migration):
    initial = True

    # Databases record these names, and monitoring/server/launcher/database.py refuses those that it cannot find here.
    replaces = [
        ("txstore", "0001_groups"),
        ("txstore", "0002_operations"),
        ("txstore", "0003_operate"),
        ("txstore", "0004_orders"),
        ("txstore", "0005_sql_passwords"),
        ("txstore", "0006_services"),
        ("txstore", "0007_shared_state"),
        ("txstore", "0008_roles"),
    ]

    dependencies = [
        ("auth", "0012_alter_user_first_name_max_length"),
        ("contenttypes", "0002_remove_content_type_name"),
        migrations.swappable_dependency(settings.AUTH_USER_MODEL),
        BEAT_MIGRATION,
    ]

    operations = [
        migrations.CreateModel(
            name="Store",
            fields=[
                ("id", models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID")),
            ],
            options={
                "permissions": list(PERMISSIONS.items()),
                "managed": False,
                "default_permissions": (),
            },
        ),
        migrations.CreateModel(
            name="AdminToken",
            fields=[
                ("id", models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID")),
                ("encrypted", models.TextField()),
            ],
            options={
                "default_permissions": (),
            },
        ),
        migrations.CreateModel(
            name="EndedSession",
            fields=[
                ("id", models.CharField(max_length=32, primary_key=True, serialize=False)),
                ("at", models.DateTimeField()),
            ],
            options={
                "default_permissions": (),
            },
        ),
        migrations.CreateModel(
            name="QueuedCommand",
            fields=[
                ("id", models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID")),
                ("at", models.DateTimeField(auto_now_add=True)),
                ("what", models.TextField(help_text="the command and its arguments, in JSON")),
                ("state", models.CharField(default="waits", max_length=8)),
                ("answer", models.TextField(blank=True, help_text="what the cluster answered, in JSON")),
            ],
            options={
                "db_table": "txstore_order",
                "default_permissions": (),
            },
        ),
        migrations.CreateModel(
            name="ReplicaState",
            fields=[
                ("id", models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID")),
                ("head", models.TextField()),
                ("migrations", models.PositiveIntegerField()),
            ],
            options={
                "default_permissions": (),
            },
        ),
        migrations.CreateModel(
            name="RoleOptions",
            fields=[
                ("role", models.BigIntegerField(primary_key=True, serialize=False)),
                ("member_of", models.JSONField(default=list)),
                ("settings", models.JSONField(default=dict)),
            ],
            options={
                "default_permissions": (),
            },
        ),
        migrations.CreateModel(
            name="SqlPassword",
            fields=[
                (
                    "user",
                    models.OneToOneField(
                        on_delete=models.CASCADE,
                        primary_key=True,
                        serialize=False,
                        to=settings.AUTH_USER_MODEL,
                    ),
                ),
                ("encrypted", models.TextField()),
            ],
            options={
                "default_permissions": (),
            },
        ),
        migrations.CreateModel(
            name="Operation",
            fields=[
                ("id", models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID")),
                ("at", models.DateTimeField(auto_now_add=True)),
                (
                    "by",
                    models.CharField(help_text="a user of Django's, or of the machine for a command", max_length=150),
                ),
                (
                    "via",
                    models.CharField(
                        choices=[("command", "command"), ("REST", "REST"), ("admin", "admin")], max_length=8
                    ),
                ),
                ("what", models.CharField(max_length=200)),
                (
                    "outcome",
                    models.CharField(default="asked", help_text="asked: nothing was heard of it since", max_length=16),
                ),
                ("message", models.TextField(blank=True, db_column="words", help_text="what the cluster answered")),
            ],
            options={
                "ordering": ["-id"],
                "default_permissions": ("view",),
                "indexes": [models.Index(fields=["at"], name="txstore_ope_at_idx")],
            },
        ),
        migrations.CreateModel(
            name="ServiceInstance",
            fields=[
                ("id", models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID")),
                ("service", models.CharField(max_length=100)),
                ("name", models.CharField(max_length=100)),
                ("address", models.CharField(max_length=260)),
                ("kind", models.CharField(help_text="how it is checked", max_length=4)),
                ("path", models.CharField(help_text="what an HTTP check asks for", max_length=200)),
                ("ttl_s", models.PositiveIntegerField()),
                ("registered_at", models.DateTimeField()),
                ("passed_at", models.DateTimeField(null=True)),
                ("failure", models.CharField(blank=True, help_text="why the last probe failed", max_length=200)),
                ("owner", models.ForeignKey(on_delete=models.CASCADE, to=settings.AUTH_USER_MODEL)),
            ],
            options={
                "default_permissions": (),
                "constraints": [models.UniqueConstraint(fields=("service", "name"), name="txstore_instance_once")],
            },
        ),
        migrations.RunPython(add_groups, migrations.RunPython.noop),
        AddTasks(*TASKS),
    ]
