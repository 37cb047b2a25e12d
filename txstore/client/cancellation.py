"""Lets one thread cancel the client calls of another.

Inside `with CancelScope()`, `cancel` makes the client's current wait and all later ones raise `Cancelled`. The
connection in use is closed, so the node learns that the answer is no longer wanted. Nothing is fenced or retried: look
up the outcome by id or key, as after any lost answer.

*Invariant*: a socket is interrupted only while its thread waits on it, never after it has returned to the pool.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Self, TypeVar

T = TypeVar("T")


class Cancelled(BaseException):
    """Raised by a blocking call whose `CancelScope` was cancelled.

    Like asyncio's `CancelledError`, it passes through `except Exception`. A transaction that was committing may have
    happened.
    """


class CancelScope:
    """Lets another thread stop the blocking calls that one thread makes inside `with scope:`.

    After `cancel`, the current call and all later ones in the block raise `Cancelled`, and `is_cancelled` is True. The
    client does not look up the outcome of a cancelled call. With asyncio, cancel the task instead.

    Within nested scopes, only the innermost one stops a call.
    """

    def __init__(self) -> None:
        self.is_cancelled = False
        self._lock = threading.Lock()
        self._interrupt: Callable[[], object] | None = None
        self._outer: CancelScope | None = None

    def __enter__(self) -> Self:
        self._outer = _current.scope
        _current.scope = self
        return self

    def __exit__(self, *_: object) -> None:
        _current.scope = self._outer

    @property
    def is_waiting(self) -> bool:
        """Returns whether the thread is waiting for a node."""
        return self._interrupt is not None

    def cancel(self) -> None:
        """Cancels the scope. Any thread may call it, at any time and repeatedly."""
        with self._lock:
            self.is_cancelled = True
            if self._interrupt is not None:
                self._interrupt()

    def wait(self, wait: Callable[[], T], interrupt: Callable[[], object]) -> T:
        """Runs one blocking wait of the client, and returns its result or raises `Cancelled`. Applications do not call
        this.

        While `wait()` runs, `cancel` calls `interrupt()` from its own thread to end it early.
        """
        with self._lock:
            if self.is_cancelled:
                raise Cancelled
            self._interrupt = interrupt
        try:
            return wait()
        finally:
            with self._lock:
                self._interrupt = None
                if self.is_cancelled:
                    raise Cancelled


class _Current(threading.local):
    """Holds each thread's scope, or None if the thread cannot be cancelled."""

    scope: CancelScope | None = None


_current = _Current()


def raise_if_cancelled() -> None:
    """Raises Cancelled if this thread's scope was cancelled. Call it before sending anything."""
    scope = _current.scope
    if scope is not None and scope.is_cancelled:
        raise Cancelled


def interruptible[T](wait: Callable[[], T], interrupt: Callable[[], object]) -> T:
    """Returns `wait()`, or raises Cancelled. The cancelling thread calls `interrupt()` to end the wait early."""
    scope = _current.scope
    return wait() if scope is None else scope.wait(wait, interrupt)
