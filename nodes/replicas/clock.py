"""This node's clock as its groups hear of it, from which the oracle takes its time.

The wall clock may be set. When it is put back, this one goes on at half speed until both agree again: so oracle time
never stands still, and "five seconds ago" stays a moment that has just been. When the wall clock is put ahead, this one
follows at once. It does not tell how old something is that the store keeps (nodes/core/txn/elapsed.py does).

*Invariant*: it never goes back. It is read once a tick, and whoever watches is told when the wall clock was set.
"""

from __future__ import annotations

from collections.abc import Callable

from nodes.runtime.world import World

SET_MS = 500  # by so much the wall clock runs away from the steady one within a tick only if somebody sets it


class Clock:
    """`on_set(ms)`: the wall clock was set ahead by so much, or back."""

    def __init__(self, world: World, on_set: Callable[[int], None]) -> None:
        self._world = world
        self._on_set = on_set
        self._steady_ms, self.shown_ms = world.steady_ms(), world.clock_ms()
        self._ahead_ms = self.shown_ms - self._steady_ms

    def read_ms(self) -> int:
        """Milliseconds since 1970, more or less."""
        steady_ms, wall_ms = self._world.steady_ms(), self._world.clock_ms()
        self.shown_ms = max(wall_ms, self.shown_ms + (steady_ms - self._steady_ms) // 2)
        by_ms = wall_ms - steady_ms - self._ahead_ms
        self._steady_ms, self._ahead_ms = steady_ms, wall_ms - steady_ms
        if abs(by_ms) >= SET_MS:
            self._on_set(by_ms)
        return self.shown_ms
