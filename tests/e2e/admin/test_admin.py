"""Tests the admin in a browser, on a real cluster.

Pages must fit both widths and themes, load nothing from other hosts, refresh by themselves, and report a killed node, a
silent cluster and a dead web server.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from uuid import uuid4

import pytest
from playwright.sync_api import Browser, expect

from tests.support.browser import Window
from tests.support.cluster import DEFAULT_ELECTION_TIMEOUT, LocalCluster, running_cluster
from tests.support.load import Load, open_bank, transfer
from tests.support.tiers import long
from tests.support.waiting import eventually
from tests.support.web import WebServer
from txstore.atomic import decisions
from txstore.client import Cluster
from txstore.errors import ConstraintViolation
from txstore.protocol import library_sql

# Samples the page ten times a second for `ms`, and counts how often it says that the cluster is silent.
COUNT_OUTAGE_BANNERS = """async ms => {
    let seen = 0;
    for (let passed = 0; passed < ms; passed += 100) {
        await new Promise(each => setTimeout(each, 100));
        seen += document.body.innerText.includes("The cluster has not answered since");
    }
    return seen;
}"""
LEFT_OFFSETS = (
    "all => all.map(each => each.getBoundingClientRect().left - each.parentElement.getBoundingClientRect().left)"
)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    """Runs three nodes, which are not restarted, with a bank under light load."""
    directory = tmp_path_factory.mktemp("admin")
    with running_cluster(directory, DEFAULT_ELECTION_TIMEOUT, restart_s=None) as cluster, cluster.client() as client:
        open_bank(client)
        load = Load(cluster)
        load.start()
        yield cluster
        load.stop()


@pytest.fixture(scope="module")
def web(cluster: LocalCluster) -> Iterator[WebServer]:
    server = WebServer(cluster)
    server.start()
    yield server
    server.stop()


@pytest.fixture
def client(cluster: LocalCluster) -> Iterator[Cluster]:
    with cluster.client() as connected:
        yield connected


@pytest.fixture
def window(web: WebServer, browser: Browser) -> Iterator[Window]:
    """Logs in and opens the cluster page."""
    opened = Window(browser, web.address, 1440, "light")
    opened.log_in(web.password)
    yield opened
    opened.context.close()


@pytest.mark.long
def test_the_page_of_the_api_runs_a_request(window: Window) -> None:
    page = window.page
    window.open("/api/docs/")
    page.locator("#operations-default-healthz, [id$=healthz]").first.click()
    page.get_by_role("button", name="Execute").click()
    expect(page.locator(".live-responses-table tbody .response-col_status").first).to_contain_text("200")
    assert window.errors == []


def test_a_script_that_gets_into_a_page_does_not_run(window: Window) -> None:
    image = '<img src="/static/monitoring/icon.svg" onload="window.ran = true">'
    injected = f'{image}<b x-data x-init="window.ran = true"></b>'
    window.page.evaluate("text => document.getElementById('content').insertAdjacentHTML('beforeend', text)", injected)
    expect(window.page.locator("#content > b")).to_have_count(1)
    window.page.wait_for_function("() => document.querySelector('#content > img').complete")
    # Playwright delivers messages of the console only during a call.
    eventually(lambda: window.page.title() and any("Content Security Policy" in error for error in window.errors))
    assert not window.page.evaluate("window.ran")


@pytest.mark.parametrize(("width", "theme"), [(1440, "light"), long(390, "dark")])
def test_every_page_fits_its_window_has_content_and_loads_nothing_from_other_hosts(
    web: WebServer, browser: Browser, client: Cluster, width: int, theme: str
) -> None:
    committed = transfer(client, 1, 2).id
    with pytest.raises(ConstraintViolation) as refused:
        client.execute("UPDATE accounts SET balance = $1 WHERE id = 1", [-1])
    aborted = refused.value.info.transaction
    window = Window(browser, web.address, width, theme)
    window.page.goto("/")
    window.screenshot("login")
    window.log_in(web.password)
    expect(window.page.locator("#rates .u-over")).to_be_visible()
    pages = {
        "cluster": "/admin/cluster/",
        "newest": "/admin/transactions/",
        "slow": "/admin/transactions/?filter=slow",
        "aborted": "/admin/transactions/?filter=aborted",
        "in-doubt": "/admin/transactions/?filter=in_doubt",
        "transaction": f"/admin/transactions/{committed}/",
        "transaction-aborted": f"/admin/transactions/{aborted}/",
        "nodes": "/admin/cluster/nodes/",
        "leave": "/admin/cluster/nodes/2/leave/",
        "history": "/admin/history/",
        "users": "/admin/auth/user/",
        "user": "/admin/auth/user/1/change/",
        "docs": "/docs/",
        "docs-errors": "/docs/errors",
        "docs-configuration": "/docs/reference/configuration",
    }
    for name, path in pages.items():
        window.open(path)
        if name == "cluster":
            expect(window.page.locator("#rates .u-over")).to_be_visible()
        if name == "transaction" and width == 390:
            window.page.click("text=Protocol steps")
            assert set(window.page.locator(".tx-steps li > span:last-child").evaluate_all(LEFT_OFFSETS)) == {0}
        window.check_layout(name, widths=[width])
    window.open(pages["user"])
    window.check_layout("user", widths=[1300])
    assert (window.errors, window.external_urls) == ([], [])
    window.context.close()


@pytest.mark.long
def test_databases_appear_on_the_transaction_page_and_the_in_doubt_page(window: Window, client: Cluster) -> None:
    """Imitates a program whose database `billing` died after the decision. Recent decisions are not listed."""
    prepared_us = time.time_ns() // 1_000
    now = datetime.now(UTC)
    client.execute(library_sql.DECISION_CREATE)
    insert = "INSERT INTO txstore_decisions VALUES ($1, $2, '7/5', $3, $4, $5, $6)"
    parts = [(str(uuid4()), 1, "billing", 80), (str(uuid4()), 0, "billing", 50), (str(uuid4()), 0, "default", -600)]
    for key, part, alias, ago_s in parts:
        decided = now - timedelta(seconds=ago_s)
        prepared = decided - timedelta(seconds=0.2)
        id = client.execute_many([(insert, [key, part, alias, prepared, decided, prepared + decisions.EXPIRES])]).id
        committed = (id, time.time_ns() // 1_000, "committed", "default", "")
        client.annotate([*((id, prepared_us, "prepared", each, "") for each in ("default", "billing")), committed])
    window.open("/admin/in-doubt/")
    late = window.page.locator(".tx-card", has_text="Databases that have not committed")
    expect(late.locator("h3")).to_contain_text(["billing waits for", "billing waits for"])
    window.check_layout("in-doubt-databases")
    late.get_by_role("link").first.click()
    window.page.locator("a.tx-line", has_text="committed").click()
    databases = window.page.locator(".tx-card", has_text="Committed (UTC)")
    expect(databases.locator("tbody tr", has_text="billing")).to_contain_text("not known yet")
    expect(databases.locator("tbody tr", has_text="default")).not_to_contain_text("not known yet")
    window.check_layout("transaction-databases")
    assert (window.errors, window.external_urls) == ([], [])
    client.execute("DROP TABLE txstore_decisions")


@pytest.mark.long
def test_the_dark_theme_is_dark_and_the_light_one_light(web: WebServer, browser: Browser) -> None:
    for theme, is_light in (("light", True), ("dark", False)):
        window = Window(browser, web.address, 1440, theme)
        window.log_in(web.password)
        expect(window.page.locator(".tx-card").first).to_be_visible()
        script = """() => {
            const canvas = document.createElement("canvas").getContext("2d", {willReadFrequently: true});
            canvas.fillStyle = getComputedStyle(document.querySelector(".tx-card")).backgroundColor;
            canvas.fillRect(0, 0, 1, 1);
            return canvas.getImageData(0, 0, 1, 1).data[0];
        }"""
        assert (window.page.evaluate(script) > 127) == is_light
        window.context.close()


def test_a_transaction_shows_its_statements_votes_decision_and_steps(window: Window, client: Cluster) -> None:
    id = transfer(client, 3, 4).id
    window.open("/admin/transactions/")
    window.page.fill("#find", id)
    window.page.press("#find", "Enter")
    window.page.wait_for_url(f"**/{id}/")
    messages = ("committed", "balance = balance - $1", "Their values are not kept", "ballot", "slot", "yes (term")

    def is_complete() -> bool:
        """The shards commit after the answer, and the page leaves out slow nodes."""
        window.page.reload()
        window.page.locator("details").evaluate_all("folds => folds.forEach(fold => fold.open = true)")
        text = window.page.inner_text("#content")
        return all(each in text for each in messages) and window.page.locator(".tx-lane .tx-point").count() >= 10

    eventually(is_complete, lambda: window.page.inner_text("#content"))


@pytest.mark.long
def test_the_cluster_page_and_the_list_refresh_without_a_reload(window: Window) -> None:
    window.page.evaluate("window.stayed = true")
    before = window.page.inner_text(".tx-foot")
    expect(window.page.locator(".tx-foot")).not_to_have_text(before)
    window.page.click("text=Transactions >> nth=0")
    window.page.wait_for_url("**/admin/transactions/")
    window.page.evaluate("window.stayed = true")
    newest = window.page.locator(".tx-list .tx-id").first
    shown = newest.inner_text()
    expect(newest).not_to_have_text(shown)
    assert window.page.evaluate("window.stayed")
    assert (window.errors, window.external_urls) == ([], [])


def test_the_open_page_reports_a_killed_node_and_then_its_return(window: Window, cluster: LocalCluster) -> None:
    window.page.evaluate("window.stayed = true")
    boot = cluster.node_status(2)["boot"]
    cluster.kill(2)
    expect(window.page.get_by_text("n2 has not answered since")).to_be_visible()
    expect(window.page.get_by_text("the connection to n2 is lost")).to_be_visible()
    expect(window.page.locator("td[data-node=n2] .tx-bad").first).to_have_text("not reached")
    window.screenshot("killed")
    cluster.start(2)
    expect(window.page.get_by_text("n2 has not answered since")).to_have_count(0)
    expect(window.page.get_by_text(f"n2 started (boot {boot + 1})")).to_be_visible()
    cluster.wait_ready()
    assert window.page.evaluate("window.stayed")
    assert (window.errors, window.external_urls) == ([], [])


@pytest.mark.long
def test_a_hung_node_is_reported_and_the_cluster_still_answers(window: Window, cluster: LocalCluster) -> None:
    """After SIGSTOP its connections stay open but silent."""
    cluster.pause(3)
    try:
        expect(window.page.get_by_text("n3 has not answered since")).to_be_visible()
        seen = window.page.evaluate(COUNT_OUTAGE_BANNERS, 12_000)
    finally:
        cluster.resume(3)
    assert seen == 0, "the two others answer"
    expect(window.page.get_by_text("n3 has not answered since")).to_have_count(0)
    cluster.wait_ready()


@pytest.mark.long
def test_the_open_page_reports_a_dead_web_server_until_it_is_back(window: Window, web: WebServer) -> None:
    web.stop()
    expect(window.page.locator("#stale")).to_contain_text("has not been refreshed since")
    window.screenshot("web-gone")
    web.start()
    expect(window.page.locator("#stale")).to_be_hidden()


@pytest.mark.long
def test_an_expired_session_leads_to_the_login(window: Window) -> None:
    window.context.clear_cookies()
    window.page.wait_for_url("**/admin/login/**")


@pytest.mark.long
def test_a_silent_cluster_is_reported_with_its_last_known_state(window: Window, cluster: LocalCluster) -> None:
    cluster.kill(*cluster.node_ids)
    expect(window.page.get_by_text("The cluster has not answered since")).to_be_visible()
    expect(window.page.get_by_text("The last known state is shown below.")).to_be_visible()
    assert window.page.locator(".tx-groups tbody tr").count() == 10
    window.screenshot("silent")
    for node in cluster.node_ids:
        cluster.start(node)
    expect(window.page.get_by_text("The cluster has not answered since")).to_have_count(0)
    cluster.wait_ready()
