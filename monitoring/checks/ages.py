"""How old things are, although the wall clock may jump: what was written with one clock is read with another.

The age that the wall clock gives counts only for what is seen for the first time. From then on the monotonic clock of
this process counts on. What has changed since the last look is not older than that look.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Hashable


class Ages:
    """Thread-safe. `now` is a monotonic clock, in seconds."""

    def __init__(self, now: Callable[[], float] = time.monotonic) -> None:
        self._now = now
        self._began_at = now()
        self._lock = threading.Lock()
        self._known: dict[Hashable, tuple[Hashable, float, float]] = {}  # thing -> mark, since when, last look

    def age_s(self, thing: Hashable, mark: Hashable, told_s: float = 0.0) -> float:
        """How long the thing has had this mark. `told_s`: how long, by the wall clock."""
        with self._lock:
            now = self._now()
            told_at = now - max(0.0, told_s)
            before, since, looked_at = self._known.get(thing, (None, told_at, told_at))
            if before != mark:
                since = max(told_at, looked_at)
            self._known[thing] = (mark, since, now)
            return now - since

    def watched_s(self) -> float:
        """How long this has been looking."""
        return self._now() - self._began_at
