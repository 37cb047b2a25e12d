"""Cancels a session's running statement, because its client has asked for that or has gone, or its time is up.

Each of these is an *interrupt*. A statement notices one while it is in `wait`, or when it calls one of the checks,
which then raise PostgreSQL's error 57014. There are two deadlines: that of the whole statement, and that of each of its
requests to the store.

*Invariant*: a write that may have committed is never reported as cancelled. For that, whoever waits for a commit passes
a `stop` to `wait`, and the outcome of the commit decides what the client is told.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TypeVar

from nodes.gateway.dispatch.retries import SETTLED
from nodes.gateway.sessions.base.scheduler import Scheduler
from nodes.gateway.tasks import Canceller, Future
from nodes.pgwire.errors import cancelled, timed_out
from nodes.pgwire.settings import SessionSettings
from txstore.errors import StoreError, TxnOutcome

NEVER = 1 << 60  # stands for no deadline

T = TypeVar("T")
Stop = Callable[[StoreError], None]  # tries to end the awaited work with this error


class Interrupts:
    """Keeps the deadlines and the pending interrupt of one session.

    Times are monotonic milliseconds. One timer serves many statements: if it fires too early, it is set again.
    """

    def __init__(self, scheduler: Scheduler, settings: SessionSettings) -> None:
        self.has_timed_out = False
        self._scheduler = scheduler
        self._settings = settings
        self._statement_deadline = NEVER
        self._deadline = NEVER  # of the running request
        self._timer_at = NEVER
        self._cancel_timer: Canceller | None = None
        self._stop: Stop | None = None  # None unless the statement is waiting
        self._is_abandoned = False
        self._is_pending = False  # an interrupt has come, and no error has reported it yet

    def interrupt(self) -> None:
        """Cancels the running statement: at once if it waits for the store, or else before it next does."""
        self._is_pending = True
        if (stop := self._stop) is not None:
            self._stop = None
            stop(self._error())

    def abandon(self) -> None:
        """Cancels the running statement and all later ones, including COMMIT."""
        self._is_abandoned = True
        self.interrupt()

    def clear_pending(self) -> None:
        """Forgets a request to cancel that has come too late for its statement."""
        self._is_pending = False

    def start_clock(self) -> None:
        """Sets the deadline of a new statement. It has none unless the client has set `statement_timeout`."""
        timeout_ms = self._settings.statement_timeout_ms
        self._statement_deadline = self._scheduler.now_ms + timeout_ms if timeout_ms else NEVER
        self.has_timed_out = False

    @property
    def is_overdue(self) -> bool:
        """Returns whether the time of the statement is up, so that its next request will fail."""
        return self._scheduler.now_ms >= self._statement_deadline

    def begin_request(self) -> None:
        """Sets the deadline of a new request to the store, which limits the following waits. Raises the error of an
        interrupt.
        """
        self._deadline = min(self._statement_deadline, self._scheduler.now_ms + self._settings.request_timeout_ms)
        self._check(self._deadline)

    def check_request(self) -> None:
        """Raises the error of an interrupt, also if the time of the request is up."""
        self._check(self._deadline)

    def check_for_interrupts(self) -> None:
        """Raises the error of an interrupt, also if the time of the statement is up."""
        self._check(self._statement_deadline)

    def begin_commit(self) -> None:
        """Lifts the deadline for a commit, and forgets a request to cancel. It raises an error only after `abandon`.

        The deferred checks of a commit may wait for locks. As in PostgreSQL, `statement_timeout` does not limit that.
        """
        self._deadline = NEVER
        self._is_pending = False
        self._check(NEVER)

    def _check(self, deadline: int) -> None:
        self.has_timed_out = self._scheduler.now_ms >= deadline
        if self._is_pending or self._is_abandoned or self.has_timed_out:
            self._is_pending = False
            raise self._error()

    async def wait(self, future: Future[T], stop: Stop | None = None) -> T:
        """Awaits the future. An interrupt ends the wait with error 57014, but does not stop the work.

        With `stop`, an interrupt calls that instead, and the wait goes on until the work ends the future. So work that
        was stopped too late still returns its result.
        """
        self._stop = stop or future.resolve
        self._set_timer()
        try:
            return await future
        except StoreError as error:
            # The interrupt replaces an error only if it has ended the work, which then certainly did not happen.
            if not self._is_pending or error.info.outcome != TxnOutcome.DID_NOT_HAPPEN or SETTLED in error.info.detail:
                raise
            self._is_pending = False
            raise self._error() from None
        finally:
            self._stop = None

    async def wait_for_client(self, message: Awaitable[T], stop: Stop) -> T:
        """Awaits a message of the client during COPY. `stop` must end that wait with the given error.

        Only a `statement_timeout` that the client has set limits it. Without one, no interrupt ends the wait either.
        """
        if self._statement_deadline == NEVER:
            return await message
        self._deadline = self._statement_deadline
        self._stop = stop
        self._set_timer()
        try:
            return await message
        finally:
            self._stop = None

    def stop_timer(self) -> None:
        if self._cancel_timer is not None:
            self._cancel_timer()

    def _set_timer(self) -> None:
        if self._deadline < self._timer_at:
            env = self._scheduler.env
            self.stop_timer()
            self._timer_at = self._deadline
            self._cancel_timer = env.call_later(max(1, self._deadline - env.monotonic_ms()), self._on_timer)

    def _on_timer(self) -> None:
        self._timer_at = NEVER
        if self._stop is None:
            return
        if self._scheduler.env.monotonic_ms() < self._deadline:
            self._set_timer()
        else:
            self.has_timed_out = True
            self.interrupt()

    def _error(self) -> StoreError:
        return timed_out() if self.has_timed_out else cancelled()
