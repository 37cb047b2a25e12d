"""Sets the wall clocks of one node or all by hours, ahead and back, while the store serves (libfaketime)."""

from __future__ import annotations

import socket
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

from tests.support import bank
from tests.support.clocks import ClockedCluster, faketime_environment, set_clock
from tests.support.cluster import LONG_ELECTION_TIMEOUT, serving
from tests.support.waiting import TIMEOUT_MS, TIMEOUT_S, eventually
from tests.support.web import WebServer
from txstore.client import Cluster
from txstore.errors import SnapshotTooOld
from txstore.protocol.requests import Reply, Request, Statement

RETRY_FOR_S = 3.0  # long enough for six advances of the watermarks


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ClockedCluster]:
    with serving(ClockedCluster(tmp_path, constants={"watermark_every_ms": 500, **LONG_ELECTION_TIMEOUT})) as cluster:
        with cluster.client() as client:
            bank.create(client, cluster.shards)
        yield cluster


def pay(cluster: ClockedCluster, client: Cluster, key: str) -> Reply:
    rows = sorted(bank.counter_ids(cluster.shards).values())[:2]
    statements = [Statement(bank.INCREMENT, [row], 1) for row in rows]
    return client.submit(Request(statements, TIMEOUT_MS, key=key))


@pytest.mark.system
def test_a_payment_happens_once_under_its_key_however_clocks_are_set(cluster: ClockedCluster) -> None:
    key = str(uuid4())
    with cluster.client() as client:
        first = pay(cluster, client, key)

        def check_retries() -> None:
            until = time.monotonic() + RETRY_FOR_S
            while time.monotonic() < until:
                pay(cluster, client, str(uuid4()))  # so that there is something to forget
                again = pay(cluster, client, key)
                assert (again.repeated, again.id) == (True, first.id)

        for hours, nodes in ((2, ()), (-1, ()), (30, (1,)), (30, (2,)), (0, ())):
            cluster.set_clocks(hours, *nodes)
            check_retries()
        cluster.set_clocks(5)
        cluster.kill(*cluster.node_ids)
        check_retries()


@pytest.mark.long
def test_a_relative_as_of_keeps_advancing_after_the_clocks_are_set_back(cluster: ClockedCluster) -> None:
    with cluster.client() as client:
        cluster.set_clocks(-1)
        assert cluster.clock_jumps(1) == ["by -3,600.0 s"]
        row = min(bank.counter_ids(cluster.shards).values())
        now = client.execute(bank.INCREMENT, [row]).rows
        eventually(lambda: _five_seconds_ago(client, row) == now, "the past stands still")


def _five_seconds_ago(client: Cluster, row: int) -> list[list[Any]]:
    with suppress(SnapshotTooOld):  # the table did not exist yet
        return client.query("SELECT value FROM counters WHERE id = $1", [row], as_of="-5s")[:]
    return []


@pytest.mark.long
def test_incomplete_requests_still_time_out_after_the_clock_is_set_back(cluster: ClockedCluster) -> None:
    clock = cluster.directory / "clock"
    web = WebServer(cluster, TXSTORE_WEB_READ_S="1", **faketime_environment(clock))
    web.start()
    try:
        set_clock(clock, -1)
        time.sleep(2)  # by then the server has read the new offset
        host, _, port = web.address.partition(":")
        with socket.create_connection((host, int(port)), timeout=TIMEOUT_S) as sock:
            sock.sendall(b"POST /api/v1/transactions HTTP/1.1\r\n")
            assert b"did not arrive within 1 s" in sock.recv(10_000)
    finally:
        web.stop()
