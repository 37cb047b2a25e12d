"""Tests Django's own database with real processes, as one SQLite file with many writers and as PostgreSQL 15."""

from __future__ import annotations

import os
import sqlite3
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, nullcontext
from pathlib import Path

import psycopg
import pytest
from celery import Celery
from redis import Redis

from monitoring.checks.rules import CHECKS, WATCHDOG
from tests.support.admin import AdminClient
from tests.support.cluster import ROOT
from tests.support.redis import redis_server
from tests.support.rest import ApiClient
from tests.support.up import Up, assert_clean_logs, ports, terminate
from tests.support.waiting import TIMEOUT_S, eventually
from txstore.server.config.data_dir import DataDir, Topology

pytestmark = pytest.mark.long

# These files of tests/monitoring/ are slow, and do not use Django's database.
WITHOUT_DATABASE = (
    "alerts/test_rules_agree.py",
    "selfcheck/test_random_histories.py",
    "selfcheck/test_run.py",
    "test_states.py",
)

# Writes what the web server, worker and beat write, without pauses: check results, sessions, schedules and thinning.
WRITER = """
import sys, uuid
import django
django.setup()
from django.contrib.sessions.backends.db import SessionStore
from django.utils import timezone
from django_celery_beat.models import PeriodicTask
from monitoring.health.record import CheckRun, prune, record
from monitoring.checks.rules import CHECKS
from monitoring.checks.states import STATES, CheckSample

for turn in range(int(sys.argv[1])):
    for check in CHECKS:
        samples = [CheckSample(f"n{node}", STATES[(turn + node) % 4], f"turn {turn}", turn) for node in range(3)]
        record(CheckRun(uuid.uuid4().hex, check, timezone.now(), 1), samples, 1)
    session = SessionStore()
    session["turn"] = turn
    session.save()
    PeriodicTask.objects.get(name="Check: canary").save()
    prune(timezone.now())
"""


def new_data_dir(path: Path) -> DataDir:
    """Creates a data directory with secrets and the broker's folders. Its nodes are never started."""
    data_dir = DataDir(path)
    data_dir.create(Topology(), {node: f"127.0.0.1:{node}" for node in (1, 2, 3)})
    return data_dir


def environment(data_dir: DataDir, **variables: str) -> dict[str, str]:
    return {
        **os.environ,
        "PYTHONPATH": str(ROOT),
        "DJANGO_SETTINGS_MODULE": "txstore.settings",
        "TXSTORE_HOME": str(data_dir.path),
        **variables,
    }


@pytest.fixture(scope="module")
def url(request: pytest.FixtureRequest) -> str:
    """Returns a DATABASE_URL for the tests' PostgreSQL server."""
    found = dict(part.split("=") for part in request.getfixturevalue("postgres").split())
    return f"postgres://{found['user']}@{found['host']}:{found['port']}/{found['dbname']}"


def database(url: str, name: str) -> str:
    """Creates a database on that server and returns its URL."""
    with psycopg.connect(url, autocommit=True) as connection:
        connection.execute(f"CREATE DATABASE {name}")
    return url.rpartition("/")[0] + f"/{name}"


@pytest.mark.parametrize("kind", [pytest.param("sqlite", marks=pytest.mark.alone), "postgres"])
def test_many_processes_write_one_database_and_none_finds_it_locked(url, tmp_path, kind):
    """SQLite has no queue for its lock, so on a busy machine a writer can wait for longer than its 20 s."""
    data_dir = new_data_dir(tmp_path / "cluster")
    env = environment(data_dir, DATABASE_URL=database(url, "busy") if kind == "postgres" else "")
    prepare(env)
    with open_read_txn(data_dir) if kind == "sqlite" else nullcontext():
        command = [sys.executable, "-c", WRITER, "20"]
        output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        writers = [subprocess.Popen(command, env=env, **output) for _ in range(4)]
        printed = [writer.communicate()[0].decode() for writer in writers]
    assert [writer.returncode for writer in writers] == [0] * 4, printed


@contextmanager
def open_read_txn(data_dir: DataDir) -> Iterator[None]:
    """Holds a read transaction open, as a slow page does."""
    with closing(sqlite3.connect(data_dir.database_file, isolation_level=None)) as connection:
        connection.execute("BEGIN")
        connection.execute("SELECT count(*) FROM monitoring_checkresult").fetchone()
        yield


def prepare(env: dict[str, str]) -> None:
    command = [sys.executable, str(ROOT / "manage.py"), "prepare"]
    subprocess.run(command, env=env, check=True, timeout=TIMEOUT_S)


def disconnect_all(url: str, name: str, seconds: float) -> None:
    """Imitates a restart by closing all connections to a database and refusing new ones for a while."""
    with psycopg.connect(url, autocommit=True) as connection:
        connection.execute(f"ALTER DATABASE {name} ALLOW_CONNECTIONS false")
        connection.execute("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = %s", [name])
        time.sleep(seconds)
        connection.execute(f"ALTER DATABASE {name} ALLOW_CONNECTIONS true")


@pytest.mark.parametrize("pool", ["false", "true"])
def test_up_keeps_all_django_tables_in_postgresql(url, tmp_path, pool):
    data_dir, db_url = DataDir(tmp_path / "cluster"), database(url, f"front_{pool}")
    variables = ports()
    up = Up(data_dir, **variables, DATABASE_URL=f"{db_url}?pool={pool}")
    try:
        up.wait_ready()
        address = f"127.0.0.1:{variables['TXSTORE_WEB_PORT']}"
        api, admin = ApiClient(address, data_dir.api_token()), AdminClient(address)
        eventually(lambda: api.request("GET", "/api/v1/health").body["state"] == "ok")
        admin.log_in(data_dir.admin_password())
        assert "n1 answers" in admin.get("/admin/monitoring/checkstate/")
        with psycopg.connect(db_url) as connection:
            checks = connection.execute("SELECT DISTINCT check_name FROM monitoring_checkresult").fetchall()
            users = connection.execute("SELECT username FROM auth_user ORDER BY 1").fetchall()
        assert {name for (name,) in checks} - {WATCHDOG} == set(CHECKS)
        assert users == [("admin",), ("txstore-health-check",)]
        assert not data_dir.database_file.exists()
        assert_clean_logs(data_dir)
        disconnect_all(url, f"front_{pool}", seconds=8.0)
        with psycopg.connect(db_url, autocommit=True) as connection:
            count = "SELECT count(*) FROM monitoring_checkresult"
            before = connection.execute(count).fetchone()[0]
            eventually(lambda: connection.execute(count).fetchone()[0] >= before + 2 * len(CHECKS))
        assert up.process.poll() is None
        assert "n1 answers" in admin.get("/admin/monitoring/checkstate/")
    finally:
        terminate(up)


@contextmanager
def worker_and_beat(env: dict[str, str], folder: Path) -> Iterator[dict[str, Path]]:
    """Runs only the worker and beat, and yields their logs. Neither may exit by itself."""
    celery = [sys.executable, "-m", "celery", "--app", "txstore.celery"]
    programs = {"worker": [*celery, "worker", "--pool=threads"], "beat": [*celery, "beat", "--pidfile="]}
    logs = {name: folder / name for name in programs}
    running = [start(command, env, logs[name]) for name, command in programs.items()]
    try:
        yield logs
        assert all(process.poll() is None for process in running)
    finally:
        for process in running:
            process.kill()
            process.wait()


def test_worker_and_beat_wait_for_the_migration_and_then_go_on(url, tmp_path):
    db_url = database(url, "late")
    env = environment(new_data_dir(tmp_path / "cluster"), DATABASE_URL=db_url)
    with worker_and_beat(env, tmp_path) as logs:
        for log in logs.values():
            eventually(lambda log=log: "waiting for Django's database" in log.read_text())
        prepare(env)
        with psycopg.connect(db_url, autocommit=True) as connection:
            count = "SELECT count(*) FROM monitoring_checkresult"
            eventually(lambda: connection.execute(count).fetchone()[0] >= 6)
        assert not any("Traceback" in log.read_text() for log in logs.values())


def test_checks_resume_after_a_redis_outage(url, tmp_path):
    db_url = database(url, "without_redis")
    with redis_server() as redis, psycopg.connect(db_url, autocommit=True) as connection:
        env = environment(new_data_dir(tmp_path / "cluster"), DATABASE_URL=db_url, TXSTORE_BROKER_URL=redis.url)
        prepare(env)

        def results() -> int:
            return int(connection.execute("SELECT count(*) FROM monitoring_checkresult").fetchone()[0])

        with worker_and_beat(env, tmp_path):
            eventually(lambda: results() >= 6)
            with Celery(broker=redis.url, set_as_current=False) as app, Redis.from_url(redis.url) as broker:
                id = app.send_task("monitoring.thin", countdown=3_600).id  # the worker holds it unacknowledged
                eventually(lambda: id in str(broker.hvals("unacked")))
            redis.kill()
            time.sleep(8)
            redis.start()
            before = results()
            eventually(lambda: results() >= before + 12)


def start(command: list[str], env: dict[str, str], log: Path) -> subprocess.Popen[bytes]:
    with log.open("wb") as file:
        return subprocess.Popen(command, env=env, stdout=file, stderr=file, cwd=ROOT)


def test_the_monitoring_tests_also_pass_on_postgresql(url):
    tests = [str(ROOT / "tests" / name) for name in ("monitoring", "api/test_health.py", "test_database.py")]
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-q",
        "-p",
        "no:cacheprovider",
        "-m",
        "not (long and fuzz)",
        *(f"--ignore={ROOT}/tests/monitoring/{name}" for name in WITHOUT_DATABASE),
        *tests,
    ]
    result = subprocess.run(
        command,
        env={**os.environ, "DATABASE_URL": url},
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 0, result.stdout[-5_000:]
