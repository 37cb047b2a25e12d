"""Tracks one request from its queue to its answer.

A request has `queue_s` seconds to get a thread, and `request_s` seconds in total. If it times out, loses its token or
session, or its caller disconnects, it leaves the queue, or its work on the nodes is cancelled.
Its thread counts as busy until it returns.

*Invariant*: only the first answer counts. It is None if the caller has disconnected.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable
from functools import partial
from typing import Any

from monitoring.server.api.watches import Watch, watches
from monitoring.server.web.admission import Caller, FairQueue, QueueFull
from monitoring.server.web.responses import RawResponse, problem
from nodes.throttled_log import ThrottledLog
from txstore.client.cancellation import CancelScope
from txstore.config.environment import WebLimits
from txstore.config.http import BROWSER_SESSION_KEY
from txstore.errors import ErrorInfo, TxnOutcome
from txstore.problems import SAFE_METHODS

_rejections = ThrottledLog(logging.getLogger("txstore.web"))
_QUERY_PATH = "/api/v1/queries"  # it is posted to, but only reads
MAX_BLOCKED_BODY_BYTES = 64 << 10  # a larger job keeps its place while it waits, because it holds much memory

Handler = Callable[["HttpJob"], RawResponse]


def authorization_of(scope: Any) -> str:
    return str(dict(scope["headers"]).get(b"authorization", b"").decode("latin1"))


class HttpJob:
    """One request that needs a thread. Apart from `handler`, it is used on the event loop.

    `scope` is the request's ASGI scope. `handler` runs in the thread, fills the WSGI `environ` and returns the
    answer. The future `response` gets that answer, or an error if the request is refused or takes too long.
    """

    def __init__(
        self, scope: Any, body: bytes, caller: Caller, queue: FairQueue[HttpJob], handler: Handler, limits: WebLimits
    ) -> None:
        self.scope = scope
        self.body = body
        self.caller = caller
        self.handler = handler
        self.environ: dict[str, Any] = {}
        self.cancel_scope = CancelScope()
        self.response: asyncio.Future[RawResponse | None] = asyncio.get_running_loop().create_future()
        self.queue = queue
        self._started = False
        self.arrived = now = time.monotonic()
        self._deadline = now + limits.queue_s
        self._request_deadline = now + limits.request_s

    def enter(self) -> None:
        """Queues the job. It starts at once if a thread is free."""
        try:
            self.queue.enter(self, self.caller.name)
        except QueueFull:
            self.finish(self._rejection("has too many queued requests"))

    def begin(self) -> None:
        """Records that the job has a thread."""
        self._started = True
        self._deadline = self._request_deadline

    @property
    def only_reads(self) -> bool:
        return self.scope["method"] in SAFE_METHODS or self.scope["path"] == _QUERY_PATH

    def may_wait_for_lock(self) -> bool:
        """Returns whether the job is a small write whose thread waits for a node."""
        return self.cancel_scope.is_waiting and not self.only_reads and len(self.body) <= MAX_BLOCKED_BODY_BYTES

    def leave(self, name: str) -> None:
        """Frees the job's thread.

        `name` is the name that the caller had when the job began. Authentication may since have changed it from an
        address to a user.
        """
        self.queue.leave(self, name)

    def finish(self, response: RawResponse | None) -> None:
        """Sets the answer, unless the job has one already."""
        if not self.response.done():
            self.response.set_result(response)
        watches.pop(self, None)

    def check(self, now: float) -> None:
        """Stops the job if its time is up, and else watches its caller. Its connection calls this once a second."""
        if now > self._deadline and self._started:
            self._interrupt("took too long")
        elif now > self._deadline:
            self._stop(self._rejection("has waited too long for a thread"))
        elif self._started and not self.response.done():
            soon = self.response.get_loop().call_soon_threadsafe
            if (session := self.environ.get(BROWSER_SESSION_KEY)) is not None:
                watches[self] = Watch(session, partial(soon, self._interrupt, "has lost its session"))
            elif self.caller.has_token and self.caller.is_authenticated:
                watches[self] = Watch(
                    authorization_of(self.scope), partial(soon, self._interrupt, "has lost its token")
                )

    def _interrupt(self, reason: str) -> None:
        self._stop(self._interruption(reason))

    def abandon(self) -> None:
        """Stops the job without an answer, unless it has one already."""
        self._stop(None)

    def _stop(self, response: RawResponse | None) -> None:
        """Gives an unfinished job this answer, and cancels its work or takes it out of its queue."""
        if self.response.done() and not self.response.cancelled():  # a shutdown cancels the future
            return
        self.finish(response)
        if self._started:
            self.cancel_scope.cancel()
        else:
            self.queue.leave(self, self.caller.name)

    def _rejection(self, reason: str) -> RawResponse:
        """Returns the error for a job that gets no thread. `reason` completes the sentence "The caller …".

        It is a 429 if the caller's own requests hold threads, and otherwise a 503, because others cause the wait.
        """
        seconds = self.queue.retry_after(self.caller.name)
        has_threads = self.queue.is_served(self.caller.name)
        code = "too_many_requests" if has_threads else "unavailable"
        _rejections.warn(f"a request is refused: {self.caller.name} {reason}")
        message = f"The caller {reason}. Nothing happened. Try again in {seconds} s."
        return problem(ErrorInfo(code, message, retryable=True), seconds)

    def _interruption(self, reason: str) -> RawResponse:
        """Returns the error for a request that was stopped while it ran.

        A write has an unknown outcome. So has a step of an open transaction, because a later commit may include it.
        """
        if self.only_reads:
            message = f"The request {reason} and was stopped. Nothing happened."
            return problem(ErrorInfo("unavailable", message, outcome=TxnOutcome.DID_NOT_HAPPEN, retryable=True), 1)
        message = f"The request {reason} and was stopped. It is not known whether it happened."
        return problem(ErrorInfo("outcome_unknown", message, outcome=TxnOutcome.UNKNOWN))
