"""Checks in a browser that every page works under its Content-Security-Policy."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from playwright.sync_api import Browser, expect

from monitoring.server.pages.docs import PAGE_SUFFIX, files
from tests.support.browser import Window
from tests.support.cluster import LocalCluster
from tests.support.load import open_bank, transfer
from tests.support.urls import SAMPLES, all_paths
from tests.support.web import WebServer

# Creates one row for each list that only Celery or an operator fills.
ROWS = """
from django.utils import timezone
from django_celery_beat.models import ClockedSchedule, CrontabSchedule
from monitoring.models import CheckResult, HealthEvent, SelfCheck, CheckState
from monitoring.server.models import Operation
now = timezone.now()
CheckResult.objects.create(check_name="canary", at=now, took_ms=1, state="ok", message="fine", run="1")
CheckState.objects.create(check_name="canary", subject="cluster", state="ok", since=now, message="fine", recent="ok")
HealthEvent.objects.create(check_name="canary", subject="cluster", at=now, before="ok", after="fail", cause="late")
SelfCheck.objects.create(at=now, took_ms=1, workload="bank", state="fail", message="G0", happened=1, did_not_happen=0,
                         unknown=0, anomalies="G0\\n  T1 -> T2", run="1")
Operation.objects.create(by="olga", via="admin", what="add-node n4")
CrontabSchedule.objects.create()
"""


@pytest.fixture(scope="module")
def web(local_cluster: LocalCluster) -> Iterator[WebServer]:
    server = WebServer(local_cluster)
    try:
        server.start()
        server.manage("shell", "--verbosity", "0", "-c", ROWS)
        yield server
    finally:
        server.stop()


@pytest.fixture
def window(web: WebServer, browser: Browser) -> Iterator[Window]:
    opened = Window(browser, web.address, 1440, "light")
    opened.log_in(web.password)
    yield opened
    opened.context.close()


@pytest.mark.long
def test_no_page_breaks_its_policy_or_has_a_script_error(window: Window, local_cluster: LocalCluster) -> None:
    with local_cluster.client() as client:
        open_bank(client)
        id = transfer(client, 1, 2).id
    documents = [f"/docs/{name}" for name, file in files().items() if file.endswith(PAGE_SUFFIX)]
    visited = []
    for path in [*all_paths({**SAMPLES, "id": id}), *documents]:
        response = window.context.request.get(path, max_redirects=0)
        if response.status == 200 and "<html" in response.text():  # skips fragments and other content
            assert "script-src 'self'" in response.headers["content-security-policy"].split("; "), path
            window.open(path)
            window.page.wait_for_load_state("networkidle" if path == "/api/docs/" else "load")
            assert (window.errors, window.external_urls) == ([], []), path
            visited.append(path)
    for path in (
        "/api/docs/",
        "/docs/reference/errors",
        f"/admin/transactions/{id}/",
        "/admin/monitoring/selfcheck/1/change/",
    ):
        assert path in visited
    assert len(visited) > 60


@pytest.mark.long
def test_the_themes_controls_work_without_eval(window: Window) -> None:
    page = window.page
    for theme in ("light", "dark", "light"):
        page.keyboard.press("Control+e")
        expect(page.locator("html")).to_have_class(theme)
    sidebar = page.locator("#nav-sidebar")
    expect(sidebar).to_be_visible()
    page.locator("#main [aria-label='Show or hide the menu']").click()
    expect(sidebar).to_be_hidden()
    window.open("/admin/auth/user/")
    expect(sidebar).to_be_hidden()
    page.locator("#main [aria-label='Show or hide the menu']").click()
    expect(sidebar).to_be_visible()
    page.locator("#nav-sidebar [x-on\\:mousedown]").drag_to(page.locator("#content"))
    expect(sidebar).to_have_css("width", "360px")
    sidebar.get_by_text("unfold_more").last.click()
    expect(sidebar.get_by_text("Log out")).to_be_visible()
    page.keyboard.press("Control+k")
    page.locator("#search-input-command").press_sequentially("groups")
    expect(page.locator("#command-results-list li")).to_have_count(1)
    page.keyboard.press("ArrowDown")
    page.keyboard.press("Enter")
    page.wait_for_url("**/admin/auth/group/")
    assert window.errors == []


@pytest.mark.long
def test_a_related_object_can_be_added_from_a_form(window: Window) -> None:
    page = window.page
    window.open("/admin/django_celery_beat/periodictask/add/")
    page.locator("[x-ref=relatedWidgetWrappercrontab]").click()
    page.click("#add_id_crontab")
    form = page.frame_locator("#modal-content iframe")
    form.locator("#id_minute").fill("17")
    form.locator("[name=_save]").click()
    expect(page.locator("#id_crontab option:checked")).to_contain_text("17 * * * *")
    assert window.errors == []


@pytest.mark.long
def test_a_live_page_keeps_its_content_and_says_why_it_is_not_refreshed(window: Window) -> None:
    page = window.page
    fragment = "**" + page.locator("#live").get_attribute("hx-get")
    for answer, reason in (
        (lambda route: route.fulfill(status=502, body="Bad Gateway"), "answered 502"),
        (lambda route: route.abort(), "does not answer"),
        (lambda route: None, "did not answer in time"),
    ):
        page.route(fragment, answer)
        expect(page.locator("#stale")).to_contain_text(reason)
        expect(page.locator("#live .tx-groups")).to_be_visible()
    page.unroute(fragment)
    expect(page.locator("#stale")).to_be_hidden()


@pytest.mark.long
def test_an_admin_form_can_be_submitted(window: Window) -> None:
    page = window.page
    window.open("/admin/auth/group/add/")
    page.fill("#id_name", "guests")
    page.locator("[name=_save]").click()
    expect(page.get_by_text("was added successfully")).to_be_visible()
    assert window.errors == []
