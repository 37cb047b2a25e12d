"""Fixtures for fake nodes and for blocking and async clients, all closed after the test."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest

from tests.support.certificates import SECRET
from tests.support.waiting import TIMEOUT_S
from tests.txstore.client.adapters import run_with_client
from tests.txstore.client.environments import BlockingAdapter, NoSleepAsyncio, NoSleepEnvironment, UntimedSocket
from tests.txstore.client.fake_node import FakeNode
from txstore.client import Cluster
from txstore.client.environment import Address
from txstore.client.threads import BlockingEnvironment


class NoSleepBlocking(NoSleepEnvironment, BlockingEnvironment):
    """Serves the blocking client."""


@pytest.fixture(params=["blocking", "awaited"])
def client_kind(request: pytest.FixtureRequest) -> str:
    """Runs each client test with the blocking and with the async client."""
    return str(request.param)


@pytest.fixture
def env(client_kind: str) -> NoSleepEnvironment:
    return (NoSleepBlocking if client_kind == "blocking" else NoSleepAsyncio)([])


@pytest.fixture
def node() -> Iterator[Callable[..., FakeNode]]:
    """Returns a factory for scripted nodes, which are killed after the test."""
    nodes: list[FakeNode] = []

    def make(number: int, *script: object, **options: object) -> FakeNode:
        nodes.append(FakeNode(number, *script, **options))  # type: ignore[arg-type]
        return nodes[-1]

    yield make
    for each in nodes:
        each.kill()


@pytest.fixture
def client(client_kind: str, env: NoSleepEnvironment) -> Iterator[Callable[..., Any]]:
    """Returns a factory for clients. A client starts with the first node that it is given."""
    clients: list[Cluster | BlockingAdapter] = []

    def make(*nodes: FakeNode, **options: Any) -> Cluster | BlockingAdapter:
        addresses = ",".join(f"{host}:{port}" for host, port in (each.address for each in nodes))
        client_env = type(env)(env.sleeps)
        options = {"timeout": 5.0, "connect_timeout": TIMEOUT_S, "secret": SECRET, "env": client_env, **options}
        if client_kind == "blocking":
            clients.append(Cluster.connect(addresses, **options))
        else:
            clients.append(BlockingAdapter(addresses, options))
        return clients[-1]

    yield make
    for each in clients:
        each.end() if isinstance(each, BlockingAdapter) else each.close()


@pytest.fixture
def run_scenario(client_kind: str, env: NoSleepEnvironment) -> Callable[..., Any]:
    """Returns a function of (nodes, scenario) that runs an async scenario with the current form of the client."""
    return lambda nodes, scenario: run_with_client(client_kind, env, nodes, scenario)


@pytest.fixture
def no_latency(env: NoSleepEnvironment, monkeypatch: pytest.MonkeyPatch) -> None:
    """Lets time pass only in the client's pauses, so that no deadline falls within an attempt. Nodes must answer."""
    real_dial = type(env).dial

    async def dial(self: NoSleepEnvironment, address: Address, seconds: float) -> UntimedSocket:
        return UntimedSocket(await real_dial(self, address, TIMEOUT_S))

    monkeypatch.setattr(type(env), "dial", dial)
    monkeypatch.setattr(NoSleepEnvironment, "now", lambda self: sum(self.sleeps))
