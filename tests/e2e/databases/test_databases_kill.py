"""The web server is killed while money moves between registered databases: each transfer happens once, or never."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from uuid import uuid4

import httpx
import pytest

from tests.support.cluster import LocalCluster
from tests.support.external_databases import DatabaseTestbed, add, send
from tests.support.waiting import TIMEOUT_S, eventually
from tests.support.web import WebServer

pytestmark = pytest.mark.long

CALLERS = 6
KILLS = 3
BALANCE = 100  # of each account


@pytest.fixture
def testbed(local_cluster: LocalCluster) -> Iterator[DatabaseTestbed]:
    web = WebServer(local_cluster)
    web.start()
    testbed = DatabaseTestbed(web)
    try:
        yield testbed
    finally:
        testbed.end()
        web.stop()


def transfer(testbed: DatabaseTestbed, account: int) -> int:
    """Retries with one key until the outcome is known. Returns the amount moved, or 0 if recovery aborted it."""
    key = str(uuid4())
    until = time.monotonic() + TIMEOUT_S
    while time.monotonic() < until:
        try:
            response = send(testbed.apis["alice"], add(-1, account, "billing"), add(1, account, "shipping"), key=key)
        except httpx.TransportError:
            time.sleep(0.1)
            continue
        if response.status == 200:
            return 1
        if response.body["code"] == "aborted":
            return 0
        assert response.status in (409, 503, 504), response
        time.sleep(0.1)
    raise AssertionError("there was no answer in time")


def test_a_killed_web_server_leaves_no_half_transfer_and_repeats_none(testbed: DatabaseTestbed) -> None:
    stopping = False

    def work(account: int) -> int:
        moved = 0
        while not stopping and moved < BALANCE:
            moved += transfer(testbed, account)
        return moved

    with ThreadPoolExecutor(CALLERS) as threads:
        working = [threads.submit(work, account) for account in range(1, CALLERS + 1)]
        for _ in range(KILLS):
            before = testbed.balance("billing", 1)
            eventually(lambda before=before: testbed.balance("billing", 1) <= max(0, before - 10))
            os.kill(testbed.web.pids()[0], signal.SIGKILL)
            testbed.web.stop()
            testbed.web.start()
        stopping = True
        moved = [each.result() for each in working]
    eventually(lambda: testbed.count_prepared() == 0)
    assert sum(moved) > 0
    for account, amount in enumerate(moved, 1):
        assert testbed.balance("billing", account) == BALANCE - amount
        assert testbed.balance("shipping", account) == BALANCE + amount
