"""Runs one TCP connection of a node, dialled or accepted: the handshake, then messages in and batches of frames out.

Its `ConnectionOwner` decides who may connect and receives the messages. Bad input from the other end never crashes the
node: the connection is closed, with one line in the log.

*Invariants*: until the handshake is done, only handshake frames of limited size are read. No message is delivered after
`close` or a refusal. A connection is closed when its send buffer exceeds a limit, so a slow reader cannot block the
node or exhaust its memory.
*Left out*: backpressure on a fast sender. The driver refuses excess work instead.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, cast

from txstore.errors import AuthenticationFailed
from txstore.protocol.frames import (
    LENGTH_BYTES,
    MAX_HANDSHAKE_BYTES,
    MAX_NODE_BYTES,
    FrameDecoder,
    FrameError,
    encode_frame,
)
from txstore.protocol.handshake import NODE, Handshake, PeerInfo, TooManyConnections, encode_refusal
from txstore.protocol.ids import node_name

MAX_LOG_LINES, LOG_PERIOD_S = 20, 10.0
_KEEPALIVE = ((socket.TCP_KEEPIDLE, 10), (socket.TCP_KEEPINTVL, 5), (socket.TCP_KEEPCNT, 3))


class ThrottledLog:
    """Limits the log lines that clients can cause, and later logs how many were suppressed."""

    def __init__(self, log: logging.Logger) -> None:
        self._log = log
        self._began_at = -LOG_PERIOD_S
        self._logged = self._suppressed = 0

    def warn(self, message: str) -> None:
        now = time.monotonic()
        if now - self._began_at >= LOG_PERIOD_S:
            if self._suppressed:
                self._log.warning("%d more connections were closed for such reasons", self._suppressed)
            self._began_at, self._logged, self._suppressed = now, 0, 0
        if self._logged < MAX_LOG_LINES:
            self._logged += 1
            self._log.warning("%s", message)
        else:
            self._suppressed += 1


@dataclass(frozen=True, slots=True)
class ConnectionLimits:
    """These limits apply to all connections of a transport."""

    connect_s: float = 2.0
    handshake_s: float = 3.0
    closing_s: float = 2.0  # after a close, the other end has this long to read the remaining data
    retry_min_s: float = 0.05
    retry_max_s: float = 1.0
    # A node redials when data stays unacknowledged this long. TCP's own retries may take minutes after a partition.
    unacknowledged_s: float = 5.0
    buffer_bytes: int = 2 * MAX_NODE_BYTES  # unsent data per connection; several shards may answer at once
    unauthenticated: int = 64  # accepted connections that have not proved a credential
    clients: int = 1_000  # authenticated connections that do not come from nodes


class ConnectionOwner(ABC):
    """Receives the callbacks of connections, always on the event loop."""

    limits: ConnectionLimits
    log: logging.Logger
    throttled_log: ThrottledLog
    sent_bytes: int
    received_bytes: int

    @abstractmethod
    def begin_handshake(self, is_dialler: bool) -> Handshake: ...

    @abstractmethod
    def on_connected(self, connection: Connection) -> None:
        """Reports a new connection. `on_closed` will follow."""

    @abstractmethod
    def refusal_reason(self, connection: Connection, peer: PeerInfo) -> str:
        """Returns why an authenticated peer is refused, or "". Raises TooManyConnections if it should retry later."""

    @abstractmethod
    def on_established(self, connection: Connection) -> None:
        """Reports that the handshake is done. The owner must call `deliver_to` here."""

    @abstractmethod
    def on_closed(self, connection: Connection, was_established: bool) -> None: ...

    @abstractmethod
    def on_output(self, connection: Connection) -> None:
        """Reports that the connection's output queue is no longer empty and needs a `flush`."""


class Connection(asyncio.Protocol):
    """`dialled_node` is the dialled node, or 0 for an accepted connection. `peer` identifies the other end, and is None
    until the handshake is done. Use a connection only on the loop's thread."""

    __slots__ = (
        "_decode",
        "_deliver",
        "_handshake",
        "_is_closed",
        "_output",
        "_owner",
        "_frame_decoder",
        "_timer",
        "_transport",
        "ended",
        "dialled_node",
        "peer",
    )

    def __init__(self, owner: ConnectionOwner, dialled_node: int = 0) -> None:
        self.dialled_node = dialled_node
        self.peer: PeerInfo | None = None
        self.ended: asyncio.Future[bool] = asyncio.get_running_loop().create_future()  # True: it had been established
        self._owner = owner
        self._handshake = owner.begin_handshake(is_dialler=dialled_node > 0)
        self._frame_decoder = FrameDecoder(MAX_HANDSHAKE_BYTES)
        self._decode: Callable[[bytes], object] | None = None
        self._deliver: Callable[[Any], None] | None = None
        self._output: list[bytes] = []
        self._is_closed = False
        self._timer: asyncio.TimerHandle | None = None  # of the handshake, later of the closing
        self._transport: asyncio.Transport | None = None

    # -- for the driver
    @property
    def is_open(self) -> bool:
        return not self._is_closed

    def send(self, payload: bytes) -> None:
        """Queues a message for the write at the end of this turn of the loop. A closed connection drops it."""
        if self._is_closed:
            return
        if not self._output:
            self._owner.on_output(self)
        self._output.append(len(payload).to_bytes(LENGTH_BYTES, "big"))
        self._output.append(payload)

    def close(self) -> None:
        """Sends the queued messages and stops receiving. The owner gets `on_closed` as usual."""
        self.flush()
        self._close()

    # -- for the owner
    def deliver_to(self, decode: Callable[[bytes], object], deliver: Callable[[Any], None], limit: int) -> None:
        """Starts to decode and deliver frames of up to `limit` bytes."""
        self._decode, self._deliver, self._frame_decoder.limit = decode, deliver, limit

    def flush(self) -> None:
        """Sends all queued messages in one write."""
        if self._is_closed or self._transport is None or not self._output:
            return
        data = b"".join(self._output)
        self._output.clear()
        self._transport.write(data)
        self._owner.sent_bytes += len(data)
        waiting = self._transport.get_write_buffer_size()
        if waiting > self._owner.limits.buffer_bytes:
            self.refuse(f"{waiting} bytes wait to be read by the other end")

    def drop(self) -> None:
        """Aborts the connection without a message or a log line."""
        self._close()
        if self._transport is not None:
            self._transport.abort()

    @property
    def descriptor(self) -> int:
        assert self._transport is not None, "the connection has a socket"
        return int(self._transport.get_extra_info("socket").fileno())

    def refuse(self, reason: str, is_full: bool = False) -> None:
        """Closes the connection and logs why. A dialler that is refused during the handshake gets the reason."""
        if self._is_closed:
            return
        warn = self._owner.log.warning if self.role == NODE else self._owner.throttled_log.warn
        warn(f"connection with {self.name} closed: {reason}")
        if self.peer is None and not self.dialled_node and self._transport is not None:
            self._transport.write(encode_frame(encode_refusal(reason, is_full)))
        self._close()
        if self.peer is not None and self._transport is not None:
            self._transport.abort()

    @property
    def role(self) -> str:
        """Returns the authenticated role of the other end, or "" during the handshake."""
        return self.peer.role if self.peer is not None else ""

    @property
    def secret(self) -> bytes:
        """Returns the secret that the other end authenticated with."""
        return self._handshake.secret

    @property
    def name(self) -> str:
        """Describes the other end for the log."""
        address = self._transport.get_extra_info("peername") if self._transport else None
        endpoint = "{}:{}".format(*address[:2]) if address else "nobody"
        if self.peer is None:
            return endpoint
        return f"{node_name(self.peer.node)} ({endpoint})" if self.peer.role == NODE else f"{self.peer.role} {endpoint}"

    # -- for the loop
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._set_socket_options(transport.get_extra_info("socket"))
        self._close_after(self._owner.limits.handshake_s, partial(self.refuse, "the handshake was not done in time"))
        self._owner.on_connected(self)
        for body in self._handshake.begin() if not self._is_closed else ():
            self._transport.write(encode_frame(body))

    def data_received(self, data: bytes) -> None:
        self._owner.received_bytes += len(data)
        bodies = self._frame_decoder.feed(data)
        while not self._is_closed:
            try:
                body = next(bodies, None)
                if body is None:
                    return
                message = self._read(body)
            except Exception as error:  # any error while decoding is the sender's fault
                self.refuse(str(error) or type(error).__name__, isinstance(error, TooManyConnections))
                return
            if self._deliver is not None:
                self._deliver(message)
            elif self._handshake.is_done:
                self._establish()

    def connection_lost(self, error: Exception | None) -> None:
        if not self._is_closed and self.peer is not None and (error or self.peer.role == NODE):
            self._owner.log.info("connection with %s lost: %s", self.name, error or "closed by the other end")
        self._is_closed = True
        self._output.clear()
        self._stop_timer()
        was_established = self.peer is not None
        if not self.ended.done():
            self.ended.set_result(was_established)
        self._owner.on_closed(self, was_established)

    def _read(self, body: bytes) -> object | None:
        """Decodes a frame, or feeds it to the handshake and returns None. It never calls the driver."""
        if self._decode is None:
            self._continue_handshake(body)
            return None
        return self._decode(body)

    def _continue_handshake(self, body: bytes) -> None:
        assert self._transport is not None, "data comes after the connection was made"
        answers = self._handshake.receive(body)
        peer = self._handshake.peer if self._handshake.is_done else None
        if peer is not None and (reason := self._owner.refusal_reason(self, peer)):
            raise AuthenticationFailed(reason)
        if self._handshake.wrong_role:
            self._owner.throttled_log.warn(f"connection with {self.name} refused: {self._handshake.wrong_role}")
        for answer in answers:
            self._transport.write(encode_frame(answer))
        if self._handshake.wrong_role:
            self._reject(self._transport)

    def _reject(self, transport: asyncio.Transport) -> None:
        """Half-closes after a refusal. After a full close, more data would cause a reset that may lose the reason."""
        self._is_closed = True
        transport.write_eof()
        self._close_after(self._owner.limits.closing_s, transport.abort)

    def _establish(self) -> None:
        self._stop_timer()
        self.peer = self._handshake.peer
        self._owner.on_established(self)

    def _close(self) -> None:
        self._is_closed = True
        self._output.clear()
        if self._transport is not None:
            self._transport.close()
            self._close_after(self._owner.limits.closing_s, self._transport.abort)

    def _close_after(self, seconds: float, close: Callable[[], None]) -> None:
        self._stop_timer()
        self._timer = asyncio.get_running_loop().call_later(seconds, close)

    def _stop_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _set_socket_options(self, sock: socket.socket) -> None:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for option, value in _KEEPALIVE:
            sock.setsockopt(socket.IPPROTO_TCP, option, value)
        if self.dialled_node:
            unacknowledged_ms = int(self._owner.limits.unacknowledged_s * 1000)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, unacknowledged_ms)


def refuse_all(body: bytes) -> object:
    """Serves as the decoder of a connection that must not receive anything."""
    raise FrameError(f"{len(body)} bytes arrived where none are expected")
