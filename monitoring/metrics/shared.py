"""Lets many callers share the result of one expensive call."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import Generic, TypeVar

Result = TypeVar("Result")


class Shared(Generic[Result]):
    """Calls `make` in one thread at a time. The other threads wait for its result."""

    def __init__(self, make: Callable[[], Result]) -> None:
        self._make, self._lock = make, threading.Lock()
        self._latest: tuple[float, Result] | None = None

    def get(self, fresh_s: float) -> Result:
        """Returns a result that was finished at most `fresh_s` seconds ago."""
        with self._lock:
            if self._latest is None or time.monotonic() - self._latest[0] > fresh_s:
                result = self._make()
                self._latest = (time.monotonic(), result)
            return self._latest[1]
