"""Defines the driver's access to time, randomness, threads, the journal and the network.

The *driver* runs all replicas of a node (nodes/replicas/driver.py). A real node passes `SystemEnvironment` to it, and
the simulator passes its own environment (tests/sim/env/runtime.py).
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any, Protocol

from nodes.core.engine import Store
from nodes.core.membership import ClusterMembership
from nodes.core.work import Work, WorkCallback


class Environment(Protocol):
    """Provides a node with clocks, timers, randomness, threads and worker processes."""

    rng: random.Random

    def clock_ms(self) -> int:
        """Returns this node's wall-clock time."""

    def clock_us(self) -> int:
        """Returns the same time in microseconds, for traces."""

    def monotonic_ms(self) -> int:
        """Returns monotonic time, which nobody can set and which keeps running while this process is stopped."""

    def call_soon(self, callback: Callable[[], None]) -> None:
        """Calls `callback` at the end of this turn of the loop."""

    def call_later(self, delay_ms: int, callback: Callable[[], None]) -> Callable[[], None]:
        """Sets a timer that is finer than a tick. Returns the function that cancels it."""

    def in_thread(self, job: Callable[[], Any], callback: Callable[[Any, BaseException | None], None]) -> None:
        """Runs `job` in another thread, and calls `callback(result, error)` on the loop."""

    def work(
        self, store: Store | None, work: Work, user: int, timeout_ms: int, callback: WorkCallback
    ) -> Callable[[], None]:
        """Runs `work` in a worker process, on `store` if one is given (see `Host.work`)."""


class JournalWriter(Protocol):
    """The driver writes to the journal through this interface (nodes/storage/journal.py).

    Each submitted batch gets a *ticket*, a rising number. The node calls `Outbox.on_durable(ticket)` when the
    batch is on the disk. `durable` is the highest such ticket.
    """

    durable: int

    @property
    def segment(self) -> int:
        """Returns the number of the journal's current segment."""

    def free_bytes(self) -> int:
        """Returns the available space in the journal's file system."""

    def release(self, first: int) -> None:
        """Allows deleting the segments before `first`. The records that replace them must be durable."""

    def append(self, records: list[bytes]) -> None:
        """Adds records to the current batch."""

    def submit(self) -> int:
        """Starts writing the batch and returns its ticket. For an empty batch it returns the previous ticket."""


class Network(Protocol):
    """The driver sends through this interface: one list of (target code, message) per peer and turn of the event loop.

    The target code says who gets the message on that node (nodes/messages.py).
    """

    def send(self, peer: int, items: list[tuple[int, Any]]) -> None: ...

    def flush(self) -> None:
        """Writes the queued messages now, instead of at the end of this turn of the loop."""

    def is_connected(self, peer: int) -> bool: ...

    def on_membership(self, membership: ClusterMembership) -> None:
        """Reports that nodes have joined or were removed."""
