"""Defines the driver's access to time, randomness, threads, the journal and the network.

A real node passes `RealWorld` to the driver, and the simulator passes its own (tests/sim/world.py).
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, Protocol

from nodes.core.engine import Store
from nodes.core.membership import Roster
from nodes.core.work import Work
from nodes.postgres.work import WarmUp
from nodes.workers.nursery import Nursery
from nodes.workers.pool import Helpers
from nodes.workers.tasks import Task
from txstore.errors import StoreError

WARM_UP_MS = 60_000


class World(Protocol):
    rng: random.Random

    def clock_ms(self) -> int:
        """Returns this node's wall-clock time."""

    def clock_us(self) -> int:
        """Returns the same time in microseconds, for traces."""

    def steady_ms(self) -> int:
        """Returns monotonic time, which nobody can set and which keeps running while this process is stopped."""

    def call_soon(self, then: Callable[[], None]) -> None:
        """Calls `then` at the end of this turn of the loop."""

    def in_thread(self, job: Callable[[], Any], then: Callable[[Any, BaseException | None], None]) -> None:
        """Runs `job` in another thread, and calls `then(result, error)` on the loop."""

    def work(
        self,
        store: Store | None,
        work: Work,
        user: int,
        timeout_ms: int,
        then: Callable[[Any, StoreError | None], None],
    ) -> Callable[[], None]:
        """Runs `work` in a helper process, on `store` if one is given (see `Host.work`)."""


class JournalWriter(Protocol):
    """The driver writes to the journal through this interface. The node calls its `on_durable(ticket)`."""

    durable: int

    @property
    def segment(self) -> int: ...

    def release(self, first: int) -> None: ...

    def append(self, records: list[bytes]) -> None: ...

    def submit(self) -> int: ...


class Network(Protocol):
    """The driver sends through this interface: one list of (target code, message) per peer and turn."""

    @property
    def is_upgraded(self) -> bool:
        """Returns whether all nodes have bound themselves to this version (nodes/core/upgrade.py)."""

    def send(self, peer: int, items: list[tuple[int, Any]]) -> None: ...

    def flush(self) -> None: ...

    def is_connected(self, peer: int) -> bool: ...

    def on_roster(self, roster: Roster) -> None:
        """Reports that nodes have joined or were removed."""


class RealWorld:
    """Provides the event loop, the system's clocks and randomness, helpers, and two threads for store transfers."""

    def __init__(self, loop: asyncio.AbstractEventLoop, nursery: Nursery) -> None:
        self.rng = random.Random()
        self._loop = loop
        self._threads = ThreadPoolExecutor(max_workers=2, thread_name_prefix="stores")
        self.helpers = Helpers(nursery, loop)
        self.work(None, WarmUp(), 0, WARM_UP_MS, lambda found, error: None)

    def clock_ms(self) -> int:
        return time.time_ns() // 1_000_000

    def clock_us(self) -> int:
        return time.time_ns() // 1_000

    def steady_ms(self) -> int:
        return time.monotonic_ns() // 1_000_000

    def call_soon(self, then: Callable[[], None]) -> None:
        self._loop.call_soon(then)

    def in_thread(self, job: Callable[[], Any], then: Callable[[Any, BaseException | None], None]) -> None:
        def done(future: Future[Any]) -> None:
            error = future.exception()
            result = None if error is not None else future.result()
            with contextlib.suppress(RuntimeError):  # The loop is closed: nobody waits for it any more.
                self._loop.call_soon_threadsafe(then, result, error)

        self._threads.submit(job).add_done_callback(done)

    def work(
        self,
        store: Store | None,
        work: Work,
        user: int,
        timeout_ms: int,
        then: Callable[[Any, StoreError | None], None],
    ) -> Callable[[], None]:
        task = Task("" if store is None else str(store.path), work)  # type: ignore[arg-type]
        return self.helpers.ask(task, work.answer, user, timeout_ms / 1000, then)

    def close(self) -> None:
        self.helpers.close()
        self._threads.shutdown(wait=False, cancel_futures=True)
