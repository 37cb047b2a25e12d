"""The dashboard names each problem that is planted in the Django shop, and nothing in its healthy traffic."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager

import pytest
from playwright.sync_api import Browser, expect
from psycopg.conninfo import make_conninfo

from tests.support.browser import Window
from tests.support.cluster import ROOT, LocalCluster
from tests.support.processes import die_with_parent
from tests.support.sql_server import SqlServer
from tests.support.waiting import eventually
from tests.support.web import WebServer

DDL = 'CREATE INDEX CONCURRENTLY ON "public"."shop_order" ("state");'
CAUSES = [
    "An idle transaction blocks another one",
    "A row of shop_product is hot",
    "The table shop_order lacks an index on (state)",
    "An N+1 loop repeats a statement 25 times in the view recent_orders",
]


@pytest.fixture(scope="module")
def sql(local_cluster: LocalCluster, web: WebServer) -> Iterator[SqlServer]:
    web.hurry("monitoring.copy_statistics")
    web.start_worker()
    web.start_beat()
    with SqlServer(local_cluster) as server:
        yield server


@contextmanager
def shop(sql: SqlServer, *options: str) -> Iterator[None]:
    command = [sys.executable, "-m", "benchmarks.shop.visit", make_conninfo(**sql.options()), "--orders=1100", *options]
    with subprocess.Popen([*die_with_parent(), *command], cwd=ROOT, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout.readline().startswith("The shop is open")
            yield
        finally:
            process.kill()


@pytest.mark.long
def test_the_healthy_shop_gets_no_advice(
    local_cluster: LocalCluster, sql: SqlServer, web: WebServer, browser: Browser
) -> None:
    local_cluster.is_dirty = True  # other long tests read the statistics, which the nodes keep for five minutes
    window = Window(browser, web.address, 1440, "light")
    window.log_in(web.password)

    def has_run_checkouts() -> bool:
        window.open("/admin/statements/?q=UPDATE+%22shop_product%22")
        calls = window.page.locator("tbody tr td.tx-number:nth-of-type(3)").all_inner_texts()
        return bool(calls) and int(calls[0].replace(",", "")) >= 50

    with shop(sql):
        eventually(has_run_checkouts)
        window.open("/admin/cluster/")
        assert window.page.locator(".tx-suggestion").count() == 0


def test_each_planted_problem_gets_advice(sql: SqlServer, web: WebServer, browser: Browser) -> None:
    """The healthy visitors are there too, so four pieces of advice also show that they get none."""
    with shop(sql, "--plant", "all"):
        window = Window(browser, web.address, 1440, "light")
        window.log_in(web.password)
        advice = window.page.locator(".tx-suggestion")
        expect(advice).to_contain_text(CAUSES)
        expect(advice).to_have_count(len(CAUSES))
        expect(advice.last).to_contain_text("select_related")
        window.screenshot("advice-planted")
        advice.filter(has_text=DDL).get_by_role("link").click()
        expect(advice.locator(".tx-ddl")).to_have_text([DDL])
        window.screenshot("advice-statement")
        with sql.connect() as connection:
            connection.execute(DDL)
        window.page.reload()
        assert (advice.count(), window.errors) == (0, [])
