"""Provides real clusters. Each module shares one, because starting it takes seconds."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from playwright.sync_api import Browser

from nodes.client import Cluster
from tests.e2e.browser import chromium
from tests.e2e.cluster import LocalCluster, served
from tests.e2e.web import WebServer


@pytest.fixture(scope="module")
def local_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    """Runs three nodes with six shards and three replicas. No node may exit unexpectedly."""
    with served(tmp_path_factory.mktemp("cluster")) as cluster:
        yield cluster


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
