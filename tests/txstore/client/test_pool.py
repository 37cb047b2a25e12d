"""Tests the connection pool of both clients: its limits, its queue, idle connections and the choice of node."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from tests.support.certificates import SECRET
from tests.txstore.client.environments import NoSleepEnvironment
from tests.txstore.client.fake_node import FakeConnection, FakeNode, hangs, responds, silent, stopped
from txstore.client import Cluster
from txstore.errors import StoreError, Unavailable

MakeNode = Callable[..., FakeNode]
MakeClient = Callable[..., Any]


class Gate:
    """A step that holds calls in `waiting` and answers them once it is opened."""

    def __init__(self) -> None:
        self.waiting: list[tuple[FakeConnection, Any]] = []
        self._is_open = threading.Event()

    def __call__(self, peer: FakeConnection, call: Any) -> None:
        self.waiting.append((peer, call))
        self._is_open.wait(30)
        responds(peer, call)

    def open(self) -> None:
        self._is_open.set()


@pytest.fixture
def threads() -> Any:
    with ThreadPoolExecutor(32) as pool:
        yield pool


def call_all(threads: ThreadPoolExecutor, cluster: Any, count: int) -> list[Future[Any]]:
    return [threads.submit(cluster.execute, "SELECT $1", [number]) for number in range(count)]


def test_no_node_gets_more_than_max_connections(node: MakeNode, client: MakeClient, threads: Any) -> None:
    gate = Gate()
    n1 = node(1, gate)
    n2 = node(2, gate)
    cluster = client(n1, n2, max_connections=3, timeout=30.0)
    calls = call_all(threads, cluster, 20)
    n1.until(lambda _: len(gate.waiting) == 6)
    gate.open()
    assert sorted(call.result().rows[0][1] for call in calls) == list(range(20))
    assert (n1.connections, n2.connections) == (3, 3)


def test_a_call_that_gets_no_connection_in_time_did_not_happen(
    node: MakeNode, client: MakeClient, threads: Any
) -> None:
    gate = Gate()
    n1 = node(1, gate)
    cluster = client(n1, max_connections=1, timeout=30.0)
    first = threads.submit(cluster.execute, "UPDATE")
    n1.until(lambda _: len(gate.waiting) == 1)
    with pytest.raises(Unavailable, match="max_connections") as caught:
        cluster.execute("UPDATE", timeout=0.2)
    assert caught.value.info.outcome == "did_not_happen"
    gate.open()
    assert first.result().row_count == 1
    assert len(n1.calls) == 1


def test_a_call_that_waits_is_served_when_the_one_before_it_fails(
    node: MakeNode, client: MakeClient, threads: Any
) -> None:
    reached = threading.Event()
    resume = threading.Event()

    def lost(peer: FakeConnection, call: Any) -> None:
        reached.set()
        resume.wait(30)
        peer.end()

    n1 = node(1, lost, responds)
    cluster = client(n1, max_connections=1, timeout=30.0)
    first = threads.submit(cluster.execute, "UPDATE")
    assert reached.wait(30)
    second = threads.submit(cluster.execute, "UPDATE")
    n1.until(lambda _: len(pool_of(cluster)._slots._queue) == 1)
    resume.set()
    assert (first.result().row_count, second.result().row_count) == (1, 1)


def test_calls_are_served_in_order_of_arrival(node: MakeNode, client: MakeClient, threads: Any) -> None:
    gate = Gate()
    n1 = node(1, gate)
    cluster = client(n1, max_connections=1, timeout=30.0)
    queue = pool_of(cluster)._slots._queue
    calls = []
    for number in range(6):
        calls += [threads.submit(cluster.execute, "SELECT $1", [number])]
        n1.until(lambda _, number=number: len(gate.waiting) == 1 and len(queue) == number)
    gate.open()
    assert [call.result().rows[0][1] for call in calls] == list(range(6))
    assert [call.request.statements[0].params for call in n1.calls] == [[number] for number in range(6)]


def test_closing_a_client_refuses_waiting_calls_and_lets_running_calls_finish(
    node: MakeNode, client: MakeClient, threads: Any
) -> None:
    gate = Gate()
    n1 = node(1, gate)
    cluster = client(n1, max_connections=1, timeout=30.0)
    first, second = call_all(threads, cluster, 2)
    n1.until(lambda _: len(gate.waiting) == 1 and len(pool_of(cluster)._slots._queue) == 1)
    cluster.close()
    gate.open()
    ends = [call.exception(30) for call in (first, second)]
    assert sorted(type(end) for end in ends if end is not None) == [Unavailable]
    n1.until(lambda _: n1.open_connections == 0)


def test_a_connection_that_was_idle_for_too_long_is_closed(
    node: MakeNode, client: MakeClient, env: NoSleepEnvironment, threads: Any
) -> None:
    gate = Gate()
    n1 = node(1, gate)
    cluster = client(n1, idle_timeout=6_000.0)
    calls = call_all(threads, cluster, 5)
    n1.until(lambda _: len(gate.waiting) == 5)
    gate.open()
    assert [call.result().row_count for call in calls] == [1] * 5
    env.sleeps.append(5_800.0)
    cluster.execute("SELECT 1")
    assert n1.open_connections == 5
    env.sleeps.append(3_000.0)
    cluster.execute("SELECT 1")
    n1.until(lambda _: n1.open_connections == 1)
    assert n1.connections == 5


def test_connections_are_replaced_when_the_credential_changes(
    node: MakeNode, client: MakeClient, tmp_path: Path
) -> None:
    file = tmp_path / "secret"
    file.write_bytes(SECRET)
    n1 = node(1, responds)
    cluster = client(n1, secret=file)
    for text, connections in ((SECRET, 1), (SECRET + b"\n", 2), (SECRET, 3)):
        file.write_bytes(text)
        for number in range(2):
            assert cluster.execute("SELECT $1", [number]).row_count == 1
        assert n1.connections == connections


@pytest.mark.alone
def test_one_call_a_second_probes_a_failed_node(node: MakeNode, client: MakeClient, env: NoSleepEnvironment) -> None:
    n1 = node(1, greet=hangs)
    n2 = node(2)
    cluster = client(n1, n2, connect_timeout=0.1)

    def tries(calls: int) -> int:
        before = n1.connections
        for _ in range(calls):
            assert cluster.execute("SELECT 1").rows[0][0] == 2
        return n1.connections - before

    assert tries(10) == 1
    env.sleeps.append(1.1)
    assert tries(10) == 1
    n1.greet = None
    env.sleeps.append(1.1)
    assert cluster.execute("SELECT 1").rows[0][0] == 1
    assert {cluster.execute("SELECT 1").rows[0][0] for _ in range(4)} == {1, 2}


@pytest.mark.alone
def test_a_silent_node_is_abandoned_early_and_its_idle_connections_are_distrusted(
    node: MakeNode, client: MakeClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("txstore.client.exchange.PROBE_INTERVAL_S", 0.1)
    n1 = node(1, stopped)
    n2 = node(2)
    cluster = client(n1, n2, timeout=30.0, connect_timeout=0.2)
    assert cluster.query("SELECT 1")[0][0] == 2
    n1.running.set()
    n1.script = [responds]
    assert cluster.query("SELECT 1")[0][0] == 2


@pytest.mark.alone
def test_the_client_waits_for_a_slow_call_while_its_node_answers_pings(
    node: MakeNode, client: MakeClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A connection that still owes an answer is not reused."""
    monkeypatch.setattr("txstore.client.exchange.PROBE_INTERVAL_S", 0.05)
    pings = threading.Semaphore(0)

    def late(peer: FakeConnection, call: Any) -> None:
        def answer() -> None:
            for _ in range(4):
                assert pings.acquire(timeout=30)
            responds(peer, call)

        threading.Thread(target=answer, daemon=True).start()

    n1 = node(1, late)
    n2 = node(2)
    n1.on_status = pings.release
    cluster = client(n1, n2, timeout=30.0)
    assert cluster.query("SELECT 1")[0][0] == 1
    assert n2.connections == 0


@pytest.mark.alone
def test_a_timeout_closes_only_the_connection_of_its_call(node: MakeNode, client: MakeClient, threads: Any) -> None:
    gate = Gate()
    n1 = node(1, gate, gate, silent, responds)
    cluster = client(n1, timeout=30.0)
    calls = call_all(threads, cluster, 2)
    n1.until(lambda _: len(gate.waiting) == 2)
    gate.open()
    assert [call.result().row_count for call in calls] == [1, 1]
    with pytest.raises(StoreError):
        cluster.execute("UPDATE", timeout=0.1)
    n1.until(lambda _: n1.open_connections == 1)
    assert cluster.execute("UPDATE").row_count == 1
    assert n1.connections == 2


@pytest.mark.parametrize(
    "options",
    [
        {"secret": ""},
        {"secret": b""},
        {"timeout": 0},
        {"timeout": -1.0},
        {"timeout": float("nan")},
        {"timeout": float("inf")},
        {"max_connections": 0},
        {"idle_timeout": 0},
        {"connect_timeout": -1},
    ],
)
def test_invalid_options_are_refused_at_once(node: MakeNode, client: MakeClient, options: dict[str, Any]) -> None:
    with pytest.raises(ValueError):
        client(node(1), **options)


def test_an_invalid_timeout_is_refused_before_anything_is_sent(node: MakeNode, client: MakeClient) -> None:
    n1 = node(1)
    cluster = client(n1)
    for timeout in (0, -1, float("nan"), float("inf")):
        for call in (cluster.status, lambda timeout: cluster.execute("SELECT 1", timeout=timeout)):
            with pytest.raises(StoreError, match="nothing was asked") as caught:
                call(timeout=timeout)
            assert caught.value.info.code == "bad_request"
    assert n1.connections == 0
    assert cluster.status(timeout=1e9)["node"] == 1


def pool_of(cluster: Any) -> Any:
    return (cluster._base if isinstance(cluster, Cluster) else cluster.cluster)._pool
