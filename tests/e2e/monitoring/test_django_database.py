"""Tests Django's own database with real processes: one SQLite file with many writers, and its brokers."""

from __future__ import annotations

import os
import socket
import sqlite3
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import psycopg
import pytest
from celery import Celery
from redis import Redis

from tests.support.cluster import ROOT
from tests.support.redis import redis_server
from tests.support.rest import ApiClient
from tests.support.up import Up, ports, terminate
from tests.support.waiting import TIMEOUT_S, eventually
from txstore.config.data_dir import DataDir, Topology

pytestmark = pytest.mark.long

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
from monitoring.checks.states import CheckSample, HealthState

for turn in range(int(sys.argv[1])):
    for check in CHECKS:
        states = list(HealthState)
        samples = [CheckSample(f"n{node}", states[(turn + node) % 4], f"turn {turn}", turn) for node in range(3)]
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


@pytest.mark.alone
def test_many_processes_write_one_database_and_none_finds_it_locked(tmp_path):
    """SQLite has no queue for its lock, so on a busy machine a writer can wait for longer than its 20 s."""
    data_dir = new_data_dir(tmp_path / "cluster")
    env = environment(data_dir)
    prepare(env)
    with open_read_txn(data_dir):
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


def test_the_store_serves_while_redis_hangs(tmp_path):
    data_dir = new_data_dir(tmp_path / "cluster")
    variables = ports()
    with socket.create_server(("127.0.0.1", 0), backlog=1_000) as hanging:
        redis_url = f"redis://127.0.0.1:{hanging.getsockname()[1]}"
        up = Up(data_dir, **variables, TXSTORE_BROKER_URL=f"{redis_url}/0", TXSTORE_CACHE_URL=f"{redis_url}/1")
        try:
            up.wait_ready()
            api = ApiClient(f"127.0.0.1:{variables['TXSTORE_WEB_PORT']}", data_dir.api_token())
            assert api.rows("SELECT 1") == [[1]]
            sql_url = f"postgresql://admin@127.0.0.1:{variables['TXSTORE_SQL_PORT']}/txstore"
            with psycopg.connect(sql_url, password=data_dir.admin_password()) as connection:
                assert connection.execute("SELECT 1").fetchall() == [(1,)]
        finally:
            terminate(up)


def count_results(data_dir: DataDir) -> int:
    with closing(sqlite3.connect(data_dir.database_file, timeout=TIMEOUT_S)) as connection:
        return connection.execute("SELECT count(*) FROM monitoring_checkresult").fetchone()[0]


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


def test_worker_and_beat_wait_for_the_migration_and_then_go_on(tmp_path):
    env = environment(data_dir := new_data_dir(tmp_path / "cluster"))
    with worker_and_beat(env, tmp_path) as logs:
        for log in logs.values():
            eventually(lambda log=log: "waiting for Django's database" in log.read_text())
        prepare(env)
        eventually(lambda: count_results(data_dir) >= 6)
        assert not any("Traceback" in log.read_text() for log in logs.values())


def test_checks_resume_after_a_redis_outage(tmp_path):
    with redis_server() as redis:
        env = environment(data_dir := new_data_dir(tmp_path / "cluster"), TXSTORE_BROKER_URL=redis.url)
        prepare(env)

        def results() -> int:
            return count_results(data_dir)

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
