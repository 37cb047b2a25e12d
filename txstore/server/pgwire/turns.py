"""Shares the event loop among users, however many connections each of them has."""

from __future__ import annotations

import asyncio
import time

TURN_S = 0.005


class Turns:
    """Belongs to one user. In each round of the loop, all of the user's tasks together may run for TURN_S. Those that
    come later wait in a queue, from which at most one goes on in each further round."""

    def __init__(self) -> None:
        self._ends = 0.0  # 0 until the user's first work in this round
        self._queue = asyncio.Lock()

    async def take(self) -> None:
        """Call it before each piece of work."""
        if 0 < self._ends < time.monotonic():
            async with self._queue:
                await asyncio.sleep(0)
        if not self._ends:
            self._ends = time.monotonic() + TURN_S
            asyncio.get_running_loop().call_soon(self._on_next_round)

    def _on_next_round(self) -> None:
        self._ends = 0.0
