"""Measures transfers over REST. Our cluster and two peers all use the web server as `up` runs it.

`rest-nothing` shows the cost of the server, Django and its middleware alone. `rest-2pc` uses psycopg's two-phase commit
over two PostgreSQL servers. Each client is a thread that sends one request after another on a persistent connection.
"""

from __future__ import annotations

import http.client
import json
import os
import subprocess
import sys
import time
from http import HTTPStatus
from http.client import HTTPException
from pathlib import Path
from random import Random
from typing import Any
from urllib.request import urlopen

from benchmarks import postgres
from benchmarks.store import ClusterSubject, draw_transfer
from tests.support.cluster import HOST, ROOT, free_ports
from tests.support.processes import die_with_parent
from txstore.config.data_dir import DataDir, Topology
from txstore.protocol.requests import Request

WEB_TIMEOUT_S = 60.0
PG_SETTINGS = "benchmarks.rest_settings"


class WebProcess:
    """Runs the web server on a data directory, with `variables` added to the environment that `up` gives it."""

    def __init__(self, directory: Path, **variables: str) -> None:
        self.data_dir = DataDir(directory)
        self.port = free_ports(1)[0]
        self._environment = {
            **os.environ,
            "PYTHONPATH": str(ROOT),
            "DJANGO_SETTINGS_MODULE": "txstore.settings",
            "TXSTORE_HOME": str(directory),
            "TXSTORE_WEB_PORT": str(self.port),
            **variables,
        }
        self._process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        """Creates the tables of Django, starts the server, and waits until it answers."""
        subprocess.run([sys.executable, "manage.py", "prepare"], cwd=ROOT, env=self._environment, check=True)
        with self.data_dir.log_file("web").open("ab") as log:
            command = [*die_with_parent(), sys.executable, "-m", "txstore.server.web"]
            self._process = subprocess.Popen(command, cwd=ROOT, env=self._environment, stdout=log, stderr=log)
        deadline = time.monotonic() + WEB_TIMEOUT_S
        while not self._is_up():
            if self._process.poll() is not None or time.monotonic() > deadline:
                raise RuntimeError(f"the web server does not answer; see {self.data_dir.log_file('web')}")
            time.sleep(0.05)

    def pids(self) -> list[int]:
        return [self._process.pid] if self._process else []

    def arguments(self, path: str, shape: str) -> dict[str, str]:
        """Returns what a client process needs in order to connect."""
        token = self.data_dir.api_token()
        return {"module": "rest", "address": f"{HOST}:{self.port}", "token": token, "path": path, "shape": shape}

    def stop(self) -> None:
        if self._process is not None:
            self._process.terminate()
            self._process.wait(WEB_TIMEOUT_S)

    def _is_up(self) -> bool:
        try:
            with urlopen(f"http://{HOST}:{self.port}/healthz", timeout=2) as response:
                return bool(response.status == 200)
        except OSError, HTTPException:
            return False


class RestSubject(ClusterSubject):
    """This subject is our cluster with its web server."""

    name = "rest-txstore"

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, replicas=3, multiplexed=False)
        self.name = RestSubject.name
        self.web = WebProcess(directory)

    def start(self) -> None:
        super().start()
        self.web.start()

    def pids(self) -> list[int]:
        return super().pids() + self.web.pids()

    def arguments(self) -> dict[str, Any]:
        return self.web.arguments("/api/v1/transactions", "statements")

    def stop(self) -> None:
        self.web.stop()
        super().stop()


class RestBaseline:
    """Runs a web server with the peers' views. Only the view that moves money needs `servers`."""

    def __init__(self, directory: Path, servers: postgres.TwoPhaseSubject | None) -> None:
        self.name = "rest-2pc" if servers else "rest-nothing"
        self.servers = servers
        self.is_durable = bool(servers)
        DataDir(directory / "home").create(Topology(), {})
        dsns = json.dumps([server.dsn for server in servers.servers] if servers else [])
        self.web = WebProcess(directory / "home", DJANGO_SETTINGS_MODULE=PG_SETTINGS, TXSTORE_BENCH_DSNS=dsns)

    def start(self) -> None:
        if self.servers:
            self.servers.start()
        self.web.start()

    def load(self, rows: int, balance: int) -> None:
        if self.servers:
            self.servers.load(rows, balance)

    def total(self) -> int:
        return self.servers.total() if self.servers else 0

    def facts(self) -> dict[str, Any]:
        return self.servers.facts() if self.servers else {}

    def counters(self) -> dict[str, int]:
        return self.servers.counters() if self.servers else {"fsyncs": 0}

    def pids(self) -> list[int]:
        return self.web.pids() + (self.servers.pids() if self.servers else [])

    def arguments(self) -> dict[str, Any]:
        return (
            self.web.arguments("/transfer", "transfer")
            if self.servers
            else self.web.arguments("/nothing", "statements")
        )

    def stop(self) -> None:
        self.web.stop()
        if self.servers:
            self.servers.stop()


def connect(arguments: dict[str, Any], clients: int, rows: int, process: str) -> list[RestClient]:
    return [RestClient(arguments, rows, Random(f"{process}-{client}")) for client in range(clients)]


class RequestFailed(RuntimeError):
    def __init__(self, status: int, body: bytes) -> None:
        super().__init__(f"{status}: {body.decode()[:400]}")
        self.body = body


class JsonConnection:
    """A persistent connection to a web server."""

    TIMEOUT_S = 15.0

    def __init__(self, address: str, token: str) -> None:
        self._connection = http.client.HTTPConnection(address, timeout=self.TIMEOUT_S)
        self._headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}

    def post(self, path: str, body: str) -> bytes:
        """Returns the body of the response. Raises RequestFailed, or the error of a broken connection."""
        try:
            self._connection.request("POST", path, body, self._headers)
            response = self._connection.getresponse()
            text = response.read()
        except OSError, http.client.HTTPException:
            self._connection.close()  # or it would refuse every further request, and hide the cause
            raise
        if response.status not in (HTTPStatus.OK, HTTPStatus.CREATED):
            raise RequestFailed(response.status, text)
        return text

    def close(self) -> None:
        self._connection.close()


class RestClient:
    def __init__(self, arguments: dict[str, Any], rows: int, rng: Random) -> None:
        self.connection = JsonConnection(arguments["address"], arguments["token"])
        self.path = arguments["path"]
        self.shape = arguments["shape"]
        self.rows = rows
        self.rng = rng

    def transfer(self) -> None:
        self.connection.post(self.path, json.dumps(self._body()))

    def _body(self) -> dict[str, Any]:
        if self.shape == "transfer":
            source, target = postgres.draw_accounts(self.rows, self.rng)
            return {"source": source, "target": target}
        return {"statements": _as_json(draw_transfer(self.rows, self.rng))}

    def close(self) -> None:
        self.connection.close()


def _as_json(request: Request) -> list[dict[str, Any]]:
    return [{"sql": each.sql, "params": each.params, "expect_rows": each.expect_rows} for each in request.statements]
