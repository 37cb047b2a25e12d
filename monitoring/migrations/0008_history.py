"""The history of the metrics, and common names for the lists of health checks and their events."""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [
        ("monitoring", "0007_scrapes"),
    ]

    operations = [
        migrations.CreateModel(
            name="Anomaly",
            fields=[
                ("id", models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID")),
                ("series", models.TextField()),
                ("since_s", models.BigIntegerField()),
                ("until_s", models.BigIntegerField(db_index=True)),
                ("value", models.FloatField()),
                ("low", models.FloatField()),
                ("high", models.FloatField()),
            ],
            options={
                "default_permissions": (),
            },
        ),
        migrations.AlterModelOptions(
            name="flip",
            options={"ordering": ["-id"], "verbose_name": "health event"},
        ),
        migrations.AlterModelOptions(
            name="standing",
            options={"ordering": ["check_name", "subject"], "verbose_name": "health check"},
        ),
        migrations.CreateModel(
            name="Picture",
            fields=[
                ("id", models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID")),
                ("width_s", models.PositiveIntegerField()),
                ("start_s", models.BigIntegerField()),
                ("data", models.BinaryField()),
                ("severity", models.PositiveSmallIntegerField()),
            ],
            options={
                "abstract": False,
                "default_permissions": (),
                "constraints": [models.UniqueConstraint(fields=("width_s", "start_s"), name="one_picture_per_period")],
            },
        ),
        migrations.CreateModel(
            name="Rollup",
            fields=[
                ("id", models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID")),
                ("width_s", models.PositiveIntegerField()),
                ("start_s", models.BigIntegerField()),
                ("data", models.BinaryField()),
            ],
            options={
                "abstract": False,
                "default_permissions": (),
                "constraints": [models.UniqueConstraint(fields=("width_s", "start_s"), name="one_rollup_per_period")],
            },
        ),
    ]
