"""Runs the web server on a cluster's home, as `up` does, and provides a REST client for it."""

from __future__ import annotations

import contextlib
import functools
import http.client
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

from tests.support import proof
from tests.support.cluster import HOST, ROOT, LocalCluster, free_ports
from tests.support.processes import tied_to_us
from tests.support.waiting import TIMEOUT_S, eventually
from txstore.errors import HAPPENED, UNKNOWN
from txstore.server.config.home import Home, Shape

PATH = "/api/v1/transactions"


class RestError(Exception):
    """The response was unexpected or did not arrive."""


class RestClient:
    """Sends requests to `address` over one persistent connection. It is not thread-safe."""

    def __init__(self, address: str, token: str) -> None:
        self._address, self._token = address, token
        self._connection: http.client.HTTPConnection | None = None

    def send(self, method: str, path: str, body: Any = None) -> tuple[int, dict[str, str], Any]:
        """Returns (status, headers, JSON). Raises RestError if the connection breaks or the body is not JSON."""
        if self._connection is None:
            self._connection = http.client.HTTPConnection(self._address, timeout=TIMEOUT_S)
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": "application/json"}
        try:
            self._connection.request(method, path, json.dumps(body) if body is not None else None, headers)
            response = self._connection.getresponse()
            return response.status, dict(response.headers), json.loads(response.read())
        except (OSError, http.client.HTTPException, ValueError) as error:
            self.close()
            raise RestError(f"{method} {path}: {type(error).__name__}: {error}") from error

    def transact(self, statements: list[tuple[str, list[int]]], timeout_ms: int) -> tuple[str, str, str, int, str]:
        """Returns (answer, fate, transaction, commit_ts, why) as `proof` names them. The fate is "" until it is asked
        for."""
        listed = [{"sql": sql, "params": params, "expect_rows": 1} for sql, params in statements]
        try:
            status, headers, body = self.send("POST", PATH, {"statements": listed, "timeout_ms": timeout_ms})
        except RestError as error:
            return proof.UNKNOWN, proof.UNNAMED, "", 0, str(error)
        if status == 200:
            return proof.COMMITTED, "", body["id"], int(body["commit_ts"] or 0), ""
        named = str(body.get("transaction") or headers.get("Location", "").rpartition("/")[2])
        why = f"{status} {body.get('code')}: {body.get('detail')}"
        if body.get("outcome") == HAPPENED:
            return proof.COMMITTED, "", named, 0, why
        if body.get("outcome") == UNKNOWN:
            return proof.UNKNOWN, "" if named else proof.UNNAMED, named, 0, why
        return proof.REFUSED, "", named, 0, why

    def fate(self, transaction: str, fence: bool) -> str:
        """Returns the transaction's state. The caller retries after RestError."""
        method, path = ("POST", f"{PATH}/{transaction}/fence") if fence else ("GET", f"{PATH}/{transaction}")
        status, _, body = self.send(method, path)
        if status != 200:
            raise RestError(f"{method} {path}: {status} {body.get('detail')}")
        return str(body["state"])

    def close(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None


@functools.cache
def _prepared_files() -> dict[str, bytes]:
    """Returns Django's database after `manage.py prepare`, and the secrets that belong to it, by file name."""
    with tempfile.TemporaryDirectory() as directory:
        home = Home(Path(directory))
        home.create(Shape(1, 1, 1), {1: f"{HOST}:1"})
        environment = {name: value for name, value in os.environ.items() if name != "DATABASE_URL"}
        environment |= {"DJANGO_SETTINGS_MODULE": "txstore.settings", "TXSTORE_HOME": directory}
        subprocess.run([sys.executable, ROOT / "manage.py", "prepare"], env=environment, check=True)
        files = home.database_file, home.admin_password_file, home.django_secret_file
        return {file.name: file.read_bytes() for file in files}


class WebServer:
    """Runs the web server on the cluster's home. `settings` are environment variables."""

    def __init__(self, cluster: LocalCluster, **settings: str) -> None:
        self.address = f"{HOST}:{free_ports(1)[0]}"
        self._home = Home(cluster.directory)
        self.token = self._home.api_token()
        self.log = self._home.log_file("web")
        self._environment = {
            **os.environ,
            "PYTHONPATH": str(ROOT),
            "DJANGO_SETTINGS_MODULE": "txstore.settings",
            "TXSTORE_HOME": str(cluster.directory),
            "TXSTORE_WEB_PORT": self.address.rpartition(":")[2],
            **settings,
        }
        self._process: subprocess.Popen[bytes] | None = None
        self._worker: subprocess.Popen[bytes] | None = None
        self._beat: subprocess.Popen[bytes] | None = None

    @property
    def password(self) -> str:
        """Returns the password of the user admin, which the first `prepare` may change."""
        return self._home.admin_password()

    def manage(self, *arguments: str, timeout: float = TIMEOUT_S) -> str:
        """Runs `manage.py` on this server's home and returns its output."""
        command = [sys.executable, str(ROOT / "manage.py"), *arguments]
        ended = subprocess.run(command, env=self._environment, capture_output=True, text=True, timeout=timeout)
        assert ended.returncode == 0, ended
        return ended.stdout

    def prepare(self) -> None:
        """Prepares Django's database. A new home gets a copy of a prepared one, which saves seconds in each test."""
        if self._environment.get("DATABASE_URL"):
            self.manage("prepare")
        elif not self._home.database_file.exists():
            for name, content in _prepared_files().items():
                (self._home.path / name).write_bytes(content)

    def start(self) -> None:
        """Prepares Django's database, starts the server and waits until it answers."""
        self.prepare()
        with self.log.open("ab") as log:
            command = [*tied_to_us(), sys.executable, "-m", "txstore.server.web"]
            self._process = subprocess.Popen(command, cwd=ROOT, env=self._environment, stdout=log, stderr=log)
        eventually(lambda: self._answers() or self._process.poll() is not None)
        assert self._process.poll() is None, self.log.read_text()

    def start_worker(self) -> subprocess.Popen[bytes]:
        """Starts the Celery worker, which executes the operations requested over REST and in the admin."""
        celery = ["-m", "celery", "--app", "txstore.celery", "worker", "--pool=threads", "--without-gossip"]
        with self.log.with_name("worker").open("ab") as log:
            command = [*tied_to_us(), sys.executable, *celery, "--without-mingle"]
            self._worker = subprocess.Popen(command, cwd=ROOT, env=self._environment, stdout=log, stderr=log)
        return self._worker

    def start_beat(self) -> None:
        """Starts Celery beat, which sends the periodic tasks to the worker."""
        with self.log.with_name("beat").open("ab") as log:
            command = [*tied_to_us(), sys.executable, "-m", "celery", "--app", "txstore.celery", "beat", "--pidfile="]
            self._beat = subprocess.Popen(command, cwd=ROOT, env=self._environment, stdout=log, stderr=log)

    def pids(self) -> list[int]:
        """Returns the pids of the server and its children, or none if it is not running."""
        if self._process is None or self._process.poll() is not None:
            return []
        children = Path(f"/proc/{self._process.pid}/task/{self._process.pid}/children").read_text()
        return [self._process.pid, *map(int, children.split())]

    def _answers(self) -> bool:
        connection = http.client.HTTPConnection(self.address, timeout=1)
        with contextlib.suppress(OSError, http.client.HTTPException), contextlib.closing(connection):
            connection.request("GET", "/healthz")
            return connection.getresponse().status == 200
        return False

    def stop(self) -> None:
        for process in filter(None, (self._beat, self._process, self._worker)):
            process.terminate()
            try:
                process.wait(15)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()
