"""One complete request, from its place in a queue to its answer.

It has `queue_s` seconds to get a thread, and `request_s` seconds in all. When its time is up, or its caller hangs up,
it leaves the queue; if it already runs, its work at the nodes is cancelled. Its thread counts as taken until it ends.

*Invariant*: there is one answer, the first one; None if nobody waits for it any more.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import Any

from nodes.client.work import Work
from nodes.errors import DID_NOT_HAPPEN, UNKNOWN, ErrorInfo
from txstore.api.errors import SAFE_METHODS
from txstore.web.answers import Answer, problem
from txstore.web.callers import Caller
from txstore.web.lanes import Full, Lane
from txstore.web.limits import Limits

Ask = Callable[["Job", dict[str, Any]], Answer]


class Job:
    """`scope`: the request's, as ASGI has it. `ask` gives the answer, in a thread, and fills the WSGI environment."""

    def __init__(self, scope: Any, body: bytes, caller: Caller, lane: Lane[Job], ask: Ask, limits: Limits) -> None:
        self.scope, self.body, self.caller, self.ask = scope, body, caller, ask
        self.work = Work()
        self.answer: asyncio.Future[Answer | None] = asyncio.get_running_loop().create_future()
        self.lane = lane
        self._begun = False
        self.arrived = now = time.monotonic()
        self._until, self._last = now + limits.queue_s, now + limits.request_s

    def enter(self) -> None:
        """Into the queue, and to a thread if one is free."""
        try:
            self.lane.enter(self, self.caller.name)
        except Full:
            self.finish(self._refusal("has too many requests that wait"))

    def begin(self) -> None:
        """It has a thread."""
        self._begun, self._until = True, self._last

    def leave(self, name: str) -> None:
        """Its thread is free again. `name`: of the caller, as he was known when it began."""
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
        if self.answer.done() and not self.answer.cancelled():  # cancelled: the server ends
            return
        self.finish(answer)
        if self._begun:
            self.work.cancel()
        else:
            self.lane.leave(self, self.caller.name)

    def _refusal(self, why: str) -> Answer:
        """429 if the caller's own requests are in the way, 503 if it is those of all others."""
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
