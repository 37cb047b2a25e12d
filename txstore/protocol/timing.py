"""Defines deadlines and pauses for code that runs both in a client and in a node, such as leases.py.

Each of the two brings its own clock and its own kind of tasks, as a `TaskEnvironment`.
"""

from __future__ import annotations

from collections.abc import Coroutine
from typing import Any, Protocol


class Wakeup(Protocol):
    """A signal for which one task can wait with a timeout, and which another task or thread sets."""

    async def wait(self, seconds: float) -> None:
        """Waits for `set` or for the timeout."""

    def set(self) -> None:
        """Wakes the waiter. Any thread of the client may call it, at most once."""


class TaskEnvironment(Protocol):
    """Gives such code its time, its random numbers, and its ways to wait and to run work in the background."""

    def now(self) -> float:
        """Returns monotonic seconds."""

    def random(self) -> float:
        """Returns a random number in [0, 1)."""

    async def sleep(self, seconds: float) -> None: ...

    def new_wakeup(self) -> Wakeup: ...

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        """Runs the work in the background."""


class Deadline:
    """The moment that is this many `seconds` from now, on the environment's monotonic clock."""

    __slots__ = ("_at", "_env")

    def __init__(self, env: TaskEnvironment, seconds: float) -> None:
        self._env = env
        self._at = env.now() + seconds

    def left(self) -> float:
        """Returns the remaining seconds, which are negative after the deadline."""
        return self._at - self._env.now()

    def minus(self, seconds: float) -> Deadline:
        """Returns a deadline that is this much earlier."""
        return Deadline(self._env, self.left() - seconds)


class ExponentialDelay:
    """The delay of an exponential backoff: `seconds` begins as `first_s`, and doubles up to `max_s`."""

    __slots__ = ("_first_s", "_max_s", "seconds")

    def __init__(self, first_s: float, max_s: float) -> None:
        self._first_s = first_s
        self._max_s = max_s
        self.seconds = first_s

    def double(self) -> None:
        self.seconds = min(2 * self.seconds, self._max_s)

    def reset(self) -> None:
        self.seconds = self._first_s


class Backoff:
    """Pauses between tries. The pause doubles each time up to MAX_S, and a random part of up to half is left out."""

    FIRST_S = 0.005
    MAX_S = 0.25

    def __init__(self, env: TaskEnvironment) -> None:
        self._env = env
        self._delay = ExponentialDelay(self.FIRST_S, self.MAX_S)

    async def pause(self, left: float) -> bool:
        """Sleeps and returns True. Returns False at once if the pause would use up the seconds that are `left`."""
        seconds = self._delay.seconds * (0.5 + self._env.random() / 2)
        self._delay.double()
        if seconds >= left:
            return False
        await self._env.sleep(seconds)
        return True
