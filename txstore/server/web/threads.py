"""Provides the pool of threads that run requests. Each thread has its own connection to Django's database.

A new thread starts only when all others are busy. `ThreadPoolExecutor` took a fifth of the server's time for this.
"""

from __future__ import annotations

from _thread import start_new_thread
from collections.abc import Callable
from queue import SimpleQueue


class Threads:
    """Only the event loop uses this pool. The caller limits the number of concurrent tasks."""

    def __init__(self) -> None:
        self._tasks: SimpleQueue[Callable[[], None]] = SimpleQueue()
        self._busy = self._count = 0

    def run(self, task: Callable[[], None]) -> None:
        """Runs the task in a thread. The task must not raise, and the caller must call `done` afterwards."""
        self._busy += 1
        if self._busy > self._count:
            self._count += 1
            start_new_thread(self._work, ())  # Thread.start would block the event loop until the thread has run
        self._tasks.put(task)

    def done(self) -> None:
        self._busy -= 1

    def _work(self) -> None:
        while True:
            self._tasks.get()()
