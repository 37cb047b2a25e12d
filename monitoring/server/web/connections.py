"""Adds time and size limits to uvicorn's HTTP connection. They are enforced on the event loop, without a thread.

A request must arrive within `WebLimits.read_s` seconds, and the caller must read its response as quickly. A large one
gets more time while at least RATE bytes pass per second. `admission.py` limits the number of connections.

*Invariant*: an idle connection is closed without an answer. A browser opens connections in advance, and would mistake
that answer for the response to its next request.
"""

import logging
import re
import select
import time
from typing import Any, Protocol

from uvicorn.protocols.http.httptools_impl import STATUS_LINE, HttpToolsProtocol

from monitoring.server.web.admission import ConnectionLimiter
from monitoring.server.web.responses import RawResponse, problem
from nodes.hangs import send_heartbeat
from nodes.throttled_log import ThrottledLog
from txstore.config.environment import WebLimits
from txstore.errors import ErrorInfo
from txstore.protocol.limits import MAX_MESSAGE_BYTES

UPGRADE_HEADER = re.compile(rb"\r\nupgrade:", re.IGNORECASE)
RATE = 64 << 10  # bytes per second
MAX_HEAD_BYTES = 64 << 10
MAX_HEADERS = 200
MAX_PIPELINED = 64
"""One packet can bring thousands of headers or of whole requests. The parser stops where there are too many."""
MAX_REQUEST_BYTES = MAX_MESSAGE_BYTES + (12 << 20)
"""The server refuses a body over the API's limit, but reads and discards it, so that the sender gets to see the error.
Beyond this size it closes the connection instead."""

_refusals = ThrottledLog(logging.getLogger("txstore.web"))


class ParserLimitExceeded(Exception):
    """Stops the parser and closes the connection."""


class PendingRequest(Protocol):
    """A request that waits for its answer."""

    def check(self, now: float) -> None:
        """Ends the request if its time is up."""

    def abandon(self) -> None:
        """Ends the request, because its caller has disconnected."""


class HttpConnection(HttpToolsProtocol):
    """One client's HTTP connection, with the limits of this module. It implements `admission.LimitedConnection`.

    `address` is the client's, and `owner` is that address until a request has shown its user. `job` is the request that
    waits for its answer, and `body_bytes` counts the bytes of its body in memory.
    """

    def __init__(self, limiter: ConnectionLimiter, limits: WebLimits, **options: Any) -> None:
        super().__init__(**options)
        self.owner = ""
        self.address = ""
        self.is_authenticated = False
        self.job: PendingRequest | None = None
        self.body_bytes = 0
        self.is_paused = False  # the limiter has stopped its reading
        self.is_streaming = False  # it carries server-sent events
        self._early = b""  # bytes of the first request that arrived during a pause
        self._limiter = limiter
        self._limits = limits
        self._since = time.monotonic()  # the beginning of the period that `check` measures
        self._is_arriving = True  # a request is arriving, or the first one is expected
        self._has_head = False  # the headers of the current request are complete
        self._has_responded = False
        self._received = 0  # the bytes of the current request so far
        self._sent = 0  # the size of the last response
        self._transferred = 0  # the bytes that had been transferred at `_since`

    # uvicorn and asyncio call these methods.

    def connection_made(self, transport: Any) -> None:
        super().connection_made(transport)
        self.owner = self.address = self.client[0] if self.client else ""
        self._limiter.add(self)
        self._limiter.on_request(self)

    def connection_lost(self, exc: Exception | None) -> None:
        self._limiter.remove(self)
        super().connection_lost(exc)
        if self.job is not None:
            self.job.abandon()
        self.pipeline.clear()
        vars(self).update(cycle=None, scope=None)  # breaks the reference cycles, which would prolong collections

    def data_received(self, data: bytes | memoryview) -> None:
        data = bytes(data)  # this does not copy bytes, which is what the event loop passes
        # The loop waits for the interpreter lock after each socket. With busy threads and many connections, one turn
        # can take seconds, so the server's timer alone would make `up` kill a server that is only busy.
        send_heartbeat()
        if self.is_paused and not self.cycle:
            # The event loop starts to read a new connection even if it is paused, so this pauses it again. uvicorn
            # ignores a second pause unless reading was resumed in between.
            self._early += data
            self.flow.resume_reading()
            self.flow.pause_reading()
            return
        self._received += len(data)
        self._limiter.received(self, len(data))
        # Without its first letter, the quick test matches "Upgrade:" and "upgrade:". Data within a body is not changed.
        if b"pgrade:" in data and not (self._is_arriving and self._has_head):
            data = _without_upgrade(data)
        super().data_received(data)
        if self._is_arriving and self._received > (MAX_REQUEST_BYTES if self._has_head else MAX_HEAD_BYTES):
            self.send_400_response("The request or its headers are too long")

    def on_header(self, name: bytes, value: bytes) -> None:
        if len(self.headers) >= MAX_HEADERS:
            raise ParserLimitExceeded
        super().on_header(name, value)

    def on_message_begin(self) -> None:
        if len(self.pipeline) >= MAX_PIPELINED:
            raise ParserLimitExceeded
        super().on_message_begin()
        self.scope["state"]["connection"] = self
        self._limiter.on_request(self)
        self._since = time.monotonic()
        self._received = 0
        self._transferred = 0
        self._is_arriving = True
        self._has_head = False
        self._has_responded = False

    def on_headers_complete(self) -> None:
        self._has_head = True
        super().on_headers_complete()
        self.scope["state"]["cycle"] = self.cycle

    def on_message_complete(self) -> None:
        self._is_arriving = False
        super().on_message_complete()

    def on_response_complete(self) -> None:
        super().on_response_complete()
        if self.is_paused:  # uvicorn has resumed reading
            self.flow.pause_reading()

    def shutdown(self) -> None:
        """Lets a running request finish when the server stops, but ends a stream at once.

        A stream would never finish. Its caller reconnects, and continues where it was.
        """
        if self.is_streaming:
            self.end()
        else:
            super().shutdown()

    def send_400_response(self, msg: str) -> None:
        """Sends a 400 and closes the connection, because the caller violates HTTP or a limit."""
        # The client would take a 400 for the answer to an earlier request, or is not listening any more.
        if self.job is not None or self._has_responded or self.transport.is_closing():
            self.transport.abort()
            return
        self._send_last(problem(ErrorInfo("bad_request", f"{msg.rstrip('.')}. The connection is closed.")))
        self.transport.close()

    def _send_last(self, response: RawResponse) -> None:
        head = [STATUS_LINE[response.status], *(b"%s: %s\r\n" % header for header in response.headers)]
        self.transport.write(b"".join([*head, b"connection: close\r\n\r\n", response.body]))

    # asgi.py calls these methods.

    def begin(self, job: PendingRequest) -> None:
        """Attaches a complete request, and keeps reading to notice if the caller disconnects."""
        self.job = job
        if not self.is_paused:
            self.flow.resume_reading()

    def on_response(self, size: int, owner: str, is_authenticated: bool) -> None:
        """Records that a response of `size` bytes is about to be sent."""
        send_heartbeat()
        self.job = None
        self.body_bytes = 0
        self._has_responded = True
        self._since = time.monotonic()
        self._sent = size
        self._transferred = 0
        self._limiter.touch(self, owner, is_authenticated)

    def mark_disconnected(self, scope: Any) -> None:
        """Marks a request as disconnected. uvicorn fails to do that if pipelined requests follow it."""
        scope["state"].pop("cycle").disconnected = True

    # admission.py calls these methods.

    @property
    def is_waiting(self) -> bool:
        return self.job is not None

    def bytes_held(self) -> int:
        unread = len(self.cycle.body) if self.cycle else 0
        return self.body_bytes + unread + len(self._early) + self.transport.get_write_buffer_size()

    def check(self, now: float) -> None:
        """Enforces the time limit of the connection's state: waiting for an answer, sending, receiving, or idle."""
        if self.job is not None:
            self.job.check(now)
            if self.flow.read_paused and _has_hung_up(self.transport):
                self.end()
        elif unread := self.transport.get_write_buffer_size():
            if self._is_stuck(now, self._sent - unread):
                self.end()
        elif self._is_arriving and self.scope is not None:  # a request has begun
            if self._is_stuck(now, self._received):
                self.send_400_response(f"The request did not arrive within {self._limits.read_s} s")
        elif now - self._since > (self._limits.idle_s if self.is_authenticated else self._limits.read_s):
            self.transport.close()

    def _is_stuck(self, now: float, transferred: int) -> bool:
        """Returns whether the last `read_s` seconds were slower than RATE, and then begins a new period.

        `transferred` is the total of bytes so far. Within a period, the answer is False.
        """
        if now - self._since <= self._limits.read_s:
            return False
        passed = transferred - self._transferred
        self._since = now
        self._transferred = transferred
        return passed < RATE * self._limits.read_s

    def pause(self) -> None:
        self.is_paused = True
        self.flow.pause_reading()

    def resume(self) -> None:
        self.is_paused = False
        if self._is_arriving:
            self._since = time.monotonic()  # nothing could arrive until now
        if not self.transport.is_closing():
            self.flow.resume_reading()
            early = self._early
            self._early = b""
            if early:
                self.data_received(early)

    def refuse(self, reason: str) -> None:
        """Closes the connection and logs why. A request that has not begun to run gets the reason as its answer."""
        _refusals.warn(f"a connection from {self.address} is closed: {reason}")
        is_asking = bool(self._early) or (self._is_arriving and self.scope is not None)
        if is_asking and self.job is None and not self._has_responded and not self.transport.is_closing():
            self._send_last(problem(ErrorInfo("unavailable", f"{reason}. Nothing happened.", retryable=True), 1))
        self.end()

    def end(self) -> None:
        self.transport.abort()


def _without_upgrade(data: bytes) -> bytes:
    """Hides an Upgrade header. Some clients offer HTTP/2 with it, and the parser would then skip their body."""
    head, end, rest = data.partition(b"\r\n\r\n")
    return UPGRADE_HEADER.sub(b"\r\nx-not-taken:", head) + end + rest


def _has_hung_up(transport: Any) -> bool:
    """Returns whether the client has closed its end. A paused transport would not notice, so this polls."""
    poll = select.poll()
    poll.register(transport.get_extra_info("socket").fileno(), select.POLLRDHUP)
    return bool(poll.poll(0))
