"""Runs coroutines without an event loop, so that a request reads from top to bottom and the simulator can still run it.

A task runs at once until it awaits a future, and continues within the call that resolves that future. A StoreError that
escapes from it is passed to its callback, like a result. Any other exception is a bug: it propagates to whoever has
started or continued the task, and ends the node.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Generator
from typing import Any

from nodes.core.replicated_log import TICK_MS
from nodes.gateway.host import GatewayHost
from txstore.errors import StoreError, Unavailable
from txstore.protocol.requests import MAX_TIMEOUT_MS

Canceller = Callable[[], None]  # stops some running work


class Future[T]:
    """Holds a result that arrives later. Awaiting it returns the result, or raises it if it is a StoreError.

    At most one task awaits it, the `waiter`. Whoever starts the work adds the functions that stop it to `cancellers`.
    """

    def __init__(self) -> None:
        self.is_done = False
        self.waiter: Task | None = None
        self.cancellers: list[Canceller] = []  # a future without one cannot be cancelled
        self._result: Any = None

    def resolve(self, result: Any = None, error: StoreError | None = None) -> None:
        """Stores the result or the error, and continues the waiting task at once. Only the first call counts."""
        if not self.is_done:
            self.is_done = True
            self._result = result if error is None else error
            self.cancellers.clear()
            waiter = self.waiter
            self.waiter = None
            if waiter is not None:
                waiter.step()

    def cancel(self, error: StoreError) -> None:
        """Stops the work, and raises `error` in the waiting task."""
        for stop in self.cancellers:
            stop()
        self.resolve(error)

    def __await__(self) -> Generator[Future[T], None, T]:
        if not self.is_done:
            yield self
        result: T | StoreError = self._result
        if isinstance(result, StoreError):
            raise result
        return result


class Task:
    """Runs a coroutine, and calls `callback` once with its result or its StoreError.

    The coroutine starts within the constructor, so `callback` may be called before that returns.
    """

    def __init__(self, coroutine: Coroutine[Any, Any, Any], callback: Callable[[Any], None]) -> None:
        self._running: tuple[Coroutine[Any, Any, Any], Callable[[Any], None]] | None = (coroutine, callback)
        self._awaited: Future[Any] | None = None
        self._cancelled: StoreError | None = None
        self.step()

    def step(self) -> None:
        """Runs the coroutine until it awaits a future that is not done, or until it ends."""
        assert self._running is not None, "a task ends once"
        coroutine, callback = self._running
        self._awaited = None
        try:
            awaited: Future[Any] = coroutine.send(None)
        except StopIteration as stop:
            result = stop.value
        except StoreError as error:
            result = error.with_traceback(None)  # the traceback would keep the whole request in memory
        else:
            self._awaited = awaited
            awaited.waiter = self
            if self._cancelled is not None:  # a cancellation also applies to each later future
                self.cancel(self._cancelled)
            return
        self._running = None
        callback(result)

    def cancel(self, error: StoreError) -> None:
        """Cancels the future that the task awaits, and each later one, so that the coroutine gets `error` there.

        A future without cancellers ends in its normal way.
        """
        self._cancelled = error
        awaited = self._awaited
        if awaited is not None and awaited.cancellers:
            awaited.cancel(error)


class Deadlines:
    """Makes futures that end at a given tick at the latest."""

    def __init__(self, host: GatewayHost) -> None:
        # Each future comes with the tick of its creation, and the arguments of `until`.
        self.waiting: list[tuple[Future[None], int, int, str, str]] = []
        self._host = host

    def until(self, deadline: int, what: str = "", group: str = "") -> Future[None]:
        """Returns a future that fails with Unavailable at the tick `deadline`, unless the caller resolves it before.

        The error reads "no `what` by the deadline", and explains why `group` might not answer. Without `what`, the
        future is a pause, and ends without an error.
        """
        future: Future[None] = Future()
        self.waiting.append((future, self._host.now, deadline, what, group))
        return future

    async def ends_within(self, future: Future[None], ticks: int) -> bool:
        """Waits for the future, but at most this long, and returns whether it has ended. Raises its error."""
        if not future.is_done:
            pause = self.until(self._host.now + ticks)
            Task(_wait_for(future), pause.resolve)
            await pause
        if future.is_done:
            await future
        return future.is_done

    def tick(self) -> None:
        """Forgets the futures that are done, and ends those whose deadline has come."""
        host = self._host
        self.waiting = [wait for wait in self.waiting if not wait[0].is_done]
        overdue = [wait for wait in self.waiting if host.is_overdue(wait[1], wait[2], (wait[4],))]
        for future, _, _, what, group in overdue:
            message = what and f"no {what} by the deadline: {host.explain_timeout(group)}; nothing happened"
            future.resolve(Unavailable(message) if message else None)


async def _wait_for(future: Future[None]) -> None:
    await future


def deadline_after(now: int, timeout_ms: int) -> int:
    """Returns the tick at which `timeout_ms` will have passed since the tick `now`.

    An invalid timeout counts as the maximum, which leaves time to report it.
    """
    valid_ms = timeout_ms if 1 <= timeout_ms <= MAX_TIMEOUT_MS else MAX_TIMEOUT_MS
    return now + max(1, valid_ms // TICK_MS)
