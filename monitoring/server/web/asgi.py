"""Reads a request on the event loop, lets Django answer it in a thread, and sends the response from the loop.

Each request becomes a job (jobs.py), which waits for a thread in the queue for its kind (admission.py).

A token that the server has not seen yet is checked before the body is read. So a wrong token occupies only one of the
few threads for anonymous callers. The server keeps no anonymous caller's body over MAX_ANONYMOUS_BODY_BYTES.

`/healthz`, `/readyz` and `/metrics` are the same for all callers, so concurrent requests share one thread's answer.
While the server is overloaded (`CpuThrottle.is_throttling`), later requests get it too, for up to SHARED_S.

*Left out*: a body without a Content-Length, or over the limit, is not read. Django refuses it by its headers.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import sys
import threading
import time
import traceback
from _thread import start_new_thread
from collections.abc import Callable
from functools import partial
from queue import SimpleQueue
from typing import Any

from django.conf import settings
from django.urls import get_resolver

from monitoring.server import store
from monitoring.server.web import metrics, sse
from monitoring.server.web.admission import ALLOWANCE, ANONYMOUS_ALLOWANCE, Caller, CallerCache, CpuThrottle, FairQueue
from monitoring.server.web.connections import HttpConnection
from monitoring.server.web.jobs import HttpJob
from monitoring.server.web.responses import RawResponse, problem
from monitoring.server.web.wsgi_adapter import AUTHENTICATED, authenticate, call_application
from txstore.client.cancellation import Cancelled
from txstore.config.environment import WebLimits
from txstore.problems import internal_error_info

# An answer may be used again for this long. That of /metrics lasts longer, because all nodes work for it.
SHARED_S = {"/healthz": 1.0, "/readyz": 1.0, "/metrics": 10.0}
SHARED_PATHS = tuple(SHARED_S)
MAX_SHARED_JOBS = 64  # a caller can vary the Host header, and each job keeps its answer
HEALTH_PATHS = (*SHARED_PATHS, "/api/v1/health")
# These threads are reserved for their kind of request.
HEALTH_THREADS = 8
PAGE_THREADS = 16
ANONYMOUS_THREADS = 8
MAX_ANONYMOUS_BODY_BYTES = 64 << 10
CANCELLED_S = 0.1  # extra CPU time charged for a cancelled request, because a node may have to replace a worker process
PAUSE_S = 0.1  # the reader of a body looks this often whether its connection is still paused
BLOCKED_S = 0.1  # a write that still waits for its node after this long probably waits for a lock
LAG_SAMPLE_S = 0.02  # the interval between measurements of the event loop's lag
SHORT_SWITCH_INTERVAL_S = 0.0005
"""Python switches threads at this interval while callers are being slowed down, because its default of 5 ms delays
small requests. Using it all the time would cost a point read a seventh more CPU time."""

logger = logging.getLogger("txstore.web")


class ThreadPool:
    """Provides the pool of threads that run requests. Each thread has its own connection to Django's database.

    Only the event loop uses it, and limits the number of concurrent tasks. A new thread starts only when all others are
    busy. `ThreadPoolExecutor` took a fifth of the server's time for this.
    """

    def __init__(self) -> None:
        self._tasks: SimpleQueue[Callable[[], None]] = SimpleQueue()
        self._busy = 0  # the tasks that are not done
        self._count = 0  # the threads

    def run(self, task: Callable[[], None]) -> None:
        """Runs the task in a thread. The task must not raise, and the caller must call `done` afterwards."""
        self._busy += 1
        if self._busy > self._count:
            self._count += 1
            start_new_thread(self._work, ())  # Thread.start would block the event loop until the thread has run
        self._tasks.put(task)

    def done(self) -> None:
        """Records that a task has ended, so that its thread counts as free."""
        self._busy -= 1

    def _work(self) -> None:
        while True:
            self._tasks.get()()


GC_THRESHOLDS = 2_000, 5, 40  # a full collection stops all requests, for 0.1 s with a thousand connections
MAX_GARBAGE_BYTES = 128 << 20


class RequestClock(threading.local):
    """Counts each thread's CPU time without garbage collections, because any caller may have left that garbage."""

    _collecting_s = 0.0
    _collection_began = 0.0

    def seconds(self) -> float:
        return time.thread_time() - self._collecting_s

    def on_collection(self, phase: str, info: object) -> None:
        """Times a garbage collection. Python calls this at its start and its end, in the collecting thread."""
        if phase == "start":
            self._collection_began = time.thread_time()
        else:
            self._collecting_s += time.thread_time() - self._collection_began


_request_clock = RequestClock()


def configure_gc() -> None:
    """Excludes everything loaded so far from collections, raises Python's thresholds, and times collections."""
    get_resolver().url_patterns  # noqa: B018  (loads all pages)
    gc.collect()
    gc.freeze()
    gc.set_threshold(*GC_THRESHOLDS)
    gc.callbacks.append(_request_clock.on_collection)


class GcTrigger:
    """Runs a garbage collection whenever finished requests have had MAX_GARBAGE_BYTES of bodies.

    Their bodies stay in reference cycles, and Python's own thresholds count only objects, whatever their size.
    """

    def __init__(self) -> None:
        self._bytes = 0

    def add(self, size: int) -> None:
        self._bytes += size
        if self._bytes > MAX_GARBAGE_BYTES:
            self._bytes = 0
            gc.collect()


class AsgiApplication:
    """Serves Django's WSGI application to uvicorn, as an ASGI application with admission control."""

    def __init__(self, application: Callable[..., Any], limits: WebLimits) -> None:
        self._limits = limits
        self._handler = partial(call_application, application)
        self._callers = CallerCache()
        self._shared_jobs: dict[tuple[Any, ...], HttpJob] = {}  # the latest request for each shared answer
        self._throttle = CpuThrottle()
        self._switch_interval_s = sys.getswitchinterval()
        self._jobs = 0  # the requests that wait for their answers
        self._is_monitoring = False  # a measurement of the event loop's lag is scheduled
        # Each kind of request has its own queue and threads (see `_queue_for`).
        self._users = self._new_queue(limits.threads, limits.blocked)
        self._pages = self._new_queue(PAGE_THREADS)
        self._anonymous_pages = self._new_queue(ANONYMOUS_THREADS)
        self._anonymous_api = self._new_queue(ANONYMOUS_THREADS)
        self._health = self._new_queue(HEALTH_THREADS)
        self._threads = ThreadPool()
        self._gc_trigger = GcTrigger()
        self._streams = sse.EventStreams(limits)
        queues = (self._users, self._pages, self._anonymous_pages, self._anonymous_api, self._health)
        metrics.gauges["txstore_http_requests_waiting"] = lambda: sum(queue.waiting for queue in queues)

    async def __call__(self, scope: Any, receive: Callable[..., Any], send: Callable[..., Any]) -> None:
        connection: HttpConnection = scope["state"]["connection"]
        start = time.monotonic()
        headers = dict(scope["headers"])
        caller = self._callers.of(headers, connection.address)
        is_stream = sse.is_stream_request(scope, headers)
        scope = sse.resumed(scope, headers) if is_stream else scope
        # First a job of its own checks an unknown token. While `response` is AUTHENTICATED, the request may go on.
        response: RawResponse | None = AUTHENTICATED
        if caller.has_token and not caller.is_authenticated and scope["path"] not in SHARED_PATHS:
            job = HttpJob(scope, b"", caller, self._anonymous_api, authenticate, self._limits)
            caller, response = await self._run_job(job)
        # Then the body is read, and Django answers.
        if response is AUTHENTICATED:
            body = await _read(headers, caller, receive, connection)
            queue = self._queue_for(scope["path"], caller)
            if body is None:
                response = None
            else:
                caller, response = await self._run_job(HttpJob(scope, body, caller, queue, self._handler, self._limits))
        if response is None or connection.transport.is_closing():
            connection.mark_disconnected(scope)
            return
        # For a stream, Django's answer is only its first page, and the stream may still be refused.
        if is_stream and response.status == 200:
            response = self._streams.rejection(scope, caller.user, response) or response
        metrics.count_response(response.status, time.monotonic() - start)
        connection.on_response(len(response.body), caller.name, caller.is_authenticated)
        if is_stream and response.status == 200:
            streaming = self._streams.serve(scope, caller.user, response, partial(self._fetch_page, caller), send)
            del response  # the stream may last for days
            await streaming
            return
        await send({"type": "http.response.start", "status": response.status, "headers": response.headers})
        await send({"type": "http.response.body", "body": response.body})

    async def _fetch_page(self, caller: Caller, scope: Any) -> RawResponse | None:
        """Has Django answer a stream's request for a further page. Returns None if the caller has disconnected."""
        return (await self._run_job(HttpJob(scope, b"", caller, self._users, self._handler, self._limits)))[1]

    async def _run_job(self, job: HttpJob) -> tuple[Caller, RawResponse | None]:
        """Runs the job. Returns the updated caller, and the answer or None if the caller has disconnected."""
        connection: HttpConnection = job.scope["state"]["connection"]
        connection.begin(job)
        self._jobs += 1
        if not self._is_monitoring:
            self._monitor_lag()
        try:
            self._enter(job)
            response = await job.response
        finally:
            job.abandon()
            connection.job = None
            self._jobs -= 1
        return job.caller, response

    def _new_queue(self, threads: int, blocked: int = 0) -> FairQueue[HttpJob]:
        """Returns a queue with this many threads. The throttle applies to all queues but that of the health checks."""

        def may_begin(caller: str) -> bool:
            return queue is self._health or self._throttle.may_begin(caller, queue)

        limits = self._limits
        queue = FairQueue(threads, limits.threads_per_user, limits.queue_per_user, self._start, may_begin, blocked)
        return queue

    def _monitor_lag(self) -> None:
        """Keeps measuring the event loop's lag while there are requests."""
        loop = asyncio.get_running_loop()

        def sample_lag() -> None:
            self._throttle.observe_lag(loop.time() - due)
            sys.setswitchinterval(SHORT_SWITCH_INTERVAL_S if self._throttle.is_throttling else self._switch_interval_s)
            self._users.set_aside(HttpJob.may_wait_for_lock, time.monotonic() - BLOCKED_S)
            for queue in (self._users, self._pages, self._anonymous_pages, self._anonymous_api):
                queue.start_waiting()
            self._is_monitoring = False
            if self._jobs:
                self._monitor_lag()

        self._is_monitoring = True
        due = loop.time() + LAG_SAMPLE_S
        loop.call_at(due, sample_lag)

    def _queue_for(self, path: str, caller: Caller) -> FairQueue[HttpJob]:
        """Chooses the queue: for health checks, or else for the API or the pages, of users or of anonymous callers."""
        if path in SHARED_PATHS or (path in HEALTH_PATHS and caller.is_authenticated):
            return self._health
        if caller.is_authenticated:
            return self._users if caller.has_token else self._pages
        return self._anonymous_api if path.startswith("/api/") else self._anonymous_pages

    def _enter(self, job: HttpJob) -> None:
        """Queues the job, or lets it share the answer of an identical request."""
        if job.scope["path"] not in SHARED_PATHS:
            job.enter()
            return
        hosts = (value for name, value in job.scope["headers"] if name == b"host")
        request_key = (job.scope["path"], job.scope["method"], job.scope["query_string"], *hosts)
        first = self._shared_jobs.get(request_key)

        def follow(response: asyncio.Future[RawResponse | None]) -> None:
            answer = None if response.cancelled() else response.result()
            if answer is not None:
                job.finish(answer)
            elif not job.response.done():  # the first caller has disconnected
                self._enter(job)

        if first is not None and self._may_share(first):
            first.response.add_done_callback(follow)
        else:
            # This job computes a new answer. Answers that may not be shared any more are dropped at this point.
            latest = list(self._shared_jobs.items())[-MAX_SHARED_JOBS:]
            self._shared_jobs = {key: shared_job for key, shared_job in latest if self._may_share(shared_job)}
            self._shared_jobs[request_key] = job
            job.enter()

    def _may_share(self, job: HttpJob) -> bool:
        """Returns whether another request may get this job's answer.

        It may while the job is running. A good answer is also used again for a moment while the server is overloaded.
        """
        if not job.response.done():
            return True
        if job.response.cancelled() or (response := job.response.result()) is None or job.scope["query_string"]:
            return False
        is_fresh = time.monotonic() < job.arrived + SHARED_S[job.scope["path"]]
        return response.status == 200 and self._throttle.is_throttling and is_fresh

    def _start(self, job: HttpJob) -> None:
        """Gives the job to a thread. The queues call this when it is the job's turn."""
        job.begin()
        is_costly = self._throttle.is_throttling and self._throttle.is_paced(job.caller.name)
        self._throttle.on_begin(job.caller.name, job.queue)
        self._threads.run(partial(self._run, job, is_costly, asyncio.get_running_loop()))

    def _run(self, job: HttpJob, is_costly: bool, loop: asyncio.AbstractEventLoop) -> None:
        """Runs the job in a thread, and passes its answer and its CPU time back to the event loop.

        A job that `is_costly` reaches the nodes through separate connections (`store.is_costly_request`).
        """
        store.is_costly_request.set(is_costly)
        response = None
        start = _request_clock.seconds()
        try:
            with job.cancel_scope:
                response = job.handler(job)
        except Cancelled as cancelled:
            traceback.clear_frames(cancelled.__traceback__)  # frees the parsed body without a garbage collection
        except Exception:  # this is a bug of the server, because Django handles the errors of its views
            logger.exception("%s %s failed", job.scope["method"], job.scope["path"])
            response = problem(internal_error_info(job.scope["method"]))
        loop.call_soon_threadsafe(self._on_done, job, response, _request_clock.seconds() - start)

    def _on_done(self, job: HttpJob, response: RawResponse | None, cpu_s: float) -> None:
        """Charges the caller, delivers the answer and frees the thread, on the event loop."""
        self._threads.done()
        name = job.caller.name  # the queue knows the job by this name, which authentication may change below
        allowance = ALLOWANCE if job.caller.is_authenticated else ANONYMOUS_ALLOWANCE
        charged_s = cpu_s + (CANCELLED_S if job.cancel_scope.is_cancelled else 0.0)
        self._throttle.charge(name, charged_s, allowance, is_admin=job.queue is self._pages)
        if response is not None:
            job.caller = self._callers.update(job.caller, job.environ, response.status)
        job.finish(response)
        job.leave(name)
        self._gc_trigger.add(len(job.body) + (len(response.body) if response else 0))


async def _read(
    headers: dict[bytes, bytes], caller: Caller, receive: Callable[..., Any], connection: HttpConnection
) -> bytes | None:
    """Returns the request's body, or None if the caller disconnects first.

    A body that is chunked or over the caller's limit is not read, and b"" stands in for it.
    """
    limit = settings.MAX_BODY_BYTES if caller.is_authenticated else MAX_ANONYMOUS_BODY_BYTES
    if b"transfer-encoding" in headers or int(headers.get(b"content-length") or 0) > limit:
        return b""
    pieces = []
    while True:
        while connection.is_paused:
            await asyncio.sleep(PAUSE_S)
        message = await receive()
        if message["type"] == "http.disconnect":
            return None
        pieces.append(message["body"])
        connection.body_bytes += len(message["body"])
        if not message["more_body"]:
            return b"".join(pieces)
