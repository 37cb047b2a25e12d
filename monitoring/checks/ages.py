"""Measures ages although the wall clock may jump between writing a timestamp and reading it.

The wall clock gives an age only when a value is first seen. After that, this process's monotonic clock takes over. A
value that has changed since the previous look cannot be older than that look.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Hashable


class Ages:
    """This class is thread-safe. `now` is a monotonic clock in seconds."""

    def __init__(self, now: Callable[[], float] = time.monotonic) -> None:
        self._now = now
        self._began_at = now()
        self._lock = threading.Lock()
        self._known: dict[Hashable, tuple[Hashable, float, float]] = {}  # thing -> mark, since when, last look

    def age_s(self, thing: Hashable, mark: Hashable, wall_s: float = 0.0) -> float:
        """Returns how long `thing` has had this mark. `wall_s` is that age according to the wall clock."""
        with self._lock:
            now = self._now()
            marked_at = now - max(0.0, wall_s)
            before, since, looked_at = self._known.get(thing, (None, marked_at, marked_at))
            if before != mark:
                since = max(marked_at, looked_at)
            self._known[thing] = (mark, since, now)
            return now - since

    def watched_s(self) -> float:
        """Returns the seconds since this object was created."""
        return self._now() - self._began_at
