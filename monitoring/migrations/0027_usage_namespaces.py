"""Ties the statistics of statements to the identity of their database, because its name may pass to another one.

Only the built-in databases are sure to have kept their names. The stored rows of all others get an unknown namespace,
so only users who may connect to every database see them.
"""

from typing import Any

from django.db import migrations, models

MODELS = ("statementusage", "scanusage", "loopusage")
BUILT_IN = {"txstore": "", "postgres": "@postgres#0/", "template1": "@template1#0/"}


def identify_built_in_databases(apps: Any, schema_editor: Any) -> None:
    for model in MODELS:
        for name, namespace in BUILT_IN.items():
            apps.get_model("monitoring", model).objects.filter(database=name).update(namespace=namespace)


class Migration(migrations.Migration):
    dependencies = [("monitoring", "0026_receiver_owed")]

    operations = [
        *[migrations.AddField(model, "namespace", models.TextField(default="@/")) for model in MODELS],
        migrations.RunPython(identify_built_in_databases, migrations.RunPython.noop),
    ]
