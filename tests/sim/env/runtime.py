"""Simulates the clock, the random numbers and the threads of one process.

The clock has an offset, drifts and jumps. A job "in a thread" runs after a random delay, and its result arrives after
another. A worker process works the same way, and sees the store as it is when the job starts.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, cast

import apsw

from nodes.core.engine import Engine, Store
from nodes.core.work import CorruptionDetected, Work
from tests.sim.coverage import count
from tests.sim.env.timeline import MS, Timeline
from txstore.errors import ReplicaStopped, StoreDamaged, StoreError, Unavailable

if TYPE_CHECKING:
    from tests.sim.env.cluster import SimProcess

EPOCH_MS = 1_700_000_000_000


class Clock:
    """A node's wall clock, which survives restarts.

    `highest_ms` is its highest reading, plus half of the time between that reading and the last one.
    """

    def __init__(self, timeline: Timeline, rng: random.Random) -> None:
        self.timeline = timeline
        self.offset_ms = rng.choice((0, 0, rng.randint(-400, 400), rng.randint(-20_000, 20_000)))
        self.rate = rng.choice((1.0, 1.0, rng.uniform(0.95, 1.05)))
        self.highest_ms = 0.0
        self._read_at = timeline.now

    def read_ms(self) -> int:
        now = self.timeline.now
        wall_ms = EPOCH_MS + self.offset_ms + int(now * self.rate) // MS
        self.highest_ms = max(self.highest_ms + (now - self._read_at) / (2 * MS), wall_ms)
        self._read_at = now
        return wall_ms

    def run_at(self, rate: float) -> None:
        """Changes the rate without a jump."""
        wall_ms = self.read_ms()
        self.rate = rate
        self.offset_ms += wall_ms - self.read_ms()


class SimEnvironment:
    """Implements `Environment` of nodes/environment.py."""

    def __init__(self, process: SimProcess, rng: random.Random) -> None:
        self.rng = rng
        self._process = process
        self._delay_rng = random.Random(rng.getrandbits(64))

    def clock_ms(self) -> int:
        return self._process.node.clock.read_ms()

    def clock_us(self) -> int:
        return self.clock_ms() * 1_000

    def monotonic_ms(self) -> int:
        return self._process.node.cluster.timeline.now // MS

    def call_soon(self, callback: Callable[[], None]) -> None:
        self._process.later(self._delay_rng.randint(0, 100), callback)

    def call_later(self, delay_ms: int, callback: Callable[[], None]) -> Callable[[], None]:
        cancelled: list[bool] = []
        self._process.set_timer(delay_ms * MS, lambda: None if cancelled else callback())
        return lambda: cancelled.append(True)

    def in_thread(self, job: Callable[[], Any], callback: Callable[[Any, BaseException | None], None]) -> None:
        def run() -> None:
            try:
                result = job()
                error = None
            except Exception as raised:
                result = None
                error = raised
            self._process.later(self._delay_rng.randint(10, 5 * MS), lambda: callback(result, error))

        slow = self._delay_rng.random() < 0.1
        self._process.later(self._delay_rng.randint(10, 200 * MS if slow else 2 * MS), run)

    def work(
        self,
        store: Store | None,
        work: Work,
        user: int,
        timeout_ms: int,
        callback: Callable[[Any, StoreError | None], None],
    ) -> Callable[[], None]:
        cancelled: list[bool] = []

        def job() -> Any:
            if cancelled:
                return None
            count("work done by a worker")
            try:
                return work.run(cast(Engine, store))
            except StoreDamaged as error:
                raise CorruptionDetected(str(error)) from error
            except (ReplicaStopped, apsw.ConnectionClosedError) as error:  # a store that was set aside is closed
                raise Unavailable(f"the file could not be read: {error}") from error

        def answered(result: Any, error: BaseException | None) -> None:
            if cancelled:
                count("work that a worker did after its cancellation")
            elif error is None or isinstance(error, StoreError):
                callback(result, error)
            else:
                raise error

        self.in_thread(job, answered)
        return lambda: cancelled.append(True)
