"""Fixtures for fake nodes and for blocking and async clients, all closed after the test."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from nodes.client import Cluster, aio
from nodes.client.aio.streams import Loop
from nodes.client.surroundings import Surroundings
from nodes.client.threads import Threads
from tests.client.blocks import play_blocks
from tests.client.fake_node import SECRET, FakeNode


class Still(Surroundings):
    """Uses the real clock and no randomness. A sleep is recorded and advances the clock without waiting."""

    def __init__(self, sleeps: list[float]) -> None:
        super().__init__()
        self.sleeps = sleeps

    def now(self) -> float:
        return time.monotonic() + sum(self.sleeps)

    async def sleep(self, seconds: float) -> None:
        self.sleeps.append(seconds)

    def chance(self) -> float:
        return 0.0


class StillThreads(Still, Threads):
    """Serves the blocking client."""


class StillLoop(Still, Loop):
    """Serves the async client."""


class Awaited:
    """Runs an async client on a loop in its own thread, and offers each method as a blocking call."""

    def __init__(self, addresses: str, options: dict[str, Any]) -> None:
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._thread.start()
        self.cluster = aio.Cluster.connect(addresses, **options)

    def on_behalf_of(self, user: int) -> Awaited:
        other = object.__new__(Awaited)
        other._loop, other.cluster = self._loop, self.cluster.on_behalf_of(user)
        return other

    def __getattr__(self, name: str) -> Callable[..., Any]:
        def call(*args: Any, **kwargs: Any) -> Any:
            coroutine = getattr(self.cluster, name)(*args, **kwargs)
            return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result(60)

        return call

    def __enter__(self) -> Awaited:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def end(self) -> None:
        self.close()
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()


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
        options = {"timeout": 5.0, "secret": SECRET, "surroundings": own, **options}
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
