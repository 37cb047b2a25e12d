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
TIMEOUT_S = 120.0  # for each page that a backup reads, and each batch that a restore writes


@dataclass(frozen=True)
class ParallelJobs:
    """Runs the steps of a backup or a restore in up to `concurrency` threads, and reports their progress.

    `show` gets the name of the current step, and the number of rows that it has handled.
    """

    concurrency: int = DEFAULT_CONCURRENCY
    show: Callable[[str, int], object] = lambda step, rows: None

    def run(self, step: str, work: Callable[[Item, Progress], Outcome], items: Sequence[Item]) -> list[Outcome]:
        """Calls `work(item, progress)` for each item, and returns the results in the order of the items.

        `work` passes its number of rows so far to `progress`. The first error is raised, and the other calls then stop
        at their next report.
        """
        counts = [0] * len(items)
        is_done = threading.Event()

        def do(index: int) -> Outcome:
            def progress(rows: int) -> None:
                if is_done.is_set():
                    raise CancelledError
                counts[index] = rows
                self.show(step, sum(counts))

            progress(0)
            return work(items[index], progress)

        with ThreadPoolExecutor(self.concurrency) as threads:
            try:
                futures = [threads.submit(do, index) for index in range(len(items))]
                for future in as_completed(futures):
                    future.result()
            finally:
                is_done.set()
        return [future.result() for future in futures]
