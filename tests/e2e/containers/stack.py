"""Starts the services of docker/compose.yaml, and sends requests to them."""

from __future__ import annotations

import json
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import httpx

from tests.e2e.containers import engine
from tests.support import programs
from tests.support.cluster import HOST, ROOT, free_ports
from tests.support.rest import http_client
from tests.support.waiting import TIMEOUT_S, eventually
from txstore.client import Cluster

TABLE = "CREATE TABLE accounts (id BIGINT PRIMARY KEY, balance BIGINT NOT NULL)"
TIMEOUT_WITH_BUILD_S = 2_400
PORT_VARIABLES = {
    "web": "TXSTORE_WEB_PORT",
    "sql": "TXSTORE_SQL_PORT",
    "n1": "TXSTORE_NODE_PORT_1",
    "n2": "TXSTORE_NODE_PORT_2",
    "n3": "TXSTORE_NODE_PORT_3",
}


class Stack:
    """The containers of compose.yaml, run from a copy of docker/ with the file `override` added.

    `ports` has the published port of each service in PORT_VARIABLES.
    """

    def __init__(self, directory: Path, override: str) -> None:
        self.directory = shutil.copytree(ROOT / "docker", directory / "docker", ignore=lambda *_: ["secrets"])
        self.ports = dict(zip(PORT_VARIABLES, free_ports(len(PORT_VARIABLES)), strict=True))
        self._compose = programs.installed("compose", "docker-compose=5.5") / "docker-compose"
        (self.directory / "override.yaml").write_text(override)

    def compose(self, *arguments: str) -> str:
        files = [f"--file={self.directory / name}" for name in ("compose.yaml", "compose.nodes.yaml", "override.yaml")]
        ports = {PORT_VARIABLES[service]: str(port) for service, port in self.ports.items()}
        return engine.run(self._compose, *files, *arguments, **ports).stdout

    def service_names(self) -> list[str]:
        return self.compose("config", "--services").split()

    def secret(self, name: str) -> str:
        return (self.directory / "secrets" / name).read_text().strip()

    def inspect(self, service: str) -> dict[str, Any]:
        return json.loads(engine.run("podman", "inspect", _container(service)).stdout)[0]

    def address(self, service: str) -> str:
        """Returns the container's own IP address, for a port that is not published."""
        return next(iter(self.inspect(service)["NetworkSettings"]["Networks"].values()))["IPAddress"]

    def run_in(self, service: str, *command: str) -> subprocess.CompletedProcess[str]:
        return engine.run("podman", "exec", _container(service), *command, check=False)

    def is_healthy(self, service: str) -> bool:
        """Lets the engine run the health check, which podman does by itself only under systemd."""
        return engine.run("podman", "healthcheck", "run", _container(service), check=False).returncode == 0

    def wait_healthy(self, service: str) -> None:
        eventually(lambda: self.is_healthy(service), lambda: self.inspect(service)["State"])

    def request(self, method: str, path: str, body: Any = None) -> tuple[int, str]:
        """Sends a request with the API token. Returns the status, which is 0 without an answer, and the text."""
        try:
            with http_client(f"{HOST}:{self.ports['web']}", self.secret("api-token")) as client:
                response = client.request(method, path, json=body)
        except httpx.TransportError as error:
            return 0, str(error)
        return response.status_code, response.text

    def wait_ready(self) -> None:
        eventually(lambda: self.request("GET", "/readyz")[0] == 200, lambda: self.request("GET", "/readyz"))

    def client(self, *nodes: str) -> Cluster:
        addresses = ",".join(f"{HOST}:{self.ports[node]}" for node in nodes)
        return Cluster.connect(addresses, secret=self.secret("cluster-secret"), timeout=TIMEOUT_S, discover=False)


def _container(service: str) -> str:
    return f"txstore-{service}-1"


@contextmanager
def running_stack(directory: Path, override: str = "services: {}") -> Iterator[Stack]:
    """Builds the image, and starts the services. At the end, each must stop on its signal, with the status 0."""
    stack = Stack(directory, override)
    with engine.running():
        engine.build("txstore", ROOT / "docker/Dockerfile", ROOT)
        volume = f"--volume={stack.directory}:/docker"
        engine.run("podman", "run", "--rm", "--user=0", volume, "txstore", "sh", "/docker/secrets.sh")
        remove = ("--profile=monitoring", "down", "--volumes", "--timeout=0")
        stack.compose(*remove)  # a run that was killed has left its containers
        try:
            stack.compose("up", "--detach", "--no-build")
            stack.wait_ready()
            yield stack
            stack.compose("stop")
            statuses = {service: stack.inspect(service)["State"]["ExitCode"] for service in stack.service_names()}
            assert not any(statuses.values()), statuses
        finally:
            print(stack.compose("logs", "--tail=15"))
            stack.compose(*remove)
