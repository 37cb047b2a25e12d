"""Provides a client, a web server and a browser for `local_cluster`."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from playwright.sync_api import Browser

from tests.support.browser import chromium
from tests.support.cluster import LocalCluster
from tests.support.web import WebServer
from txstore.client import Cluster


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with chromium() as started:
        yield started


@pytest.fixture
def client(local_cluster: LocalCluster) -> Iterator[Cluster]:
    with local_cluster.client() as connected:
        yield connected


@pytest.fixture(scope="module")
def web(local_cluster: LocalCluster) -> Iterator[WebServer]:
    server = WebServer(local_cluster)
    try:
        server.start()
        yield server
    finally:
        server.stop()
