"""Provides the time that this node reports to its groups, and so to the oracle (docs/architecture/11-clocks.md).

If the wall clock is set back, this clock runs at half speed until the two agree again. So oracle time never stands
still, and "five seconds ago" remains a recent moment. If the wall clock is set forward, this clock follows at once.
Retention periods do not use it (nodes/core/txn/elapsed.py).

*Invariant*: this clock never goes back. It is read once per tick, and reports each jump of the wall clock.
"""

from __future__ import annotations

from collections.abc import Callable

from nodes.runtime.world import World

SET_MS = 500  # the wall clock drifts this far from the monotonic one in a single tick only if it was set


class Clock:
    """Calls `on_set(ms)` when the wall clock has jumped. A negative value means that it was set back."""

    def __init__(self, world: World, on_set: Callable[[int], None]) -> None:
        self._world = world
        self._on_set = on_set
        self._steady_ms, self.shown_ms = world.steady_ms(), world.clock_ms()
        self._ahead_ms = self.shown_ms - self._steady_ms

    def read_ms(self) -> int:
        """Returns the approximate number of milliseconds since 1970."""
        steady_ms, wall_ms = self._world.steady_ms(), self._world.clock_ms()
        self.shown_ms = max(wall_ms, self.shown_ms + (steady_ms - self._steady_ms) // 2)
        by_ms = wall_ms - steady_ms - self._ahead_ms
        self._steady_ms, self._ahead_ms = steady_ms, wall_ms - steady_ms
        if abs(by_ms) >= SET_MS:
            self._on_set(by_ms)
        return self.shown_ms
