"""Fixtures for fake nodes and for blocking and async clients, all closed after the test."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest

from tests.client.blocks import play_blocks
from tests.client.environments import Awaited, Still, StillLoop, UntimedSocket
from tests.client.fake_node import SECRET, FakeNode
from tests.support.waiting import TIMEOUT_S
from txstore.client import Cluster
from txstore.client.surroundings import Address
from txstore.client.threads import Threads


class StillThreads(Still, Threads):
    """Serves the blocking client."""


@pytest.fixture(params=["blocking", "awaited"])
def form(request: pytest.FixtureRequest) -> str:
    """Runs each client test with the blocking and with the async client."""
    return str(request.param)


@pytest.fixture
def surroundings(form: str) -> Still:
    return (StillThreads if form == "blocking" else StillLoop)([])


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
def client(form: str, surroundings: Still) -> Iterator[Callable[..., Any]]:
    """Returns a factory for clients. A client starts with the first node that it is given."""
    clients: list[Cluster | Awaited] = []

    def make(*nodes: FakeNode, **options: Any) -> Cluster | Awaited:
        addresses = ",".join(f"{host}:{port}" for host, port in (each.address for each in nodes))
        own = type(surroundings)(surroundings.sleeps)
        options = {"timeout": 5.0, "connect_timeout": TIMEOUT_S, "secret": SECRET, "surroundings": own, **options}
        if form == "blocking":
            clients.append(Cluster.connect(addresses, **options))
        else:
            clients.append(Awaited(addresses, options))
        return clients[-1]

    yield make
    for each in clients:
        each.end() if isinstance(each, Awaited) else each.close()


@pytest.fixture
def play(form: str, surroundings: Still) -> Callable[..., Any]:
    """Returns a function of (nodes, scene) that runs an async scene with the current form of the client."""
    return lambda nodes, scene: play_blocks(form, surroundings, nodes, scene)


@pytest.fixture
def no_latency(surroundings: Still, monkeypatch: pytest.MonkeyPatch) -> None:
    """Lets time pass only in the client's pauses, so that no deadline falls within an attempt. Nodes must answer."""
    real_dial = type(surroundings).dial

    async def dial(self: Still, address: Address, seconds: float) -> UntimedSocket:
        return UntimedSocket(await real_dial(self, address, TIMEOUT_S))

    monkeypatch.setattr(type(surroundings), "dial", dial)
    monkeypatch.setattr(Still, "now", lambda self: sum(self.sleeps))
