"""Uses the tables, the console and the connections in Chromium, while the nodes fail one after the other."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from contextlib import closing

import pytest
from playwright.sync_api import Browser, expect

from tests.support.browser import Window
from tests.support.sql_server import SqlServer, serve_sql
from tests.support.web import WebServer

TABLE = """CREATE TABLE shop_model{0} (id BIGINT PRIMARY KEY, title{0} VARCHAR(80) NOT NULL UNIQUE,
    parent BIGINT REFERENCES shop_model0, created TIMESTAMPTZ DEFAULT now(), data JSONB);"""


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SqlServer]:
    with serve_sql(tmp_path_factory.mktemp("sql"), restart_s=None) as started:
        with started.connect() as connection:
            for first in range(0, 120, 20):
                connection.execute("".join(map(TABLE.format, range(first, first + 20))))
            connection.execute("INSERT INTO shop_model0 SELECT n, md5(n::text) FROM generate_series(1, 3000) n")
        yield started


@pytest.fixture(scope="module")
def window(server: SqlServer, browser: Browser) -> Iterator[Window]:
    """The web server also knows a SQL server that hangs."""
    with socket.create_server(("127.0.0.1", 0)) as hung:
        urls = [f"postgresql://127.0.0.1:{port}" for port in (hung.getsockname()[1], server.port)]
        web = WebServer(server.cluster, TXSTORE_SERVERS=",".join(urls))
        web.start()
        opened = Window(browser, web.address, 1440, "light")
        with closing(opened.context):
            opened.log_in(web.password)
            yield opened
        web.stop()


def test_a_search_leads_to_a_table_and_from_there_to_the_console(window: Window) -> None:
    page = window.page
    window.open("/admin/tables/?by=rows")
    expect(page.locator("#live tbody tr").first).to_contain_text("3,000")
    expect(page.locator("#live tbody")).not_to_contain_text("\N{EN DASH}")
    window.check_layout("tables")
    page.locator("#content [name=q]").fill("title0")
    page.keyboard.press("Enter")
    expect(page.locator("#live tbody tr")).to_have_count(1)
    page.get_by_role("link", name="shop_model0").click()
    expect(page.locator(".tx-rows tbody tr")).to_have_count(20)
    expect(page.get_by_text("It has 3,000 rows")).to_be_visible()
    window.check_layout("table")
    page.get_by_role("link", name="Query in the console").click()
    page.get_by_role("button", name="Run").click()
    expect(page.locator(".tx-rows tbody tr")).to_have_count(200)
    window.check_layout("console")
    page.fill("#sql", "SELECT id,\n  titel0 FROM shop_model0")
    page.keyboard.press("Control+Enter")
    expect(page.locator("mark")).to_have_text("titel0")
    window.check_layout("console-error")
    page.fill("#sql", "UPDATE shop_model0 SET parent = 1 WHERE title0 = md5('7') RETURNING id")
    page.get_by_role("button", name="Run").click()
    page.get_by_role("link", name="Show the transaction").click()
    expect(page.locator(".tx-plan")).to_contain_text("by index shop_model0_title0_key")
    window.check_layout("plan")
    assert (window.errors, window.external_urls) == ([], [])


def test_a_double_click_and_a_reload_make_one_token_and_it_is_shown(window: Window) -> None:
    page = window.page
    window.open("/admin/knox/authtoken/")
    tokens = page.locator("#result_list tbody tr")
    before = tokens.count()
    window.open("/admin/knox/authtoken/add/?user=1")
    page.locator("[name=_save]").dblclick(delay=20)
    expect(page.locator("#token")).to_be_visible()
    page.reload()
    expect(page.get_by_text("This form was sent before")).to_be_visible()
    window.check_layout("sent-before")
    window.open("/admin/knox/authtoken/")
    expect(tokens).to_have_count(before + 1)


@pytest.mark.long
def test_good_news_expires_when_the_web_server_hangs(window: Window) -> None:
    window.open("/admin/auth/user/")
    banner = window.page.locator("#availability")
    expect(banner).to_have_attribute("data-state", "all")
    window.page.evaluate("() => { window.fetch = () => new Promise(() => {}); }")
    expect(banner).to_contain_text("The last answer is too old")


@pytest.mark.long
def test_the_banner_follows_the_nodes_and_connections_need_no_majority(window: Window, server: SqlServer) -> None:
    page = window.page
    banner = window.page.locator("#availability")
    with closing(server.connect(application_name="shop")) as holder, closing(server.connect(application_name="psql")):
        holder.execute("BEGIN; DELETE FROM shop_model1 WHERE id = 1")
        window.open("/admin/connections/")
        expect(page.get_by_text("This server does not answer")).to_be_visible()
        server.cluster.kill(3)
        expect(banner).to_contain_text("tolerates no further failure. n3 did not answer")
        window.check_layout("connections")
        server.cluster.kill(2)
        expect(banner).to_contain_text("The store does not serve. n2 and n3 did not answer")
        page.get_by_label(f"End the connection {holder.info.backend_pid}").click()
        expect(banner).to_have_attribute("data-state", "not-at-all")
        window.check_layout("connection-end")
        page.get_by_role("button", name="End the connection").click()
        expect(page.get_by_text("was ended")).to_be_visible()
    window.open("/admin/tables/")
    expect(page.locator("#live .tx-alarm")).to_be_visible()
    window.check_layout("tables-down")
    window.open("/admin/console/?sql=DELETE FROM shop_model1")
    page.get_by_role("button", name="Run").click()
    expect(page.locator(".tx-alarm")).to_be_visible()
    window.check_layout("console-down")
