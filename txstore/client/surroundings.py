"""Defines what the client needs from its environment: a clock, randomness, sleep, sockets, wake-ups and tasks.

The client's logic is written once, as coroutines over these interfaces, whose implementations make no decisions. In
`threads.py` they block instead of suspending, so a coroutine finishes in one step. In `aio/` they suspend.

*Invariant*: every wait has a timeout.
"""

from __future__ import annotations

import random
import time
from abc import ABC, abstractmethod
from collections.abc import Coroutine
from typing import Any, Protocol

Address = tuple[str, int]


class Socket(Protocol):
    """One call at a time uses a socket. `close` may be called twice."""

    async def send(self, data: bytes, seconds: float) -> None:
        """Sends all the data. After an OSError, including TimeoutError, the remainder is never sent."""

    async def receive(self, seconds: float, least: int = 1) -> bytes:
        """Returns the received bytes, or b"" at a clean end of the stream. Raises TimeoutError or another OSError. It
        may wait up to `seconds` for `least` bytes, and then returns those that have arrived."""

    def is_quiet(self) -> bool:
        """Returns whether the socket is open and has nothing to read, not even the end of the stream."""

    def close(self) -> None: ...

    def abandon(self) -> None:
        """Drops the socket without notifying the peer, after a fork or after its event loop has ended."""


class Turn(Protocol):
    """Wakes one call that waits in a queue."""

    async def wait(self, seconds: float) -> None:
        """Waits for `call` or for the timeout."""

    def call(self) -> None:
        """Wakes the waiter. Any thread of the client may call it, at most once."""


class Surroundings(ABC):
    """Each client has one instance. Tests supply their own."""

    def now(self) -> float:
        """Returns monotonic seconds."""
        return time.monotonic()

    def chance(self) -> float:
        """Returns a random number in [0, 1)."""
        return random.random()

    @abstractmethod
    async def sleep(self, seconds: float) -> None: ...

    @abstractmethod
    async def dial(self, address: Address, seconds: float) -> Socket:
        """Resolves the name and connects within `seconds`, or raises OSError."""

    @abstractmethod
    def turn(self) -> Turn: ...

    @abstractmethod
    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        """Runs the work in the background, where cancelling the caller does not reach it."""

    def is_elsewhere(self) -> bool:
        """Returns whether the client has moved to another loop or process and must abandon its sockets. Raises
        RuntimeError if its old loop is still open."""
        return False


class Deadline:
    __slots__ = ("_at", "_surroundings")

    def __init__(self, surroundings: Surroundings, seconds: float) -> None:
        self._surroundings = surroundings
        self._at = surroundings.now() + seconds

    def left(self) -> float:
        """Returns the remaining seconds, which are negative after the deadline."""
        return self._at - self._surroundings.now()

    def earlier(self, seconds: float) -> Deadline:
        return Deadline(self._surroundings, self.left() - seconds)


class Pauses:
    """Implements exponential backoff with jitter."""

    FIRST_S, LONGEST_S = 0.005, 0.25

    def __init__(self, surroundings: Surroundings) -> None:
        self._surroundings = surroundings
        self._most = self.FIRST_S

    async def pause(self, left: float) -> bool:
        """Sleeps and returns True. Returns False at once if the pause would use up the seconds that are `left`."""
        seconds = self._most * (0.5 + self._surroundings.chance() / 2)
        self._most = min(self._most * 2, self.LONGEST_S)
        if seconds >= left:
            return False
        await self._surroundings.sleep(seconds)
        return True
