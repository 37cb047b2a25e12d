"""Defines what the client needs from its environment: a clock, randomness, sleep, sockets, wake-ups and tasks.

The client's logic is written once, as coroutines over these interfaces, whose implementations make no decisions. In
`threads.py` they block instead of suspending, so a coroutine finishes in one step. In `aio.py` they suspend.

*Invariant*: every wait has a timeout.
"""

from __future__ import annotations

import random
import time
from abc import ABC, abstractmethod
from collections.abc import Coroutine
from typing import Any, Protocol

from txstore.protocol.timing import Wakeup

Address = tuple[str, int]


class Socket(Protocol):
    """A TCP connection to a node. One call uses it at a time, and `close` may be called twice."""

    async def send(self, data: bytes, seconds: float) -> None:
        """Sends all the data. After an OSError, including TimeoutError, the remainder is never sent."""

    async def receive(self, seconds: float, min_bytes: int = 1) -> bytes:
        """Returns the received bytes, or b"" at a clean end of the stream. Raises TimeoutError or another OSError.

        `min_bytes` is a hint: the call may wait up to `seconds` for that many, and then returns those that have
        arrived.
        """

    def is_idle(self) -> bool:
        """Returns whether the socket is open and has nothing to read, not even the end of the stream."""

    def close(self) -> None: ...

    def abandon(self) -> None:
        """Drops the socket without notifying the peer, after a fork or after its event loop has ended."""


class ClientEnvironment(ABC):
    """Provides a client with time, randomness, sockets and background work.

    Each client has one instance. Tests supply their own.
    """

    def now(self) -> float:
        """Returns monotonic seconds."""
        return time.monotonic()

    def random(self) -> float:
        """Returns a random number in [0, 1)."""
        return random.random()

    @abstractmethod
    async def sleep(self, seconds: float) -> None: ...

    @abstractmethod
    async def dial(self, address: Address, seconds: float) -> Socket:
        """Resolves the name and connects within `seconds`, or raises OSError."""

    @abstractmethod
    def new_wakeup(self) -> Wakeup: ...

    @abstractmethod
    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        """Runs the work in the background, where cancelling the caller does not reach it."""

    def owner_changed(self) -> bool:
        """Returns whether the client has moved to another loop or process and must abandon its sockets. Raises
        RuntimeError if its old loop is still open."""
        return False
