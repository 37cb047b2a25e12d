"""Real Prometheus and Alertmanager watch three nodes, started by compose.yaml with the files of docker/ as they are."""

from __future__ import annotations

import contextlib
import json
import math
import socket
import subprocess
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import httpx
import pytest
from playwright.sync_api import expect
from prometheus_client.parser import text_string_to_metric_families

from nodes.metrics.definitions import METRICS, MetricSource
from tests.e2e.containers.stack import TABLE, TIMEOUT_WITH_BUILD_S, Stack, running_stack
from tests.support.browser import Window
from tests.support.cluster import HOST, ROOT
from tests.support.waiting import TIMEOUT_S, eventually
from txstore.errors import StoreError

pytestmark = [pytest.mark.long, pytest.mark.timeout(TIMEOUT_WITH_BUILD_S)]

NODES = ("n1", "n2", "n3")
ADD = "UPDATE accounts SET balance = balance + 987654321 WHERE id = 1"
# It starts the profile without Grafana, which Debian lacks. The worker also sends its own alerts to Alertmanager, so
# that both directions are tested.
OVERRIDE = """
services:
  prometheus: {profiles: !reset [], ports: !reset []}
  alertmanager: {profiles: !reset [], ports: !reset []}
  web:
    environment: {TXSTORE_ALLOWED_HOSTS: "*"}
  worker:
    networks: [monitoring]
    environment: {TXSTORE_ALERTMANAGER_URL: "http://alertmanager:9093"}
"""


@pytest.fixture(scope="module")
def stack(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Stack]:
    with running_stack(tmp_path_factory.mktemp("monitoring"), OVERRIDE) as started:
        started.wait_healthy("prometheus")
        started.wait_healthy("alertmanager")
        with started.client(*NODES) as cluster:
            cluster.execute(TABLE)
            cluster.execute("INSERT INTO accounts (id, balance) VALUES (1, 0)")
        generate_load(started)
        yield started


def get(stack: Stack, service: str, port_and_path: str, **params: str) -> httpx.Response:
    url = httpx.URL(f"http://{stack.address(service)}:{port_and_path}").copy_merge_params(params)
    response = httpx.get(url, timeout=TIMEOUT_S, trust_env=False, verify=False)
    assert response.status_code == 200, response.text
    return response


def query(stack: Stack, promql: str) -> list[float]:
    found = get(stack, "prometheus", "9090/api/v1/query", query=promql).json()["data"]["result"]
    return [value for each in found if not math.isnan(value := float(each["value"][1]))]


def wait_for(what: str, read: Callable[[], Any], expected: Any) -> None:
    eventually(lambda: read() == expected, lambda: f"{what}: {read()!r}")


def generate_load(stack: Stack) -> None:
    """Causes a read, a commit, and an abort after a lock wait."""
    with stack.client(*NODES) as cluster:
        cluster.query("SELECT sum(balance) FROM accounts")
        with cluster.transaction() as holder:
            holder.execute(ADD)
            with pytest.raises(StoreError):
                cluster.execute(ADD, timeout=0.5)


def test_every_defined_metric_is_served_with_its_labels_and_without_secrets(stack):
    def missing() -> set[str]:
        generate_load(stack)
        text = get(stack, "web", "8000/metrics").text
        return {name for name in METRICS if f"# TYPE {name} " not in text}

    wait_for("all metrics", missing, {"txstore_database_oldest_prepared_seconds"})  # No database is registered.
    secrets = [file.read_text().strip() for file in (stack.directory / "secrets").iterdir()]
    for text in (get(stack, "web", "8000/metrics").text, get(stack, "n1", "9101/metrics").text):
        subprocess.run(["promtool", "check", "metrics"], input=text, text=True, check=True)
        assert [each for each in [*secrets, "balance", stack.address("n1")] if each in text] == []
        for family in text_string_to_metric_families(text):
            metric = METRICS.get(family.name) or METRICS[f"{family.name}_total"]
            labels = {*metric.labels, *(["node"] if metric.source == MetricSource.NODE else [])}
            assert all(each.labels.keys() - {"le"} == labels for each in family.samples), metric.name
    assert sum(each.is_essential for each in METRICS.values()) == 15


def test_every_query_of_every_grafana_panel_returns_data(stack):
    dashboards = [json.loads(file.read_text()) for file in ROOT.glob("docker/grafana/dashboards/*.json")]
    queries = [target["expr"] for each in dashboards for panel in each["panels"] for target in panel["targets"]]

    def empty() -> list[str]:
        generate_load(stack)
        return [each for each in queries if not query(stack, each.replace("$__rate_interval", "20s"))]

    assert len(dashboards) == 4
    wait_for(f"data for {len(queries)} queries", empty, [])
    wait_for("each node is scraped once", lambda: query(stack, "txstore_node_ready"), [1, 1, 1])


def test_a_holder_counts_as_blocking_across_waiters_that_give_up(stack):
    with stack.client(*NODES) as cluster, ThreadPoolExecutor(1) as thread:

        def blocking() -> list[float]:
            found = [each for each in cluster.metrics() if each.name == "txstore_lock_blocking_seconds"]
            return [each.value for each in found if ("table", "accounts") in each.labels]

        with cluster.transaction() as holder:
            holder.execute(ADD)
            with pytest.raises(StoreError):
                cluster.execute(ADD, timeout=2)
            waiter = thread.submit(cluster.execute, ADD, timeout=TIMEOUT_S)
            wait_for("a blocker", lambda: len(blocking()), 1)
            assert blocking()[0] > 1
        waiter.result()
        assert blocking() == []


def test_anonymous_clients_who_hold_connections_do_not_stop_the_scrapes_of_a_node(stack):
    with contextlib.ExitStack() as sockets:
        for junk in [b"", b"GET /metr", b"\xff" * 20_000, b"GET /metrics HTTP/1.1\r\n"] * 10:
            anonymous = sockets.enter_context(socket.create_connection((stack.address("n1"), 9101), 30))
            anonymous.sendall(junk)
        assert "txstore_node_ready" in get(stack, "n1", "9101/metrics").text
        assert anonymous.recv(1) == b""


def test_a_killed_node_fires_reaches_the_admin_through_alertmanager_and_resolves(stack, browser):
    def sources(state: str) -> list[str]:
        found = json.loads(stack.request("GET", f"/api/v1/alerts?state={state}")[1])["results"]
        wanted = ("node_answers", "n2", "fail")
        return sorted(each["source"] for each in found if (each["check"], each["subject"], each["severity"]) == wanted)

    def origins() -> list[str]:
        found = [each["labels"] for each in get(stack, "alertmanager", "9093/api/v2/alerts").json()]
        wanted = {"alertname": "TxstoreNodeDown", "subject": "n2", "severity": "critical"}
        return sorted(each.get("origin", "prometheus") for each in found if wanted.items() <= each.items())

    stack.compose("kill", "n2")
    try:
        wait_for("Alertmanager has both alerts", origins, ["prometheus", "txstore"])
        wait_for("the admin has both alerts", lambda: sources("firing"), ["alertmanager", "txstore"])
        check_alert_pages(Window(browser, f"{HOST}:{stack.ports['web']}", 1440, "light"), stack)
    finally:
        stack.compose("start", "n2")
    wait_for("the admin has resolved both", lambda: sources("firing"), [])
    wait_for("Alertmanager has resolved both", origins, [])
    assert set(sources("resolved")) == {"alertmanager", "txstore"}


def check_alert_pages(window: Window, stack: Stack) -> None:
    """Opens the alert and acknowledges it with the keyboard."""
    page = window.page
    window.log_in(stack.secret("admin-password"))
    window.open("/admin/alerts/")
    expect(page.locator("section", has_text="Reported by Alertmanager")).to_contain_text("Node down: n2")
    page.get_by_role("link", name="Node down: n2").first.press("Enter")
    page.get_by_label("Reason").fill("I am starting it")
    for key in ("Tab", "Tab", "Enter"):
        page.keyboard.press(key)
    expect(page.get_by_text("It is acknowledged by admin")).to_be_visible()
    for name, path in {"alerts": "/admin/alerts/", "alert": page.url}.items():
        for window.width, window.theme in ((1440, "light"), (390, "dark")):
            page.set_viewport_size({"width": window.width, "height": 900})
            page.emulate_media(color_scheme=window.theme)
            window.open(path)
            window.screenshot(name)
            assert window.overflow() == 0
    for link in page.locator(".tx-form a").all():
        assert page.request.get(link.get_attribute("href")).status == 200
    assert (window.errors, window.external_urls) == ([], [])
    window.context.close()
