"""Django's database of each release is migrated, and an older one is refused."""

import os
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest
from django_celery_beat.models import PeriodicTask

from tests.releases import RELEASES, unpack
from tests.support.lint import ROOT
from tests.support.tiers import long
from tests.support.waiting import TIMEOUT_S
from txstore.config.data_dir import DataDir
from txstore.protocol.namespaces import BUILT_IN, UNKNOWN_NAMESPACE

pytestmark = pytest.mark.slow


@pytest.fixture
def data_dir(tmp_path: Path, request: pytest.FixtureRequest) -> DataDir:
    """Returns a data directory of 0.4.0, or of the release that the test names."""
    unpack(getattr(request, "param", "0.4.0"), tmp_path)
    return DataDir(tmp_path / "var")


def manage(data_dir: DataDir, command: str) -> subprocess.CompletedProcess[str]:
    environment = {**os.environ, "TXSTORE_HOME": str(data_dir.path)}
    arguments = [sys.executable, str(ROOT / "manage.py"), command]
    return subprocess.run(arguments, env=environment, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)


@pytest.mark.django_db
@pytest.mark.parametrize("data_dir", RELEASES, indirect=True)
def test_a_database_keeps_its_tasks_and_gets_the_new_ones(data_dir: DataDir) -> None:
    select_tasks = "SELECT id, name, kwargs FROM django_celery_beat_periodictask"
    with closing(sqlite3.connect(data_dir.database_file)) as database:
        before = set(database.execute(select_tasks))
        prepared = manage(data_dir, "prepare")
        assert prepared.returncode == 0, prepared.stderr
        after = set(database.execute(select_tasks))
        recorded = set(database.execute("SELECT name FROM django_migrations"))
    assert before <= after
    assert sorted(name for _, name, _ in after) == sorted(PeriodicTask.objects.values_list("name", flat=True))
    assert {("0001_squashed_0017",), ("0001_squashed_0008",)} <= recorded, "worker and beat wait for these names"


@pytest.mark.parametrize("data_dir", ["0.5.0"], indirect=True)
def test_stored_statements_are_tied_only_to_a_database_that_cannot_have_lost_its_name(data_dir: DataDir) -> None:
    insert = """INSERT INTO monitoring_statementusage (span_s, at, text, database, application, role, is_own, calls,
            rows, aborts, total_s, longest_s, lock_wait_s, plan, rows_read, latencies, slow_calls)
        VALUES (60, '2026-01-02 03:04:00', 'old', ?, '', '', 0, 1, 0, 0, 0, 0, 0, '', 0, '{}', '[]')"""
    with closing(sqlite3.connect(data_dir.database_file, isolation_level=None)) as database:
        database.executemany(insert, [("txstore",), ("postgres",), ("shop",)])
        prepared = manage(data_dir, "prepare")
        assert prepared.returncode == 0, prepared.stderr
        stored = dict(database.execute("SELECT database, namespace FROM monitoring_statementusage WHERE text = 'old'"))
    assert stored == {"txstore": "", "postgres": BUILT_IN["postgres"], "shop": UNKNOWN_NAMESPACE}


def test_the_audit_log_and_the_alerts_of_0_4_0_stay_and_are_to_be_shared(data_dir: DataDir) -> None:
    at = "2026-01-02 03:04:05"
    with closing(sqlite3.connect(data_dir.database_file, isolation_level=None)) as database:
        for what in ("split s1", "split s2"):
            database.execute(
                "INSERT INTO txstore_operation (at, by, via, what, outcome, words) VALUES (?, '', '', ?, 'asked', '')",
                (at, what),
            )
        database.execute(
            """INSERT INTO monitoring_alert (check_name, subject, fingerprint, state, severity, words, since,
                changed_at, resolution, mailed, acknowledged_by, acknowledged_reason)
            VALUES ('disk_space', 'n9', '', 'firing', 'fail', '', ?1, ?1, '', '', 'olga', '')""",
            (at,),
        )
        database.execute(
            """INSERT INTO monitoring_flip (check_name, subject, at, before, after, cause, told_at)
            VALUES ('disk_space', 'n9', ?1, 'ok', 'fail', '', ?1)""",
            (at,),
        )
        prepared = manage(data_dir, "prepare")
        assert prepared.returncode == 0, prepared.stderr
        operations = database.execute("SELECT id, what FROM txstore_operation WHERE NOT is_logged AND at = ?", (at,))
        (first_id, first), (second_id, second) = sorted(operations)
        assert (first, second) == ("split s1", "split s2")
        assert 10**15 < first_id < second_id
        alerts = "SELECT state, posted, acknowledged_by, is_logged FROM monitoring_alert WHERE subject = 'n9'"
        assert list(database.execute(alerts)) == [("firing", "fail", "olga", 0)]


@pytest.mark.parametrize(
    ("command", "app", "missing"),
    [
        ("prepare", "monitoring", "0017_postgres_builds"),
        long("prepare", "txstore", "0008_roles"),
        long("migrate", "monitoring", "0017_postgres_builds"),
    ],
)
def test_an_older_database_is_refused_and_stays_unchanged(
    data_dir: DataDir, command: str, app: str, missing: str
) -> None:
    with closing(sqlite3.connect(data_dir.database_file, isolation_level=None)) as database:
        database.execute("DELETE FROM django_migrations WHERE app = ? AND name = ?", (app, missing))
        before = list(database.iterdump())
        refused = manage(data_dir, command)
        assert list(database.iterdump()) == before
    assert refused.returncode == 2
    assert f"{app}.{missing}. It is unchanged. Upgrade to 0.4.0 first." in refused.stderr
