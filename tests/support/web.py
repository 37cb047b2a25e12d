"""Runs the web server on a cluster's data directory, as `up` does."""

from __future__ import annotations

import contextlib
import functools
import os
import sqlite3
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import httpx
import psutil

from tests.support.cluster import HOST, ROOT, LocalCluster, free_ports
from tests.support.processes import die_with_parent
from tests.support.rest import http_client
from tests.support.waiting import TIMEOUT_S, eventually
from txstore.config.data_dir import DataDir, Topology


@functools.cache
def _prepared_files(settings_module: str) -> dict[str, bytes]:
    """Returns Django's database after `manage.py prepare`, and the secrets that belong to it, by file name."""
    with tempfile.TemporaryDirectory() as directory:
        data_dir = DataDir(Path(directory))
        data_dir.create(Topology(1, 1, 1), {1: f"{HOST}:1"})
        environment = dict(os.environ)
        environment |= {"DJANGO_SETTINGS_MODULE": settings_module, "TXSTORE_HOME": directory}
        subprocess.run([sys.executable, ROOT / "manage.py", "prepare"], env=environment, check=True)
        files = data_dir.database_file, data_dir.admin_password_file, data_dir.django_secret_file
        return {file.name: file.read_bytes() for file in files}


class WebServer:
    """Runs the web server on the cluster's data directory. `settings` are environment variables."""

    def __init__(self, cluster: LocalCluster, **settings: str) -> None:
        self.address = f"{HOST}:{free_ports(1)[0]}"
        self._data_dir = DataDir(cluster.directory)
        self.token = self._data_dir.api_token()
        self.log = self._data_dir.log_file("web")
        self._environment = {
            **os.environ,
            "PYTHONPATH": str(ROOT),
            "DJANGO_SETTINGS_MODULE": "tests.support.server_settings",
            "TXSTORE_HOME": str(cluster.directory),
            "TXSTORE_WEB_PORT": self.address.rpartition(":")[2],
            "TXSTORE_BACKUPS": "off",  # there is no archiver
            **settings,
        }
        self._process: subprocess.Popen[bytes] | None = None
        self._worker: subprocess.Popen[bytes] | None = None
        self._beat: subprocess.Popen[bytes] | None = None

    @property
    def password(self) -> str:
        """Returns the password of the user admin, which the first `prepare` may change."""
        return self._data_dir.admin_password()

    def manage(self, *arguments: str, timeout: float = TIMEOUT_S) -> str:
        """Runs `manage.py` on this server's data directory and returns its output."""
        command = [sys.executable, str(ROOT / "manage.py"), *arguments]
        result = subprocess.run(command, env=self._environment, capture_output=True, text=True, timeout=timeout)
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout

    def prepare(self) -> None:
        """Prepares Django's database. A new data directory gets a copy of a prepared one, which saves seconds in each
        test."""
        if not self._data_dir.database_file.exists():
            for name, content in _prepared_files(self._environment["DJANGO_SETTINGS_MODULE"]).items():
                (self._data_dir.path / name).write_bytes(content)

    def start(self) -> None:
        """Prepares Django's database, starts the server and waits until it answers."""
        self.prepare()
        with self.log.open("ab") as log:
            command = [*die_with_parent(), sys.executable, "-m", "txstore.server.web"]
            self._process = subprocess.Popen(command, cwd=ROOT, env=self._environment, stdout=log, stderr=log)
        eventually(lambda: self._is_up() or self._process.poll() is not None)
        assert self._process.poll() is None, self.log.read_text()

    def start_worker(self, *options: str) -> subprocess.Popen[bytes]:
        """Starts the Celery worker, which executes the operations requested over REST and in the admin."""
        celery = ["-m", "celery", "--app", "txstore.celery", "worker", "--pool=threads", "--without-gossip"]
        with self.log.with_name("worker").open("ab") as log:
            command = [*die_with_parent(), sys.executable, *celery, "--without-mingle", *options]
            self._worker = subprocess.Popen(command, cwd=ROOT, env=self._environment, stdout=log, stderr=log)
        return self._worker

    def hurry(self, task: str) -> None:
        """Has beat send a periodic task every second. Call it before `start_beat`."""
        with closing(sqlite3.connect(self._data_dir.database_file, timeout=TIMEOUT_S)) as database, database:
            interval = "INSERT INTO django_celery_beat_intervalschedule (every, period) VALUES (1, 'seconds')"
            change = "UPDATE django_celery_beat_periodictask SET interval_id = ? WHERE task = ?"
            assert database.execute(change, (database.execute(interval).lastrowid, task)).rowcount

    def start_beat(self) -> None:
        """Starts Celery beat, which sends the periodic tasks to the worker."""
        with self.log.with_name("beat").open("ab") as log:
            command = [
                *die_with_parent(),
                sys.executable,
                "-m",
                "celery",
                "--app",
                "txstore.celery",
                "beat",
                "--pidfile=",
            ]
            self._beat = subprocess.Popen(command, cwd=ROOT, env=self._environment, stdout=log, stderr=log)

    def pids(self) -> list[int]:
        """Returns the pids of the server and its children, or none if it is not running."""
        if self._process is None or self._process.poll() is not None:
            return []
        return [self._process.pid, *(child.pid for child in psutil.Process(self._process.pid).children())]

    def _is_up(self) -> bool:
        with contextlib.suppress(httpx.TransportError), http_client(self.address) as client:
            return client.get("/healthz", timeout=1).status_code == 200
        return False

    def stop(self) -> None:
        processes = list(filter(None, (self._beat, self._process, self._worker)))
        for process in processes:
            process.terminate()
        for process in processes:
            try:
                process.wait(15)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()


@contextmanager
def serving(web: WebServer) -> Iterator[WebServer]:
    """Runs the server during the block, and then checks that it has logged no exception."""
    try:
        web.start()
        yield web
    finally:
        web.stop()
    assert "Traceback" not in web.log.read_text()
