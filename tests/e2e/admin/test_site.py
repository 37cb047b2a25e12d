"""`make site` builds the documentation without a warning, and a browser can use it."""

from __future__ import annotations

import subprocess
import threading
from collections.abc import Iterator
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer

import pytest
from playwright.sync_api import Browser, expect

from tests.support.cluster import ROOT


@pytest.fixture
def site() -> Iterator[str]:
    subprocess.run(["make", "site"], cwd=ROOT, check=True)
    handler = partial(SimpleHTTPRequestHandler, directory=ROOT / "build" / "site")
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}/"
        server.shutdown()


@pytest.mark.long
def test_the_site_has_the_api_and_a_search_and_loads_nothing_from_elsewhere(browser: Browser, site: str) -> None:
    with browser.new_page() as page:
        requested: list[str] = []
        page.on("request", lambda request: requested.append(request.url))
        page.goto(f"{site}reference/python-api.html")
        expect(page.locator('[id="txstore.Cluster.query"]')).to_be_visible()
        page.get_by_role("button", name="Search").first.click()
        page.get_by_placeholder("Search").fill("lost majority")
        expect(page.locator('li a[href*="how-to/lost-majority.html"]', has=page.locator("mark")).first).to_be_visible()
    assert [url for url in requested if url.startswith("http") and not url.startswith(site)] == []
