"""Real Prometheus and Alertmanager watch three nodes, started by compose.yaml with the files of docker/ as they are."""

from __future__ import annotations

import contextlib
import json
import math
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import httpx
import pytest
from playwright.sync_api import expect
from prometheus_client.parser import text_string_to_metric_families

from nodes.metrics.definitions import METRICS, NODE
from tests.support import compose_file
from tests.support.browser import Window
from tests.support.compose import TABLE, api_request, cluster_of, compose_up, wait_ready
from tests.support.containers import Containers, wait_until
from tests.support.waiting import TIMEOUT_S
from txstore.errors import StoreError

pytestmark = pytest.mark.long

NODES = ("n1", "n2", "n3")
ADD = "UPDATE accounts SET balance = balance + 987654321 WHERE id = 1"


@pytest.fixture(scope="module")
def services(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Containers]:
    """The worker also sends its own alerts to Alertmanager, so that both directions are tested."""
    compose = compose_file.read(environment={"TXSTORE_ALLOWED_HOSTS": "*"})
    compose["services"]["worker"]["networks"].append("monitoring")
    compose["services"]["worker"]["environment"]["TXSTORE_ALERTMANAGER_URL"] = "http://alertmanager:9093"
    with compose_up(tmp_path_factory.mktemp("monitoring"), compose, "grafana") as started:
        wait_ready(started)
        started.wait_healthy("prometheus")
        started.wait_healthy("alertmanager")
        with cluster_of(started, *NODES) as cluster:
            cluster.execute(TABLE)
            cluster.execute("INSERT INTO accounts (id, balance) VALUES (1, 0)")
        generate_load(started)
        yield started


def get(services: Containers, service: str, port_and_path: str, **params: str) -> httpx.Response:
    url = httpx.URL(f"http://{services.address(service)}:{port_and_path}").copy_merge_params(params)
    response = httpx.get(url, timeout=TIMEOUT_S, trust_env=False, verify=False)
    assert response.status_code == 200, response.text
    return response


def query(services: Containers, promql: str) -> list[float]:
    found = get(services, "prometheus", "9090/api/v1/query", query=promql).json()["data"]["result"]
    return [value for each in found if not math.isnan(value := float(each["value"][1]))]


def wait_for(what: str, read: Callable[[], Any], expected: Any) -> None:
    began = time.monotonic()
    wait_until(what, lambda: "" if (found := read()) == expected else repr(found))
    print(f"{what}: after {time.monotonic() - began:.1f} s")


def generate_load(services: Containers) -> None:
    """Causes a read, a commit, and an abort after a lock wait."""
    with cluster_of(services, *NODES) as cluster:
        cluster.query("SELECT sum(balance) FROM accounts")
        with cluster.transaction() as holder:
            holder.execute(ADD)
            with pytest.raises(StoreError):
                cluster.execute(ADD, timeout=0.5)


def test_every_defined_metric_is_served_with_its_labels_and_without_secrets(services):
    def missing() -> set[str]:
        generate_load(services)
        text = get(services, "web", "8000/metrics").text
        return {name for name in METRICS if f"# TYPE {name} " not in text}

    wait_for("all metrics", missing, {"txstore_database_oldest_prepared_seconds"})  # No database is registered.
    secrets = [file.read_text().strip() for file in (services.directory / "secrets").iterdir()]
    for text in (get(services, "web", "8000/metrics").text, get(services, "n1", "9101/metrics").text):
        subprocess.run(["promtool", "check", "metrics"], input=text, text=True, check=True)
        assert [each for each in [*secrets, "balance", services.address("n1")] if each in text] == []
        for family in text_string_to_metric_families(text):
            metric = METRICS.get(family.name) or METRICS[f"{family.name}_total"]
            labels = {*metric.labels, *(["node"] if metric.source == NODE else [])}
            assert all(each.labels.keys() - {"le"} == labels for each in family.samples), metric.name
    assert sum(each.is_essential for each in METRICS.values()) == 15


def test_every_query_of_every_grafana_panel_returns_data(services):
    dashboards = [json.loads(file.read_text()) for file in compose_file.FOLDER.glob("grafana/dashboards/*.json")]
    queries = [target["expr"] for each in dashboards for panel in each["panels"] for target in panel["targets"]]

    def empty() -> list[str]:
        generate_load(services)
        return [each for each in queries if not query(services, each.replace("$__rate_interval", "20s"))]

    assert len(dashboards) == 4
    wait_for(f"data for {len(queries)} queries", empty, [])
    wait_for("each node is scraped once", lambda: query(services, "txstore_node_ready"), [1, 1, 1])


def test_a_holder_counts_as_blocking_across_waiters_that_give_up(services):
    with cluster_of(services, *NODES) as cluster, ThreadPoolExecutor(1) as thread:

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


def test_anonymous_clients_who_hold_connections_do_not_stop_the_scrapes_of_a_node(services):
    with contextlib.ExitStack() as stack:
        for junk in [b"", b"GET /metr", b"\xff" * 20_000, b"GET /metrics HTTP/1.1\r\n"] * 10:
            anonymous = stack.enter_context(socket.create_connection((services.address("n1"), 9101), 30))
            anonymous.sendall(junk)
        assert "txstore_node_ready" in get(services, "n1", "9101/metrics").text
        assert anonymous.recv(1) == b""


def test_a_killed_node_fires_reaches_the_admin_through_alertmanager_and_resolves(services, browser):
    def sources(state: str) -> list[str]:
        found = json.loads(api_request(services, "GET", f"/api/v1/alerts?state={state}")[1])["results"]
        wanted = ("node_answers", "n2", "fail")
        return sorted(each["source"] for each in found if (each["check"], each["subject"], each["severity"]) == wanted)

    def origins() -> list[str]:
        found = [each["labels"] for each in get(services, "alertmanager", "9093/api/v2/alerts").json()]
        wanted = {"alertname": "TxstoreNodeDown", "subject": "n2", "severity": "critical"}
        return sorted(each.get("origin", "prometheus") for each in found if wanted.items() <= each.items())

    services["n2"].signal(signal.SIGKILL)
    services["n2"].wait()
    try:
        wait_for("Alertmanager has both alerts", origins, ["prometheus", "txstore"])
        wait_for("the admin has both alerts", lambda: sources("firing"), ["alertmanager", "txstore"])
        check_alert_pages(Window(browser, f"{services.address('web')}:8000", 1440, "light"), services)
    finally:
        services["n2"].start()
    wait_for("the admin has resolved both", lambda: sources("firing"), [])
    wait_for("Alertmanager has resolved both", origins, [])
    assert set(sources("resolved")) == {"alertmanager", "txstore"}


def check_alert_pages(window: Window, services: Containers) -> None:
    """Opens the alert and acknowledges it with the keyboard."""
    page = window.page
    window.log_in((services.directory / "secrets" / "admin-password").read_text().strip())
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
