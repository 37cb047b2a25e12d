"""The dashboard names what slows a real cluster down, and has no advice otherwise."""

from __future__ import annotations

import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from playwright.sync_api import Browser, expect

from tests.support.browser import Window
from tests.support.waiting import TIMEOUT_S
from tests.support.web import WebServer
from txstore.client import Cluster

TAKE = "UPDATE stock SET amount = amount - 1 WHERE id = 7"
CLIENTS = 6


@pytest.mark.long
def test_the_dashboard_names_an_idle_blocker_and_a_hot_row(client: Cluster, web: WebServer, browser: Browser) -> None:
    client.execute("CREATE TABLE stock (id BIGINT PRIMARY KEY, amount BIGINT)")
    client.execute("INSERT INTO stock SELECT generate_series(1, 321), 0")
    web.start_worker()
    web.start_beat()
    window = Window(browser, web.address, 1440, "light")
    window.log_in(web.password)
    advice = window.page.locator(".tx-suggestion")
    expect(advice).to_have_count(0)

    with ThreadPoolExecutor() as threads, client.transaction(TIMEOUT_S) as holder:
        holder.execute(TAKE)
        threads.submit(client.execute, TAKE, timeout=TIMEOUT_S)
        expect(advice).to_contain_text("An idle transaction blocks another one")
        expect(advice).to_contain_text(TAKE)
        window.screenshot("advice-idle")

    stopping = threading.Event()

    def buy() -> None:
        while not stopping.is_set():
            with client.transaction(TIMEOUT_S) as txn:
                txn.execute(TAKE)
                time.sleep(0.05)

    with ThreadPoolExecutor(CLIENTS) as threads:
        for _ in range(CLIENTS):
            threads.submit(buy)
        try:
            expect(advice).to_contain_text("queue for the row (id) = (7) of stock")
            expect(window.page.locator("#latency .u-over")).to_be_visible()
            window.screenshot("advice-hot-row")
        finally:
            stopping.set()
    expect(advice).to_have_count(0)
    window.open("/admin/tables/")
    expect(window.page.locator("tr", has_text="stock")).to_contain_text("321")
    assert window.errors == []
