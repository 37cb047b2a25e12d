"""The processes of a kill test share this state: some numbers in shared memory, and a queue of observations.

*Invariants*: each number has one writer or a lock. An idle worker writes the number of the current pause, so its mark
from an earlier pause never counts for this one.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from multiprocessing.context import SpawnContext
from multiprocessing.process import BaseProcess
from typing import Any

END = -1


class SharedState:
    """Workers run while `phase` is even, pause while it is odd, and exit at END. `running[i]` is the shard of client
    i's running transfer, or 0.

    `acknowledged[shard]` is the highest acknowledged value of the shard's counter, and `max_commit_ts` the highest
    acknowledged commit timestamp. While `fast_probing` is set, probes write as fast as they can.
    """

    def __init__(self, context: SpawnContext, clients: int, workers: int, shards: int) -> None:
        self.phase = context.Value("i", 1, lock=False)
        self.fast_probing = context.Value("b", 0, lock=False)
        self.running = context.Array("i", clients, lock=False)
        self.idle = context.Array("i", workers, lock=False)
        self.acknowledged = context.Array("q", shards + 1, lock=False)
        self.max_commit_ts = context.Value("Q", 0)
        self.reports: Any = context.Queue()
        self.report_count = context.Value("Q", 0)

    # -- the test's side
    def resume(self) -> None:
        assert self.phase.value % 2 == 1, "work can only resume from a pause"
        self.phase.value += 1

    def pause(self, timeout: float) -> bool:
        """Pauses the workers. Returns whether all finished their current work in time."""
        self.phase.value += 1
        deadline = time.monotonic() + timeout
        while any(idle != self.phase.value for idle in self.idle):
            if time.monotonic() > deadline:
                return False
            time.sleep(0.01)
        return True

    def end(self) -> None:
        self.phase.value = END

    def stop_and_join(self, processes: Sequence[BaseProcess]) -> None:
        """Stops the workers and waits for their processes."""
        self.end()
        for process in processes:
            process.join(15)
            if process.is_alive():
                process.kill()

    # -- the workers' side
    def may_work(self, worker: int) -> bool:
        """Returns False during a pause, and then marks the worker as idle."""
        phase = self.phase.value
        if phase % 2 == 1:
            self.idle[worker] = phase
        return phase % 2 == 0 and phase != END

    @property
    def ended(self) -> bool:
        return bool(self.phase.value == END)

    def record_commit(self, commit_ts: int) -> None:
        """Records a commit timestamp that was acknowledged to a client."""
        with self.max_commit_ts.get_lock():
            self.max_commit_ts.value = max(self.max_commit_ts.value, commit_ts)

    def report(self, kind: str, payload: object) -> None:
        """Sends an observation to the collector. `report_count` counts them, so that it knows when it has all."""
        with self.report_count.get_lock():
            self.report_count.value += 1
        self.reports.put((kind, payload))

    def violation(self, message: str) -> None:
        self.report("violation", message)
