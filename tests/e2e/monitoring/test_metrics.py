"""Prometheus's own checker reads the metrics of a real cluster. tests/e2e/containers/ runs Prometheus itself."""

from __future__ import annotations

import subprocess

import pytest

from tests.support.rest import http_client
from tests.support.waiting import eventually
from tests.support.web import WebServer

pytestmark = pytest.mark.smoke


@pytest.mark.system
def test_prometheus_accepts_the_metrics(web: WebServer) -> None:
    with http_client(web.address, web.token) as http:
        metrics = eventually(lambda: "# TYPE txstore_node_ready " in (text := http.get("/metrics").text) and text)
    subprocess.run(["promtool", "check", "metrics"], input=metrics, text=True, check=True)
