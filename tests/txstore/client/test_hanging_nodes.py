"""A node that hangs at any step cannot hold a call beyond its timeout. Both clients run over real sockets."""

from __future__ import annotations

import socket
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from tests.support.certificates import SECRET
from tests.txstore.client.environments import BlockingAdapter
from tests.txstore.client.fake_node import (
    FakeNode,
    closes,
    closes_within_id,
    half_a_hello,
    half_response,
    hangs,
    silent,
    silent_after_id,
    stopped,
    trickles,
    txn_id,
    unrelated_responses,
)
from txstore.client import Cluster, aio
from txstore.errors import StoreError
from txstore.protocol.requests import Request, Statement

# the grace allows for a busy machine; test_deadlines.py has none
TIMEOUT_S = 0.5
GRACE_S = 1.0
HANDSHAKE_FAULTS: list[Any] = [hangs, half_a_hello, closes, trickles]
REQUEST_FAULTS: list[Any] = [silent, stopped, silent_after_id, half_response, closes_within_id, unrelated_responses]


def no_answer(lookup: object) -> None:
    """Leaves the request about the status unanswered."""


@pytest.fixture
def connect(client_kind: str) -> Iterator[Callable[[str], Any]]:
    """Returns a factory for clients that use the real clock."""
    clients: list[Any] = []

    def make(addresses: str) -> Any:
        options = {"secret": SECRET, "timeout": TIMEOUT_S}
        blocking = client_kind == "blocking"
        clients.append(Cluster.connect(addresses, **options) if blocking else BlockingAdapter(addresses, options))
        return clients[-1]

    yield make
    for each in clients:
        each.end() if isinstance(each, BlockingAdapter) else each.close()


def assert_calls_end_in_time(cluster: Any) -> None:
    """Makes every kind of call concurrently, and asserts that each fails in time."""

    def time_call(call: Callable[[], Any]) -> float:
        started = time.monotonic()
        with pytest.raises(StoreError):
            call()
        return time.monotonic() - started

    request = Request([Statement("UPDATE")], round(TIMEOUT_S * 1000))
    calls: list[Callable[[], Any]] = [
        lambda: cluster.submit(request),
        lambda: cluster.execute("UPDATE $1", ["x" * (3 << 20)]),
        lambda: cluster.query("SELECT 1"),
        lambda: cluster.txn_status(txn_id(1)),
        lambda: cluster.fence(txn_id(1)),
    ]
    with ThreadPoolExecutor(len(calls)) as threads:
        durations = list(threads.map(time_call, calls))
    assert max(durations) < TIMEOUT_S + GRACE_S, durations


def addresses_of(*nodes: FakeNode) -> str:
    return ",".join("{}:{}".format(*each.address) for each in nodes)


@pytest.mark.alone
@pytest.mark.parametrize("greet", HANDSHAKE_FAULTS)
def test_calls_end_in_time_if_no_node_greets(
    node: Callable[..., FakeNode], connect: Callable[[str], Any], greet: Any
) -> None:
    assert_calls_end_in_time(connect(addresses_of(node(1, greet=greet), node(2, greet=greet))))


@pytest.mark.alone
@pytest.mark.parametrize("step", REQUEST_FAULTS)
def test_calls_end_in_time_if_no_node_answers(
    node: Callable[..., FakeNode], connect: Callable[[str], Any], step: Any
) -> None:
    assert_calls_end_in_time(
        connect(addresses_of(node(1, step, txn_status=no_answer), node(2, step, txn_status=no_answer)))
    )


@pytest.mark.alone
def test_calls_end_in_time_if_connecting_hangs(connect: Callable[[str], Any]) -> None:
    """The listen backlog is full, so connecting hangs as it does when a host drops packets."""
    with socket.create_server(("127.0.0.1", 0), backlog=0) as full:
        waiting = [socket.socket() for _ in range(3)]
        try:
            for each in waiting:
                each.setblocking(False)
                each.connect_ex(full.getsockname())
            assert_calls_end_in_time(connect("{}:{}".format(*full.getsockname())))
        finally:
            for each in waiting:
                each.close()


@pytest.mark.alone
def test_calls_end_in_time_if_name_resolution_hangs(
    connect: Callable[[str], Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    look_up = socket.getaddrinfo
    released = threading.Event()

    def slow(host: Any, *args: Any, **options: Any) -> Any:
        if host == "slow.example":
            released.wait(30)
        return look_up("127.0.0.1", *args, **options)

    monkeypatch.setattr(socket, "getaddrinfo", slow)
    try:
        assert_calls_end_in_time(connect("slow.example:7101"))
    finally:
        released.set()


def test_both_clients_have_the_same_methods() -> None:
    def names(cls: type) -> set[str]:
        return {name for name in dir(cls) if not name.startswith("_")}

    assert names(Cluster) == names(aio.AsyncCluster)
