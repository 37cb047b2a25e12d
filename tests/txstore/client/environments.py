"""Runs the blocking client and the asyncio client without real pauses."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable
from typing import Any

from tests.support.waiting import TIMEOUT_S
from txstore.client import aio
from txstore.client.aio import AsyncioEnvironment
from txstore.client.environment import ClientEnvironment, Socket


class NoSleepEnvironment(ClientEnvironment):
    """Uses the real clock and no randomness. A sleep is recorded and advances the clock without waiting."""

    def __init__(self, sleeps: list[float]) -> None:
        super().__init__()
        self.sleeps = sleeps

    def now(self) -> float:
        return time.monotonic() + sum(self.sleeps)

    async def sleep(self, seconds: float) -> None:
        self.sleeps.append(seconds)

    def random(self) -> float:
        return 0.0


class NoSleepAsyncio(NoSleepEnvironment, AsyncioEnvironment):
    """Serves the async client."""


class UntimedSocket:
    """Waits as long as a test may, whatever time the client has left."""

    def __init__(self, socket: Socket) -> None:
        self._socket = socket

    async def receive(self, seconds: float, min_bytes: int = 1) -> bytes:
        return await self._socket.receive(TIMEOUT_S)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._socket, name)


class BlockingAdapter:
    """Runs an async client on a loop in its own thread, and offers each method as a blocking call."""

    def __init__(self, addresses: str, options: dict[str, Any]) -> None:
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._thread.start()
        self.cluster = aio.AsyncCluster.connect(addresses, **options)

    def on_behalf_of(self, user: int) -> BlockingAdapter:
        return self._wrap(self.cluster.on_behalf_of(user))

    def for_session(self, number: int) -> BlockingAdapter:
        return self._wrap(self.cluster.for_session(number))

    def _wrap(self, cluster: aio.AsyncCluster) -> BlockingAdapter:
        other = object.__new__(BlockingAdapter)
        other._loop = self._loop
        other.cluster = cluster
        return other

    def __getattr__(self, name: str) -> Callable[..., Any]:
        def call(*args: Any, **kwargs: Any) -> Any:
            coroutine = getattr(self.cluster, name)(*args, **kwargs)
            return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result(60)

        return call

    def __enter__(self) -> BlockingAdapter:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def end(self) -> None:
        self.close()
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()
