"""Waits for conditions. A test never sleeps in the hope that something has happened by then."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import Any

TIMEOUT_S = 120.0  # only a failing test waits this long, however slow the machine is
TIMEOUT_MS = int(TIMEOUT_S * 1000)

Description = str | Callable[[], object]


def eventually(condition: Callable[[], Any], describe: Description = "") -> Any:
    """Calls `condition` until its result is true, and returns that result.

    Raises AssertionError after TIMEOUT_S. The message has `describe`, or its result if it is a function.
    """
    began = time.monotonic()
    while not (result := condition()):
        time.sleep(_next_pause_s(began, describe))
    return result


def from_all_nodes(fetch: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Returns the first result of `fetch` that lists no node as `unreachable`. Reports skip slow nodes."""
    return eventually(lambda: not (response := fetch(*args, **kwargs)).unreachable and response)


async def eventually_async(condition: Callable[[], Any], describe: Description = "") -> Any:
    """Waits like `eventually`, and lets the event loop run meanwhile."""
    began = time.monotonic()
    while not (result := condition()):
        await asyncio.sleep(_next_pause_s(began, describe))
    return result


def _next_pause_s(began: float, describe: Description) -> float:
    """The pauses grow, so that asking does not take the CPU from the work that the test waits for."""
    waited_s = time.monotonic() - began
    if waited_s > TIMEOUT_S:
        raise AssertionError(f"waited {TIMEOUT_S:.0f} s in vain: {describe() if callable(describe) else describe}")
    return min(0.002 + waited_s / 10, 0.2)
