"""Works on several tables or shards at once, and counts their rows."""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from concurrent.futures import CancelledError, ThreadPoolExecutor, as_completed
from dataclasses import dataclass
from typing import TypeVar

from txstore.client.loading import Progress

Item = TypeVar("Item")
Outcome = TypeVar("Outcome")

DEFAULT_CONCURRENCY = 4
TIMEOUT_S = 120.0  # for each page or batch


@dataclass(frozen=True)
class ParallelJobs:
    """`show` gets the name of the current step, and the number of rows that it has handled."""

    concurrency: int = DEFAULT_CONCURRENCY
    show: Callable[[str, int], object] = lambda step, rows: None

    def run(self, step: str, work: Callable[[Item, Progress], Outcome], items: Sequence[Item]) -> list[Outcome]:
        """Returns the outcomes in order. After the first error, the others stop at their next report of progress."""
        counts = [0] * len(items)
        is_done = threading.Event()

        def do(at: int) -> Outcome:
            def progress(rows: int) -> None:
                if is_done.is_set():
                    raise CancelledError
                counts[at] = rows
                self.show(step, sum(counts))

            progress(0)
            return work(items[at], progress)

        with ThreadPoolExecutor(self.concurrency) as threads:
            try:
                futures = [threads.submit(do, at) for at in range(len(items))]
                for each in as_completed(futures):
                    each.result()
            finally:
                is_done.set()
        return [each.result() for each in futures]
