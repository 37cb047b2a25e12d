"""Tracks one request from its queue to its answer.

A request has `queue_s` seconds to get a thread, and `request_s` seconds in total. If it times out or its caller
disconnects, it leaves the queue, or its work on the nodes is cancelled. Its thread counts as busy until it returns.

*Invariant*: only the first answer counts. It is None if the caller has disconnected.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import Any

from txstore.client.work import Work
from txstore.errors import DID_NOT_HAPPEN, UNKNOWN, ErrorInfo
from txstore.server.api.errors import SAFE_METHODS
from txstore.server.web.answers import Answer, problem
from txstore.server.web.callers import Caller
from txstore.server.web.lanes import Full, Lane
from txstore.server.web.limits import Limits

Ask = Callable[["Job", dict[str, Any]], Answer]


class Job:
    """`scope` is the request's ASGI scope. `ask` runs in a thread, fills the WSGI environment and returns the
    answer."""

    def __init__(self, scope: Any, body: bytes, caller: Caller, lane: Lane[Job], ask: Ask, limits: Limits) -> None:
        self.scope, self.body, self.caller, self.ask = scope, body, caller, ask
        self.work = Work()
        self.answer: asyncio.Future[Answer | None] = asyncio.get_running_loop().create_future()
        self.lane = lane
        self._begun = False
        self.arrived = now = time.monotonic()
        self._until, self._last = now + limits.queue_s, now + limits.request_s

    def enter(self) -> None:
        """Queues the job. It starts at once if a thread is free."""
        try:
            self.lane.enter(self, self.caller.name)
        except Full:
            self.finish(self._refusal("has too many queued requests"))

    def begin(self) -> None:
        """Records that the job has a thread."""
        self._begun, self._until = True, self._last

    def leave(self, name: str) -> None:
        """Frees the job's thread. `name` is the name that the caller had when the job began."""
        self.lane.leave(self, name)

    def finish(self, answer: Answer | None) -> None:
        if not self.answer.done():
            self.answer.set_result(answer)

    def check(self, now: float) -> None:
        if now > self._until:
            self._stop(self._time_up() if self._begun else self._refusal("has waited too long for a thread"))

    def abandon(self) -> None:
        self._stop(None)

    def _stop(self, answer: Answer | None) -> None:
        if self.answer.done() and not self.answer.cancelled():  # a shutdown cancels the future
            return
        self.finish(answer)
        if self._begun:
            self.work.cancel()
        else:
            self.lane.leave(self, self.caller.name)

    def _refusal(self, why: str) -> Answer:
        """Returns 429 if the caller's own requests cause the wait, or 503 if other callers do."""
        seconds, is_busy = self.lane.retry_after(self.caller.name), self.lane.is_served(self.caller.name)
        code = "too_many_requests" if is_busy else "unavailable"
        words = f"The caller {why}. Nothing happened. Try again in {seconds} s."
        return problem(ErrorInfo(code, words, retryable=True), seconds)

    def _time_up(self) -> Answer:
        if self.scope["method"] in SAFE_METHODS:
            words = "The request took too long and was stopped. Nothing happened."
            return problem(ErrorInfo("unavailable", words, outcome=DID_NOT_HAPPEN, retryable=True), 1)
        words = "The request took too long and was stopped. It is not known whether it happened."
        return problem(ErrorInfo("outcome_unknown", words, outcome=UNKNOWN))
