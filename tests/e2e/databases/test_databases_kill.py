"""The web server is killed while money moves between registered databases: each transfer happens once, or never."""

from __future__ import annotations

import http.client
import os
import signal
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from uuid import uuid4

import pytest

from tests.support.cluster import LocalCluster
from tests.support.registered import Site, add, send
from tests.support.waiting import TIMEOUT_S, eventually
from tests.support.web import WebServer

pytestmark = pytest.mark.long

CALLERS, KILLS = 6, 3
BALANCE = 100  # of each account


@pytest.fixture
def site(local_cluster: LocalCluster) -> Iterator[Site]:
    web = WebServer(local_cluster)
    web.start()
    site = Site(web)
    try:
        yield site
    finally:
        site.end()
        web.stop()


def transfer(site: Site, account: int) -> int:
    """Retries with one key until the outcome is known. Returns the amount moved, or 0 if recovery aborted it."""
    key, until = str(uuid4()), time.monotonic() + TIMEOUT_S
    while time.monotonic() < until:
        try:
            answer = send(site.doors["alice"], add(-1, account, "billing"), add(1, account, "shipping"), key=key)
        except (OSError, http.client.HTTPException):
            time.sleep(0.1)
            continue
        if answer.status == 200:
            return 1
        if answer.body["code"] == "aborted":
            return 0
        assert answer.status in (409, 503, 504), answer
        time.sleep(0.1)
    raise AssertionError("there was no answer in time")


def test_a_killed_web_server_leaves_no_half_transfer_and_repeats_none(site: Site) -> None:
    is_over = False

    def work(account: int) -> int:
        moved = 0
        while not is_over and moved < BALANCE:
            moved += transfer(site, account)
        return moved

    with ThreadPoolExecutor(CALLERS) as threads:
        working = [threads.submit(work, account) for account in range(1, CALLERS + 1)]
        for _ in range(KILLS):
            before = site.balance("billing", 1)
            eventually(lambda before=before: site.balance("billing", 1) <= max(0, before - 10))
            os.kill(site.web.pids()[0], signal.SIGKILL)
            site.web.stop()
            site.web.start()
        is_over = True
        moved = [each.result() for each in working]
    eventually(lambda: site.prepared() == 0)
    assert sum(moved) > 0
    for account, amount in enumerate(moved, 1):
        assert site.balance("billing", account) == BALANCE - amount
        assert site.balance("shipping", account) == BALANCE + amount
