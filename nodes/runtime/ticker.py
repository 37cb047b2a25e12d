"""When a node ticks: at moments that all nodes of a machine share, and some at a time while it is at rest.

What a resting node does in a tick is little, and to wake up for it costs more: so while nothing is journalled it wakes
up only for the ticks in which its groups beat, and makes up for those before. Nodes of one machine beat at once: what
the others say comes while all that is needed is at hand. (Measured on two cores, three nodes of ten groups at rest:
6.0 and 6.4 % of a core together without both, 4.1 and 4.2 % with them.)

*Invariants*: ticks count the time that this node was awake: after a pause those that it missed are not made up for, but
for less than a beat. A tick has the same number, from one beat to the next, in all processes of the machine.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from nodes.core.replicated_log import TICK_MS, Timing
from nodes.metrics.samples import Histogram

_TICK_S = TICK_MS / 1000
_BEAT = Timing().heartbeat
_EARLY = 0.1  # of a tick: so much too early a timer of the loop may come


class Ticker:
    """Calls `tick(place)`; at place 0 the groups beat. `ticket` gives the last ticket of the journal.
    `delays` counts how late the loop wakes the ticker."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, tick: Callable[[int], None], ticket: Callable[[], int], delays: Histogram
    ) -> None:
        self._loop, self._tick, self._ticket = loop, tick, ticket
        self._delays, self._wakes_at = delays, 0.0
        self._seen = -1  # the ticket after the last tick
        self._done = 0  # the number of the last tick, from the start of the machine's clock on

    def start(self) -> None:
        self._done = self._due()
        self._wait()

    def _due(self) -> int:
        """The number of the tick whose time has come last."""
        return int(self._loop.time() / _TICK_S + _EARLY)

    def _wait(self) -> None:
        before, self._seen = self._seen, self._ticket()
        steps = _BEAT - self._done % _BEAT if self._seen == before else 1
        self._wakes_at = (self._done + steps) * _TICK_S
        self._loop.call_at(self._wakes_at, self._run)

    def _run(self) -> None:
        self._delays.observe(max(0.0, self._loop.time() - self._wakes_at))
        due = self._due()
        self._done += max(0, due - self._done - 1) // _BEAT * _BEAT
        while self._done < due:
            self._done += 1
            self._tick(self._done % _BEAT)
        self._wait()
