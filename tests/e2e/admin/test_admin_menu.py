"""Walks every page of the menu in Chromium: wide and narrow, light and dark, and with the keyboard.

The pages come from the menu itself, so a new page is covered as soon as it has an entry. Worker and beat run.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import closing

import pytest
from playwright.sync_api import Browser, Page, expect

from tests.support.browser import Window
from tests.support.cluster import LocalCluster
from tests.support.load import ACCOUNTS, Load, open_bank
from tests.support.waiting import eventually
from tests.support.web import WebServer

INVARIANTS = "/admin/monitoring/invariant/"
SUBPAGES = ["/admin/history/minute/", f"{INVARIANTS}add/"]
MOUSE_ONLY = """() => [...document.querySelectorAll(
    ':is(main, #main) :is(a, button, input, select, [x-on\\\\:click]:not(:empty))')]
    .filter(each => each.checkVisibility({visibilityProperty: true}) && !each.disabled && !each.ariaHidden)
    .filter(each => { each.focus(); return each.tabIndex < 0 || document.activeElement !== each
        || getComputedStyle(each).outlineStyle === 'none'; })
    .map(each => each.outerHTML)"""


@pytest.fixture(scope="module")
def web(local_cluster: LocalCluster) -> Iterator[WebServer]:
    server = WebServer(local_cluster)
    load = Load(local_cluster, threads=1)
    with local_cluster.client() as client:
        open_bank(client)
    server.prepare()
    server.manage("shell", "-c", "from benchmarks.history import fill; fill(nodes=3, days=0.1)")
    load.start()
    try:
        server.start()
        server.start_worker()
        server.start_beat()
        yield server
    finally:
        load.stop()
        server.stop()


@pytest.fixture
def window(web: WebServer, browser: Browser, request: pytest.FixtureRequest) -> Iterator[Window]:
    opened = Window(browser, web.address, *getattr(request, "param", (1440, "light")))
    with closing(opened.context):
        opened.log_in(web.password)
        yield opened
        assert (opened.errors, opened.external_urls) == ([], [])


def menu(page: Page) -> list[str]:
    return page.locator("#nav-sidebar-apps a").evaluate_all("links => links.map(link => link.getAttribute('href'))")


def tab_to(page: Page, selector: str, key: str = "Tab") -> None:
    for _ in range(100):
        if page.evaluate("selector => document.activeElement.matches(selector)", selector):
            return
        page.keyboard.press(key)
    pytest.fail(f"the keyboard does not reach {selector} on {page.url}")


@pytest.mark.long
@pytest.mark.parametrize("window", [(1440, "light"), (390, "dark")], indirect=True, ids=str)
def test_every_page_fits_the_window_and_all_its_controls_take_the_focus_visibly(window: Window) -> None:
    page = window.page
    paths = menu(window.page)
    problems = {}
    assert len(paths) >= 15
    for path in [*paths, *SUBPAGES]:
        window.open(path)
        for _ in window.themes():
            window.screenshot("menu" + path.removeprefix("/admin").replace("/", "-").rstrip("-"))
        page.keyboard.press("Tab")
        if menu(page):
            tab_to(page, ".tx-skip", "Shift+Tab")
            page.keyboard.press("Enter")
            assert page.evaluate("document.activeElement.id") == "content", f"{path} has no link that skips the menu"
        for theme in window.themes():
            found = [window.overflow(), window.empty_boxes(), window.clipped_texts(), page.evaluate(MOUSE_ONLY)]
            if any(found):
                problems[path, theme] = found
    assert problems == {}


@pytest.mark.long
@pytest.mark.parametrize("window", [(1440, "light"), (390, "dark")], indirect=True, ids=str)
def test_the_keyboard_reaches_every_entry_of_the_menu(window: Window) -> None:
    page = window.page
    paths = menu(window.page)
    if window.width < 1000:
        tab_to(page, "[aria-label='Show or hide the menu']")
        page.keyboard.press("Enter")
        expect(page.locator("#nav-sidebar")).to_be_visible()
        tab_to(page, ".tx-skip", "Shift+Tab")
    for path in paths:
        tab_to(page, f"#nav-sidebar-apps a[href='{path}']")
    page.keyboard.press("Enter")
    page.wait_for_url(f"**{paths[-1]}")


@pytest.mark.long
def test_a_refresh_keeps_the_focus(window: Window) -> None:
    link = window.page.locator("#live .tx-groups a").nth(2)
    link.evaluate("link => { link.focus(); link.dataset.old = 'yes'; }")
    expect(link).not_to_have_attribute("data-old", "yes")
    expect(link).to_be_focused()


@pytest.mark.long
def test_nodes_show_their_load_and_a_click_on_a_chart_opens_that_minute(window: Window) -> None:
    page = window.page
    for name, unit in (("Latency p50", "ms"), ("Latency p99", "ms"), ("CPU", "%"), ("Memory", "MiB")):
        expect(page.locator(".tx-nodes .tx-facts > div", has_text=name).filter(has_text=unit).first).to_be_visible()
    window.open("/admin/cluster/nodes/")
    expect(page.locator(".tx-nodes")).to_contain_text("MiB")
    window.open("/admin/history/?span=15m")
    expect(page.locator("#chart-aborts .u-legend")).to_contain_text("constraint")  # The worker has recorded this.
    page.locator("#chart-health").scroll_into_view_if_needed()
    expect(page.locator("#chart-health canvas")).to_be_visible()
    chart = page.locator("#chart-commits .u-over")
    chart.click(position={"x": chart.evaluate("chart => chart.clientWidth") - 1, "y": 20})
    page.wait_for_url("**/history/minute/?at=*")
    expect(page.locator(".tx-groups")).to_contain_text("leader")


@pytest.mark.long
def test_a_balance_changed_by_hand_leads_from_the_verdict_to_its_transaction(window: Window, client) -> None:
    page = window.page
    manual_sql = "UPDATE accounts SET balance = balance + 500 WHERE id = 3"
    window.open(f"{INVARIANTS}add/")
    page.fill("#id_name", "total-balance")
    page.fill("#id_query", "SELECT sum(balance) FROM accounts")
    page.fill("#id_expected", str(ACCOUNTS * 1_000_000))
    page.click("[name=_save]")
    page.wait_for_url(f"**{INVARIANTS}")
    culprit = client.execute_many([(manual_sql, [])]).id
    began = time.monotonic()
    window.open("/admin/cluster/")
    page.get_by_role("link", name="Open Invariants").click()
    eventually(lambda: culprit in page.request.get(INVARIANTS).text(), "the transaction was not named")
    print(f"the transaction was named after {time.monotonic() - began:.0f} s")
    window.open(INVARIANTS)
    window.screenshot("invariant-broken")
    page.get_by_role("link", name=culprit).click()
    expect(page.locator(".tx-sql")).to_have_text(manual_sql)
    page.locator("#nav-sidebar-apps a", has_text="Alerts").click()
    page.locator("#content a", has_text="total-balance").first.click()
    expect(page.locator(f"#content a[href='{INVARIANTS}']").first).to_be_visible()
