"""Measures how busy a node's event loop is, as the share of a core that its thread recently used."""

from __future__ import annotations

import time
from collections.abc import Callable

WINDOW_S = 0.5
HIGH = 0.85  # above this share of a core, requests begin to queue


class Load:
    """Use it only on the loop's thread. `clock` returns elapsed seconds, and `cpu` this thread's CPU seconds."""

    def __init__(
        self, clock: Callable[[], float] = time.monotonic, cpu: Callable[[], float] = time.thread_time
    ) -> None:
        self._clock, self._cpu = clock, cpu
        self._since, self._used = clock(), cpu()
        self._is_high = False

    def is_high(self) -> bool:
        """Judges the last complete window. A window ends at the first call after WINDOW_S."""
        now = self._clock()
        if now - self._since >= WINDOW_S:
            used = self._cpu()
            self._is_high = used - self._used > HIGH * (now - self._since)
            self._since, self._used = now, used
        return self._is_high
