"""Creates the tables and the periodic tasks of monitoring, as txstore 0.4.0 has them."""

from django.core.validators import MaxValueValidator, MinValueValidator
from django.db import migrations, models

from monitoring.periodic_tasks import BEAT_MIGRATION, AddTasks, Daily, Every, Task, check

TASKS = [
    check("node answers", "node_answers", every_s=5, patience=2),
    check("group has a leader", "group_leader", every_s=5, patience=2),
    check("replica lag", "replica_lag", every_s=5, patience=2, warn_entries=1000, fail_entries=10000),
    check("age in doubt", "in_doubt_age", every_s=5, patience=2, warn_ms=10000, fail_ms=60000),
    check("disk space", "disk_space", every_s=5, patience=2, warn_mib=2048, fail_mib=512),
    check("clock difference", "clock_difference", every_s=5, patience=2, warn_ms=500, fail_ms=10000),
    check("canary", "canary", every_s=10, patience=2, warn_ms=1000),
    Task("Thin out results", "monitoring.thin", Every(1, "hours"), expire_s=3600),
    # The self-check causes load and creates tables, so it is off until somebody wants it.
    Task(
        "Self-check",
        "monitoring.selfcheck",
        Daily(hour=3, minute=30),
        expire_s=3600,
        kwargs={"seconds": 10, "clients": 3},
        enabled=False,
    ),
    check(
        "databases", "databases", every_s=10, patience=2, min_places=25, warn_s=60, fail_s=600, warn_newer_millions=10
    ),
    Task("Run invariants", "monitoring.run_invariants", Every(5), expire_s=10),
    check("invariants", "invariants", every_s=5, patience=2),
    Task("Collect metrics", "monitoring.scrape", Every(5), expire_s=5),
    Task("Collect statement statistics", "monitoring.copy_statistics", Every(10), expire_s=10),
    check("leader changes", "leader_changes", every_s=10, patience=2, warn_elections=5),
    check("blocking transaction", "lock_blocking", every_s=5, patience=2, warn_s=3),
    check(
        "aborts and retries",
        "aborts",
        every_s=5,
        patience=2,
        warn_share=0.5,
        min_per_s=2,
        jump_factor=1.5,
        jump_share=0.05,
        jump_per_s=15,
    ),
    check("commit latency", "commit_latency", every_s=5, patience=3, warn_ms=1000, min_per_s=2),
    check("disk latency", "fsync_latency", every_s=5, patience=2, warn_ms=250),
    check("journal size", "journal_size", every_s=10, patience=2, warn_mib=256),
    check("refused reads", "reads_refused", every_s=5, patience=2, warn_share=0.05, min_per_s=0.5),
    Task("Send alerts", "monitoring.send_alerts", Every(5), expire_s=10),
    check(
        "backup age", "backup_age", every_s=10, warn_lag_s=10, fail_lag_s=300, patience=2, warn_hours=26, fail_hours=50
    ),
    check("server answers", "server_answers", every_s=10, patience=2),
    check("certificates", "certificates", every_s=10, patience=2, warn_days=30, fail_days=7),
    check("PostgreSQL builds", "postgres_builds", every_s=10, patience=2),
]
STATES = [(state, state) for state in ("ok", "unknown", "warn", "fail")]


class Migration(migrations.Migration):
    initial = True

    # Databases record these names, and monitoring/server/launcher/database.py refuses those that it cannot find here.
    replaces = [
        ("monitoring", "0001_initial"),
        ("monitoring", "0002_checks"),
        ("monitoring", "0003_selfcheck"),
        ("monitoring", "0004_watch"),
        ("monitoring", "0005_databases"),
        ("monitoring", "0006_invariants"),
        ("monitoring", "0007_scrapes"),
        ("monitoring", "0008_history"),
        ("monitoring", "0009_statistics"),
        ("monitoring", "0010_alerts"),
        ("monitoring", "0011_backups"),
        ("monitoring", "0012_servers"),
        ("monitoring", "0013_names"),
        ("monitoring", "0014_plans"),
        ("monitoring", "0015_archiver"),
        ("monitoring", "0016_certificates"),
        ("monitoring", "0017_postgres_builds"),
    ]

    dependencies = [BEAT_MIGRATION]

    operations = [
        migrations.CreateModel(
            name="Heartbeat",
            fields=[
                ("program", models.CharField(max_length=20, primary_key=True, serialize=False)),
                ("at", models.DateTimeField()),
            ],
            options={
                "db_table": "monitoring_signoflife",
            },
        ),
        migrations.CreateModel(
            name="Invariant",
            fields=[
                ("id", models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID")),
                (
                    "name",
                    models.SlugField(
                        help_text="Alerts show this name, such as total-balance.", max_length=60, unique=True
                    ),
                ),
                (
                    "query",
                    models.TextField(
                        help_text="One SELECT, such as SELECT sum(balance) FROM accounts.", max_length=10000
                    ),
                ),
                (
                    "expected",
                    models.CharField(
                        help_text='Write one value (100, true, null, "text") or a list of rows'
                        ' ([[1, "a"], [2, "b"]]; [] means no rows).',
                        max_length=2000,
                        verbose_name="expected result",
                    ),
                ),
                (
                    "every_s",
                    models.PositiveIntegerField(
                        default=15,
                        help_text="The store keeps ten minutes of history by default."
                        " A longer interval may miss the transaction.",
                        validators=[MinValueValidator(5), MaxValueValidator(86400)],
                        verbose_name="interval (seconds)",
                    ),
                ),
                ("enabled", models.BooleanField(default=True)),
                ("checked_at", models.DateTimeField(editable=False, null=True)),
                ("held_ts", models.BigIntegerField(default=0, editable=False)),
                ("result", models.TextField(editable=False, verbose_name="last result")),
                ("error", models.TextField(editable=False, verbose_name="last error")),
            ],
            options={
                "ordering": ["name"],
                "default_permissions": (),
            },
        ),
        migrations.CreateModel(
            name="Receiver",
            fields=[
                ("name", models.CharField(max_length=20, primary_key=True, serialize=False)),
                ("due_at", models.DateTimeField()),
                ("failures", models.PositiveIntegerField(default=0)),
                ("error", models.TextField(default="")),
            ],
            options={
                "default_permissions": (),
            },
        ),
        migrations.CreateModel(
            name="Scrape",
            fields=[
                ("id", models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID")),
                ("at", models.DateTimeField()),
                ("steady_s", models.FloatField()),
                ("data", models.BinaryField()),
            ],
        ),
        migrations.CreateModel(
            name="SeriesAnomaly",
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
                "db_table": "monitoring_anomaly",
                "default_permissions": (),
            },
        ),
        migrations.CreateModel(
            name="Silence",
            fields=[
                ("id", models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID")),
                ("check_name", models.CharField(max_length=80)),
                ("subject", models.CharField(max_length=80)),
                ("reason", models.TextField()),
                ("by", models.CharField(max_length=150)),
                ("until", models.DateTimeField(db_index=True)),
            ],
            options={
                "ordering": ["until"],
                "default_permissions": (),
            },
        ),
        migrations.CreateModel(
            name="UsageCursor",
            fields=[
                ("id", models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID")),
                ("periods", models.JSONField(default=dict)),
                ("version", models.BigIntegerField(default=0)),
            ],
            options={
                "default_permissions": (),
            },
        ),
        migrations.CreateModel(
            name="Alert",
            fields=[
                ("id", models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID")),
                ("check_name", models.CharField(max_length=80)),
                ("subject", models.CharField(max_length=80)),
                ("fingerprint", models.CharField(default="", max_length=64)),
                ("state", models.CharField(db_index=True, max_length=8)),
                ("severity", models.CharField(max_length=8)),
                ("message", models.TextField(db_column="words")),
                ("since", models.DateTimeField()),
                ("changed_at", models.DateTimeField(db_index=True)),
                ("fired_at", models.DateTimeField(null=True)),
                ("resolved_at", models.DateTimeField(null=True)),
                ("resolution", models.TextField(default="")),
                ("mailed", models.CharField(default="", max_length=8)),
                ("mailed_at", models.DateTimeField(null=True)),
                ("acknowledged_by", models.CharField(default="", max_length=150)),
                ("acknowledged_reason", models.TextField(default="")),
                ("acknowledged_until", models.DateTimeField(null=True)),
            ],
            options={
                "ordering": ["-id"],
                "default_permissions": (),
                "constraints": [
                    models.UniqueConstraint(
                        condition=models.Q(("state", "resolved"), _negated=True),
                        fields=("check_name", "subject", "fingerprint"),
                        name="one_open_alert_per_subject",
                    )
                ],
            },
        ),
        migrations.CreateModel(
            name="CheckResult",
            fields=[
                ("id", models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID")),
                ("check_name", models.CharField(max_length=40, verbose_name="check")),
                ("at", models.DateTimeField(help_text="when its facts were gathered")),
                ("took_ms", models.PositiveIntegerField(verbose_name="took (ms)")),
                ("state", models.CharField(choices=STATES, max_length=8)),
                ("message", models.TextField(db_column="words")),
                ("samples", models.JSONField(default=list)),
                ("run", models.CharField(help_text="the id of the task that ran it", max_length=64, unique=True)),
            ],
            options={
                "verbose_name": "check result",
                "ordering": ["-at", "-id"],
                "indexes": [
                    models.Index(fields=["check_name", "at"], name="monitoring__check_n_29a626_idx"),
                    models.Index(fields=["check_name", "id"], name="monitoring__check_n_012ab7_idx"),
                    models.Index(fields=["at"], name="monitoring__at_6ef11e_idx"),
                ],
            },
        ),
        migrations.CreateModel(
            name="CheckState",
            fields=[
                ("id", models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID")),
                ("check_name", models.CharField(max_length=40, verbose_name="check")),
                ("subject", models.CharField(max_length=80)),
                ("state", models.CharField(choices=STATES, max_length=8)),
                ("since", models.DateTimeField()),
                ("message", models.TextField(db_column="words")),
                ("value", models.FloatField(null=True)),
                ("recent", models.CharField(max_length=1000)),
            ],
            options={
                "verbose_name": "health check",
                "db_table": "monitoring_standing",
                "ordering": ["check_name", "subject"],
                "constraints": [
                    models.UniqueConstraint(fields=("check_name", "subject"), name="one_standing_per_subject")
                ],
            },
        ),
        migrations.CreateModel(
            name="ClusterSnapshot",
            fields=[
                ("id", models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID")),
                ("width_s", models.PositiveIntegerField()),
                ("start_s", models.BigIntegerField()),
                ("data", models.BinaryField()),
                ("severity", models.PositiveSmallIntegerField()),
            ],
            options={
                "db_table": "monitoring_picture",
                "default_permissions": (),
                "constraints": [models.UniqueConstraint(fields=("width_s", "start_s"), name="one_picture_per_period")],
            },
        ),
        migrations.CreateModel(
            name="HealthEvent",
            fields=[
                ("id", models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID")),
                ("check_name", models.CharField(max_length=40, verbose_name="check")),
                ("subject", models.CharField(max_length=80)),
                ("at", models.DateTimeField()),
                ("before", models.CharField(choices=STATES, max_length=8)),
                ("after", models.CharField(choices=STATES, max_length=8)),
                ("cause", models.TextField()),
                ("notified_at", models.DateTimeField(blank=True, db_column="told_at", null=True)),
                (
                    "is_muted",
                    models.BooleanField(
                        db_default=False,
                        default=False,
                        help_text="a silence or an inhibition kept it back",
                        verbose_name="muted",
                    ),
                ),
            ],
            options={
                "verbose_name": "health event",
                "db_table": "monitoring_flip",
                "ordering": ["-id"],
                "indexes": [models.Index(fields=["at"], name="monitoring__at_1efa1e_idx")],
            },
        ),
        migrations.CreateModel(
            name="KeyUsage",
            fields=[
                ("id", models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID")),
                ("span_s", models.PositiveIntegerField()),
                ("at", models.DateTimeField()),
                ("table", models.TextField()),
                ("key", models.TextField()),
                ("calls", models.BigIntegerField(default=0)),
            ],
            options={
                "default_permissions": (),
                "indexes": [models.Index(fields=["span_s", "at"], name="monitoring__span_s_6d4da5_idx")],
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
                "default_permissions": (),
                "constraints": [models.UniqueConstraint(fields=("width_s", "start_s"), name="one_rollup_per_period")],
            },
        ),
        migrations.CreateModel(
            name="SelfCheck",
            fields=[
                ("id", models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID")),
                ("at", models.DateTimeField(help_text="when the run began")),
                ("took_ms", models.PositiveIntegerField(help_text="the whole run", verbose_name="took (ms)")),
                ("workload", models.CharField(max_length=40)),
                ("state", models.CharField(choices=STATES, max_length=8)),
                ("message", models.TextField(db_column="words", verbose_name="verdict")),
                ("happened", models.PositiveIntegerField()),
                ("did_not_happen", models.PositiveIntegerField()),
                ("unknown", models.PositiveIntegerField()),
                ("anomalies", models.TextField(blank=True)),
                ("run", models.CharField(help_text="the id of the task or command that ran it", max_length=64)),
            ],
            options={
                "verbose_name": "self-check",
                "ordering": ["-at", "id"],
                "indexes": [models.Index(fields=["at"], name="monitoring__at_79c23a_idx")],
                "constraints": [models.UniqueConstraint(fields=("run", "workload"), name="one_verdict_per_workload")],
            },
        ),
        migrations.CreateModel(
            name="ShardUsage",
            fields=[
                ("id", models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID")),
                ("span_s", models.PositiveIntegerField()),
                ("at", models.DateTimeField()),
                ("table", models.TextField()),
                ("shard", models.TextField()),
                ("reads", models.BigIntegerField(default=0)),
                ("writes", models.BigIntegerField(default=0)),
            ],
            options={
                "default_permissions": (),
                "indexes": [models.Index(fields=["span_s", "at"], name="monitoring__span_s_e1e3e4_idx")],
            },
        ),
        migrations.CreateModel(
            name="StatementUsage",
            fields=[
                ("id", models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID")),
                ("span_s", models.PositiveIntegerField()),
                ("at", models.DateTimeField()),
                ("text", models.TextField()),
                ("calls", models.BigIntegerField(default=0)),
                ("rows", models.BigIntegerField(default=0)),
                ("aborts", models.BigIntegerField(default=0)),
                ("total_s", models.FloatField(default=0)),
                ("longest_s", models.FloatField(default=0)),
                ("lock_wait_s", models.FloatField(default=0)),
                ("plan", models.TextField(default="")),
            ],
            options={
                "default_permissions": (),
                "indexes": [models.Index(fields=["span_s", "at"], name="monitoring__span_s_bcc7fd_idx")],
            },
        ),
        migrations.CreateModel(
            name="Violation",
            fields=[
                ("id", models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID")),
                ("query", models.TextField()),
                ("expected", models.TextField()),
                ("result", models.TextField()),
                ("noticed_at", models.DateTimeField()),
                ("ended_at", models.DateTimeField(null=True)),
                ("held_ts", models.BigIntegerField()),
                ("broken_ts", models.BigIntegerField()),
                ("conclusion", models.TextField()),
                ("breaks", models.JSONField(default=list)),
                (
                    "invariant",
                    models.ForeignKey(
                        on_delete=models.CASCADE,
                        related_name="violations",
                        to="monitoring.invariant",
                    ),
                ),
            ],
            options={
                "ordering": ["-id"],
                "default_permissions": (),
                "constraints": [
                    models.UniqueConstraint(
                        condition=models.Q(("ended_at", None)), fields=("invariant",), name="one_open_violation"
                    )
                ],
            },
        ),
        AddTasks(*TASKS),
    ]
