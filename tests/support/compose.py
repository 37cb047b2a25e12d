"""Starts the services of docker/compose.yaml, and sends requests to them."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import httpx

from tests.support import compose_file, containers
from tests.support.rest import http_client
from tests.support.waiting import TIMEOUT_S
from txstore.client import Cluster

TABLE = "CREATE TABLE accounts (id BIGINT PRIMARY KEY, balance BIGINT NOT NULL)"


@contextmanager
def compose_up(directory: Path, compose: compose_file.Compose, *excluded: str) -> Iterator[containers.Containers]:
    """Starts the services in order. At the end, each must stop on its own signal, with 0."""
    containers.make_secrets(directory)
    built = os.environ.get("TXSTORE_IMAGE")
    root = containers.Image(directory / "image", Path(built) if built else None)
    started = containers.Containers(directory, compose, root, list(excluded))
    try:
        started.start()
        yield started
    finally:
        codes = started.stop()
    failed = {name: (code, started[name].log_tail()) for name, code in codes.items() if code}
    assert not failed, failed


def api_request(services: containers.Containers, method: str, path: str, body: Any = None) -> tuple[int, str]:
    """Sends a request with the API token, and returns (status, text)."""
    token = (services.directory / "secrets" / "api-token").read_text().strip()
    try:
        with http_client(f"{services.address('web')}:8000", token) as client:
            headers = {"Host": "localhost:8000", "Content-Type": "application/json"}
            response = client.request(method, path, json=body or None, headers=headers)
    except httpx.TransportError as error:
        return 0, str(error)
    return response.status_code, response.text


def wait_ready(services: containers.Containers) -> None:
    def reason() -> str:
        status, text = api_request(services, "GET", "/readyz")
        return "" if status == 200 else text

    containers.wait_until("the cluster is ready", reason)


def cluster_of(services: containers.Containers, *names: str) -> Cluster:
    secret = (services.directory / "secrets" / "cluster-secret").read_text().strip()
    return Cluster.connect(
        ",".join(f"{services.address(name)}:7101" for name in names), secret=secret, timeout=TIMEOUT_S
    )
