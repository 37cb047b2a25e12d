"""Applies a migration with Django's backend for PostgreSQL: `python -m tests.e2e.sql.schema.stock_migration APP`.

The migration needs the table `APP_person`. Halfway, it prints the id of its transaction, and reads a line. It fails if
that is `fail`. PostgreSQL's variables, such as PGPORT, name the server.
"""

import sys
from typing import Any

import django
from django.conf import settings
from django.db import connection, migrations, models
from django.db.migrations.executor import MigrationExecutor
from django.db.migrations.state import ModelState, ProjectState


def migration_of(app: str) -> migrations.Migration:
    def fill(apps: Any, _: object) -> None:
        for person in apps.get_model(app, "Person").objects.all():
            person.home = apps.get_model(app, "Town").objects.get_or_create(name=person.town)[0]
            person.save()

    def pause(*_: object) -> None:
        if input(connection.cursor().execute("SHOW txstore.transaction").fetchone()[0] + "\n") == "fail":
            raise RuntimeError("the migration has a bug")

    migration = migrations.Migration("0002_towns", app)
    migration.operations = [
        migrations.CreateModel("Town", [("id", models.AutoField(primary_key=True)), ("name", models.TextField())]),
        migrations.AddField("Person", "home", models.ForeignKey(f"{app}.Town", models.CASCADE, null=True)),
        migrations.RunPython(fill),
        migrations.RemoveField("Person", "town"),
        migrations.RunPython(pause),
        migrations.AlterField("Person", "home", models.ForeignKey(f"{app}.Town", models.CASCADE)),
    ]
    return migration


def main(app: str) -> None:
    settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", "NAME": "txstore"}})
    django.setup()
    state = ProjectState()
    executor = MigrationExecutor(connection)
    fields = [("id", models.IntegerField(primary_key=True)), ("town", models.TextField())]
    state.add_model(ModelState(app, "Person", fields))
    executor.recorder.ensure_schema()
    executor.apply_migration(state, migration_of(app))


if __name__ == "__main__":
    main(sys.argv[1])
