"""Provides the time that this node reports to its groups, and so to the oracle.

If the wall clock is set back, this clock runs at half speed until the two agree again. So oracle time never stands
still, and "five seconds ago" remains a recent moment. If the wall clock is set forward, this clock follows at once.
Retention periods do not use it (nodes/core/txn/retention.py).

*Invariant*: this clock never goes back. It is read once per tick, and reports jumps of JUMP_MS or more.
See docs/architecture/transactions.md#clocks.
"""

from __future__ import annotations

from collections.abc import Callable

from nodes.environment import Environment

JUMP_MS = 500  # the wall clock drifts this far from the monotonic one in a single tick only if it was set


class SlewingClock:
    """A wall clock that slows down instead of going back. `last_ms` is its latest reading.

    It calls `on_jump(ms)` when the wall clock has jumped. A negative value means that it was set back.
    """

    def __init__(self, env: Environment, on_jump: Callable[[int], None]) -> None:
        self._env = env
        self._on_jump = on_jump
        self._monotonic_ms = env.monotonic_ms()
        self.last_ms = env.clock_ms()
        # The wall clock minus the monotonic one. Apart from drift, it changes only when the wall clock is set.
        self._offset_ms = self.last_ms - self._monotonic_ms

    def read_ms(self) -> int:
        """Returns the approximate number of milliseconds since 1970.

        For example, if the wall clock is set back by 10 s, this one agrees with it again 20 s later.
        """
        monotonic_ms = self._env.monotonic_ms()
        wall_ms = self._env.clock_ms()
        self.last_ms = max(wall_ms, self.last_ms + (monotonic_ms - self._monotonic_ms) // 2)
        jump_ms = wall_ms - monotonic_ms - self._offset_ms
        self._monotonic_ms = monotonic_ms
        self._offset_ms = wall_ms - monotonic_ms
        if abs(jump_ms) >= JUMP_MS:
            self._on_jump(jump_ms)
        return self.last_ms
