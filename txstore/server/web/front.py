"""Reads a request on the event loop, lets Django answer it in a thread, and sends the response from the loop.

An unknown token is checked before the body is read. So strangers use few threads, only briefly, and cannot make the
server read large bodies.

`/healthz`, `/readyz` and `/metrics` are the same for all callers, so concurrent requests share one thread's answer.
While callers are being slowed down, later requests get it too, for up to SHARED_S.

*Left out*: a body without a Content-Length, or over the limit, is not read. Django refuses it by its headers.
"""

from __future__ import annotations

import asyncio
import logging
import sys
import time
import traceback
from collections.abc import Callable
from functools import partial
from typing import Any

from django.conf import settings

from txstore.client.work import Cancelled
from txstore.server.api.errors import internal
from txstore.server.web import events, metrics
from txstore.server.web.answers import Answer, problem
from txstore.server.web.callers import Caller, Callers
from txstore.server.web.connections import Connection
from txstore.server.web.django_calls import AUTHENTICATED, ask, authenticate
from txstore.server.web.garbage import Garbage
from txstore.server.web.jobs import Job
from txstore.server.web.lanes import Lane
from txstore.server.web.limits import Limits
from txstore.server.web.pace import ALLOWANCE, STRANGER_ALLOWANCE, Pace
from txstore.server.web.threads import Threads

SAME_FOR_ALL = ("/healthz", "/readyz", "/metrics")
HEALTH = (*SAME_FOR_ALL, "/api/v1/health")
# These threads are reserved for their kind of request.
HEALTH_THREADS, PAGE_THREADS, STRANGER_THREADS = 8, 16, 8
STRANGER_BODY_BYTES = 64 << 10
CANCELLED_S = 0.1  # the CPU time charged for a cancelled request, for which nodes kill and replace helper processes
SHARED_S = 1.0
PAUSE_S = 0.1
NOTICE_S = 0.02  # the interval between measurements of the event loop's lag
SHORT_S = 0.0005
"""Python switches threads at this interval while callers are being slowed down, because its default of 5 ms delays
small requests. Using it all the time would cost a point read a seventh more CPU time."""

logger = logging.getLogger("txstore.server.web")


class Front:
    """Wraps a WSGI application as an ASGI application."""

    def __init__(self, application: Callable[..., Any], limits: Limits) -> None:
        self._limits = limits
        self._ask = partial(ask, application)
        self._callers = Callers()
        self._asked: dict[tuple[Any, ...], Job] = {}  # the latest request for each shared answer
        self._pace, self._usual_s = Pace(), sys.getswitchinterval()
        self._jobs, self._is_watching = 0, False
        may_begin = self._pace.may_begin
        self._users, self._pages = self._lane(limits.threads, may_begin), self._lane(PAGE_THREADS, may_begin)
        self._visitors, self._strangers = (self._lane(STRANGER_THREADS, may_begin) for _ in range(2))
        self._health = self._lane(HEALTH_THREADS, lambda _: True)
        self._threads, self._garbage, self._streams = Threads(), Garbage(), events.Streams(limits)
        lanes = (self._users, self._pages, self._visitors, self._strangers, self._health)
        metrics.gauges["txstore_http_requests_waiting"] = lambda: sum(lane.waiting for lane in lanes)

    async def __call__(self, scope: Any, receive: Callable[..., Any], send: Callable[..., Any]) -> None:
        connection: Connection = scope["state"]["connection"]
        began, headers = time.monotonic(), dict(scope["headers"])
        caller = self._callers.of(headers, connection.address)
        is_stream = events.is_wanted(scope, headers)
        scope = events.resumed(scope, headers) if is_stream else scope
        answer: Answer | None = AUTHENTICATED
        if caller.has_token and not caller.is_known and scope["path"] not in SAME_FOR_ALL:
            caller, answer = await self._answer(Job(scope, b"", caller, self._strangers, authenticate, self._limits))
        if answer is AUTHENTICATED:
            body = await _read(headers, caller, receive, connection)
            lane = self._lane_of(scope["path"], caller)
            if body is None:
                answer = None
            else:
                caller, answer = await self._answer(Job(scope, body, caller, lane, self._ask, self._limits))
        if answer is None or connection.transport.is_closing():
            connection.mark_disconnected(scope)
            return
        if is_stream and answer.status == 200:
            answer = self._streams.refusal(scope, caller.user) or answer
        metrics.count_answer(answer.status, time.monotonic() - began)
        connection.answered(len(answer.body), caller.name, caller.is_known)
        if is_stream and answer.status == 200:
            streaming = self._streams.serve(scope, caller.user, answer, partial(self._ask_again, caller), send)
            del answer  # the stream may last for days
            await streaming
            return
        await send({"type": "http.response.start", "status": answer.status, "headers": answer.headers})
        await send({"type": "http.response.body", "body": answer.body})

    async def _ask_again(self, caller: Caller, scope: Any) -> Answer | None:
        return (await self._answer(Job(scope, b"", caller, self._users, self._ask, self._limits)))[1]

    async def _answer(self, job: Job) -> tuple[Caller, Answer | None]:
        """Runs the job. Returns the updated caller, and the answer or None if the caller has disconnected."""
        connection: Connection = job.scope["state"]["connection"]
        connection.begin(job)
        self._jobs += 1
        if not self._is_watching:
            self._watch()
        try:
            self._enter(job)
            answer = await job.answer
        finally:
            job.abandon()
            connection.job = None
            self._jobs -= 1
        return job.caller, answer

    def _lane(self, threads: int, may_begin: Callable[[str], bool]) -> Lane[Job]:
        return Lane(threads, self._limits.threads_per_user, self._limits.queue_per_user, self._start, may_begin)

    def _watch(self) -> None:
        """Keeps measuring the event loop's lag while there are requests."""
        loop = asyncio.get_running_loop()

        def look() -> None:
            self._pace.notice(loop.time() - due)
            sys.setswitchinterval(SHORT_S if self._pace.is_slowing else self._usual_s)
            for lane in (self._users, self._pages, self._visitors, self._strangers):
                lane.start_waiting()
            self._is_watching = False
            if self._jobs:
                self._watch()

        self._is_watching = True
        due = loop.time() + NOTICE_S
        loop.call_at(due, look)

    def _lane_of(self, path: str, caller: Caller) -> Lane[Job]:
        if path in SAME_FOR_ALL or (path in HEALTH and caller.is_known):
            return self._health
        if caller.is_known:
            return self._users if caller.has_token else self._pages
        return self._strangers if path.startswith("/api/") else self._visitors

    def _enter(self, job: Job) -> None:
        """Queues the job in its lane, or lets it share the answer of an identical request."""
        if job.scope["path"] not in SAME_FOR_ALL:
            job.enter()
            return
        hosts = (value for name, value in job.scope["headers"] if name == b"host")
        question = (job.scope["path"], job.scope["method"], job.scope["query_string"], *hosts)
        first = self._asked.get(question)

        def follow(answer: asyncio.Future[Answer | None]) -> None:
            found = None if answer.cancelled() else answer.result()
            if found is not None:
                job.finish(found)
            elif not job.answer.done():  # the first caller has disconnected
                self._enter(job)

        if first is not None and self._may_share(first):
            first.answer.add_done_callback(follow)
        else:
            self._asked = {key: each for key, each in self._asked.items() if self._may_share(each)}
            self._asked[question] = job
            job.enter()

    def _may_share(self, job: Job) -> bool:
        """A good answer is used again for a moment while the server is crowded."""
        if not job.answer.done():
            return True
        if job.answer.cancelled() or (answer := job.answer.result()) is None or job.scope["query_string"]:
            return False
        return answer.status == 200 and self._pace.is_slowing and time.monotonic() < job.arrived + SHARED_S

    def _start(self, job: Job) -> None:
        job.begin()
        self._threads.run(partial(self._run, job, asyncio.get_running_loop()))

    def _run(self, job: Job, loop: asyncio.AbstractEventLoop) -> None:
        """Runs the job in a thread."""
        environ: dict[str, Any] = {}
        answer = None
        begun = time.thread_time()
        try:
            with job.work:
                answer = job.ask(job, environ)
        except Cancelled as cancelled:
            traceback.clear_frames(cancelled.__traceback__)  # frees the parsed body without a garbage collection
        except Exception:  # this is a bug of the server, because Django handles the errors of its views
            logger.exception("%s %s failed", job.scope["method"], job.scope["path"])
            answer = problem(internal(job.scope["method"]))
        loop.call_soon_threadsafe(self._ended, job, answer, environ, time.thread_time() - begun)

    def _ended(self, job: Job, answer: Answer | None, environ: dict[str, Any], cpu_s: float) -> None:
        """Finishes the job on the event loop."""
        self._threads.done()
        name, allowance = job.caller.name, ALLOWANCE if job.caller.is_known else STRANGER_ALLOWANCE
        charged_s = cpu_s + (CANCELLED_S if job.work.is_cancelled else 0.0)
        self._pace.used(name, charged_s, allowance, is_admin=job.lane is self._pages)
        if answer is not None:
            job.caller = self._callers.learn(job.caller, environ, answer.status)
        job.finish(answer)
        job.leave(name)
        self._garbage.add(len(job.body) + (len(answer.body) if answer else 0))


async def _read(
    headers: dict[bytes, bytes], caller: Caller, receive: Callable[..., Any], connection: Connection
) -> bytes | None:
    """Returns the body, b"" if Django will refuse it, or None if the caller disconnects first."""
    most = settings.MAX_BODY_BYTES if caller.is_known else STRANGER_BODY_BYTES
    if b"transfer-encoding" in headers or int(headers.get(b"content-length") or 0) > most:
        return b""
    pieces = []
    while True:
        while connection.is_paused:
            await asyncio.sleep(PAUSE_S)
        message = await receive()
        if message["type"] == "http.disconnect":
            return None
        pieces.append(message["body"])
        connection.held += len(message["body"])
        if not message["more_body"]:
            return b"".join(pieces)
