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


class Board:
    """Workers run while `turn` is even, pause while it is odd, and exit at END. `running[i]` is the shard of client i's
    running transfer, or 0.

    `acknowledged[shard]` is the highest acknowledged value of the shard's counter, and `newest` the highest
    acknowledged commit timestamp. While `eager` is set, probes write as fast as they can.
    """

    def __init__(self, context: SpawnContext, clients: int, workers: int, shards: int) -> None:
        self.turn = context.Value("i", 1, lock=False)
        self.eager = context.Value("b", 0, lock=False)
        self.running = context.Array("i", clients, lock=False)
        self.idle = context.Array("i", workers, lock=False)
        self.acknowledged = context.Array("q", shards + 1, lock=False)
        self.newest = context.Value("Q", 0)
        self.seen: Any = context.Queue()
        self.told = context.Value("Q", 0)

    # -- the conductor's side
    def work(self) -> None:
        assert self.turn.value % 2 == 1, "work can only resume from a pause"
        self.turn.value += 1

    def pause(self, timeout: float) -> bool:
        """Pauses the workers. Returns whether all finished their current work in time."""
        self.turn.value += 1
        deadline = time.monotonic() + timeout
        while any(idle != self.turn.value for idle in self.idle):
            if time.monotonic() > deadline:
                return False
            time.sleep(0.01)
        return True

    def end(self) -> None:
        self.turn.value = END

    def end_with(self, processes: Sequence[BaseProcess]) -> None:
        """Stops the workers and waits for their processes."""
        self.end()
        for process in processes:
            process.join(15)
            if process.is_alive():
                process.kill()

    # -- the workers' side
    def may_work(self, worker: int) -> bool:
        """Returns False during a pause, and then marks the worker as idle."""
        turn = self.turn.value
        if turn % 2 == 1:
            self.idle[worker] = turn
        return turn % 2 == 0 and turn != END

    @property
    def ended(self) -> bool:
        return bool(self.turn.value == END)

    def was_told(self, commit_ts: int) -> None:
        """Records a commit timestamp that was acknowledged to a client."""
        with self.newest.get_lock():
            self.newest.value = max(self.newest.value, commit_ts)

    def tell(self, kind: str, told: object) -> None:
        """Sends an observation to the collector. `told` counts them, so that it knows when it has all."""
        with self.told.get_lock():
            self.told.value += 1
        self.seen.put((kind, told))

    def violation(self, words: str) -> None:
        self.tell("violation", words)
