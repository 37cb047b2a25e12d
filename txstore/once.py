"""Provides a `functools.cache` in which only one thread at a time computes a value.

With the plain cache, several threads may run the function at once. That breaks drf-spectacular and markdown-it, which
fill internal tables at their first use, and it could give a process two clients (conf.py).
"""

from __future__ import annotations

import functools
import threading
from collections.abc import Callable


def once[**Arguments, Value](make: Callable[Arguments, Value]) -> Callable[Arguments, Value]:
    """Wraps `make`, so that it runs once for each set of arguments, and never in two threads at once."""
    lock = threading.Lock()
    cached = functools.cache(make)

    @functools.wraps(make)
    def locked_call(*args: Arguments.args, **kwargs: Arguments.kwargs) -> Value:
        with lock:
            return cached(*args, **kwargs)  # type: ignore[arg-type]

    return locked_call
