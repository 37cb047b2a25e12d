"""Implements `Environment` (nodes/environment.py) on the operating system. The simulator has its own implementation."""

from __future__ import annotations

import asyncio
import contextlib
import random
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

from nodes.core.engine import Store
from nodes.core.work import Work, WorkCallback
from nodes.postgres.worker import WarmUp
from nodes.workers.fork_server import ForkServer
from nodes.workers.pool import WorkerPool
from nodes.workers.tasks import WorkerTask

WARM_UP_MS = 60_000  # the timeout of a warm-up, and the pause before a failed one is repeated


class SystemEnvironment:
    """Provides the event loop, the system's clocks and randomness, the worker processes, and two threads for slow work
    on store files, such as syncs, copies and deletions.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, fork_server: ForkServer) -> None:
        self.rng = random.Random()
        self._loop = loop
        self._threads = ThreadPoolExecutor(max_workers=2, thread_name_prefix="stores")
        self.workers = WorkerPool(fork_server, loop)
        self.postgres_build: dict[str, str] | None = None  # for the status; None until the warm-up has ended
        self._warm_up()

    def _warm_up(self) -> None:
        """Has a worker connect to the embedded PostgreSQL, so that the first statement is not slow. The result
        describes PostgreSQL's build: its ICU, its libc and its extensions.
        """
        self.work(None, WarmUp(), 0, WARM_UP_MS, self._on_warm)

    def _on_warm(self, build: Any, error: object) -> None:
        if error is None:
            self.postgres_build = build
        else:
            self._loop.call_later(WARM_UP_MS / 1000, self._warm_up)

    def clock_ms(self) -> int:
        return time.time_ns() // 1_000_000

    def clock_us(self) -> int:
        return time.time_ns() // 1_000

    def monotonic_ms(self) -> int:
        return time.monotonic_ns() // 1_000_000

    def call_soon(self, callback: Callable[[], None]) -> None:
        self._loop.call_soon(callback)

    def call_later(self, delay_ms: int, callback: Callable[[], None]) -> Callable[[], None]:
        return self._loop.call_later(delay_ms / 1000, callback).cancel

    def in_thread(self, job: Callable[[], Any], callback: Callable[[Any, BaseException | None], None]) -> None:
        def done(future: Future[Any]) -> None:
            error = future.exception()
            result = None if error is not None else future.result()
            with contextlib.suppress(RuntimeError):  # The loop is closed: nobody waits for it any more.
                self._loop.call_soon_threadsafe(callback, result, error)

        self._threads.submit(job).add_done_callback(done)

    def work(
        self, store: Store | None, work: Work, user: int, timeout_ms: int, callback: WorkCallback
    ) -> Callable[[], None]:
        task = WorkerTask("" if store is None else str(store.path), work)  # type: ignore[arg-type]
        return self.workers.submit(task, work.result_type, user, timeout_ms / 1000, callback)

    def close(self) -> None:
        self.workers.close()
        self._threads.shutdown(wait=False, cancel_futures=True)
