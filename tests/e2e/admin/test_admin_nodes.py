"""Adds a node and replaces a dead one through the admin's Nodes page, with a browser and real processes."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import expect

from tests.support import browser as browsers
from tests.support.browser import Window
from tests.support.cluster import LocalCluster, running_cluster
from tests.support.waiting import eventually
from tests.support.web import WebServer

pytestmark = pytest.mark.long


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[LocalCluster]:
    with running_cluster(tmp_path / "cluster", restart_s=None) as started:
        yield started


@pytest.fixture
def web(cluster: LocalCluster) -> Iterator[WebServer]:
    server = WebServer(cluster)
    server.start()
    server.start_worker()
    yield server
    server.stop()


def test_the_page_adds_a_node_and_replaces_a_dead_one(cluster: LocalCluster, web: WebServer) -> None:
    with browsers.chromium() as browser:
        window = Window(browser, web.address, 1440, "light")
        window.log_in(web.password)
        _add_and_replace(window, cluster)
        window.context.close()


def _add_and_replace(window: Window, cluster: LocalCluster) -> None:
    page = window.page
    cluster.join(4)
    cluster.mark_removed(2)
    cluster.kill(2)
    add_button = page.get_by_role("button", name="Add n4")
    eventually(lambda: window.open("/admin/cluster/nodes/") or add_button.count())
    window.check_layout("nodes-waiting")
    add_button.click()
    expect(page.get_by_text("n4 was added.")).to_be_visible()
    eventually(lambda: window.open("/admin/cluster/nodes/") or page.locator("#successor-2 option[value='4']").count())
    page.select_option("#successor-2", "4")
    page.get_by_role("button", name="Remove n2").click()
    page.get_by_role("button", name="Replace n2 with n4").click()
    expect(page.get_by_text("n2 leaves, n4 takes its place.")).to_be_visible()
    window.check_layout("nodes-leaving")
    expect(page.get_by_text("n2 is leaving")).to_have_count(0)
    window.open("/admin/cluster/nodes/")
    expect(page.get_by_text("Removed for good: n2.")).to_be_visible()
    window.open("/admin/txstore/operation/")
    for command in ("add-node n4", "replace-node n2 n4"):
        expect(page.get_by_text(command)).to_be_visible()
    assert (window.errors, window.external_urls) == ([], [])
