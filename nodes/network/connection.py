"""Runs one TCP connection of a node, dialled or accepted: TLS, introductions, then messages in and batches out.

The *handshake* is mutual TLS, after which the accepting end sends an `Introduction` with its number and its cluster. A
dialling node answers with its own, and a client sends none. The connection is then *established*. Each message is a
*frame*: its length in four bytes, and its body (docs/architecture/replication.md#wire).

Its `ConnectionOwner` decides who may connect and receives the messages. Bad input from the other end never crashes the
node: the connection is closed, with one line in the log.

*Invariants*: until the handshake is done, only handshake frames of limited size are read. No message is delivered after
`close` or a refusal. A connection is closed when its send buffer exceeds a limit, so a slow reader cannot block the
node or exhaust its memory.

*Left out*: backpressure on a fast sender. The *driver*, which handles the node's messages (nodes/replicas/driver.py),
refuses excess work instead.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import ssl
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, cast

from nodes.throttled_log import ThrottledLog
from txstore.errors import AuthenticationFailed
from txstore.protocol.audit import VIA_CLIENT
from txstore.protocol.credentials import Bundle, Certificate, CredentialRole
from txstore.protocol.frames import (
    LENGTH_BYTES,
    MAX_HANDSHAKE_BYTES,
    MAX_NODE_BYTES,
    FrameDecoder,
    FrameError,
    encode_frame,
)
from txstore.protocol.handshake import (
    Introduction,
    TemporaryRefusal,
    encode_introduction,
    encode_refusal,
    explain,
    peer_certificate,
    read_introduction,
)
from txstore.protocol.ids import node_name
from txstore.protocol.requests import Origin
from txstore.protocol.tls import TlsSession

_NO_CERTIFICATE = Certificate("")
# TCP probes a connection after 10 s of silence and then every 5 s, and gives it up after 3 unanswered probes.
_KEEPALIVE = ((socket.TCP_KEEPIDLE, 10), (socket.TCP_KEEPINTVL, 5), (socket.TCP_KEEPCNT, 3))


@dataclass(frozen=True, slots=True)
class ConnectionLimits:
    """The timeouts, in seconds, and the limits that apply to all connections of a transport."""

    connect_s: float = 2.0  # to look up a peer's address and connect to it
    handshake_s: float = 3.0  # of a dialled connection
    accepted_handshake_s: float = 30.0  # in a crowd, a client may have to wait for the handshakes of all others
    closing_s: float = 2.0  # after a close, the other end has this long to read the remaining data
    retry_min_s: float = 0.05  # the pause before a redial doubles from this
    retry_max_s: float = 1.0  # up to this
    # A node redials when data stays unacknowledged this long. TCP's own retries may take minutes after a partition.
    unacknowledged_s: float = 5.0
    buffer_bytes: int = 2 * MAX_NODE_BYTES  # unsent data per connection; several shards may answer at once
    unauthenticated: int = 1_100  # connections in their handshake; all clients and nodes may come at once
    clients: int = 1_000  # authenticated connections that do not come from nodes


class ConnectionOwner(ABC):
    """Receives the callbacks of connections, always on the event loop."""

    limits: ConnectionLimits
    log: logging.Logger
    throttled_log: ThrottledLog
    sent_bytes: int
    received_bytes: int

    @abstractmethod
    def current_bundle(self) -> Bundle:
        """Returns this node's current certificate and trusted authorities, with which a new connection runs TLS."""

    @abstractmethod
    def introduction(self, connection: Connection) -> Introduction:
        """Returns what this node tells the other end about itself."""

    @abstractmethod
    def on_connected(self, connection: Connection) -> None:
        """Reports a new connection. `on_closed` will follow."""

    @abstractmethod
    def check_certificate(self, connection: Connection) -> None:
        """Raises AuthenticationFailed or TemporaryRefusal unless the holder of a verified certificate may connect."""

    @abstractmethod
    def check_node(self, connection: Connection, peer: Introduction) -> None:
        """Raises AuthenticationFailed unless this node may connect."""

    @abstractmethod
    def on_established(self, connection: Connection) -> None:
        """Reports that the handshake is done. The owner must call `deliver_to` here."""

    @abstractmethod
    def on_closed(self, connection: Connection, was_established: bool) -> None:
        """Reports that the connection has ended, whichever end closed it."""

    @abstractmethod
    def on_output(self, connection: Connection) -> None:
        """Reports that the connection's output queue is no longer empty and needs a `flush`."""


class Connection(asyncio.Protocol):
    """One TLS connection to another node or from a client. Use it only on the loop's thread.

    `dialled_node` is the number of the node that was dialled, or 0 for an accepted connection. `role` is the role that
    the other end's certificate names, such as NODE. It is "" until the handshake is done. `peer` describes the other
    end if it is a node. `ended` resolves when the connection is gone.
    """

    __slots__ = (
        "_decode",
        "_deliver",
        "_tls",
        "_is_closed",
        "_output",
        "_owner",
        "_frame_decoder",
        "_timer",
        "_transport",
        "ended",
        "dialled_node",
        "peer",
        "role",
        "bundle",
        "certificate",
        "origin",
    )

    def __init__(self, owner: ConnectionOwner, dialled_node: int = 0) -> None:
        self.dialled_node = dialled_node
        self.role = ""
        self.peer: Introduction | None = None
        self.certificate = _NO_CERTIFICATE  # of the other end
        self.origin: Origin | None = None  # names the other end in the audit log
        self.bundle = owner.current_bundle()
        self.ended: asyncio.Future[bool] = asyncio.get_running_loop().create_future()  # True: it had been established
        self._owner = owner
        self._tls = TlsSession(self.bundle.dialling if dialled_node else self.bundle.accepting)
        self._frame_decoder = FrameDecoder(MAX_HANDSHAKE_BYTES)
        self._decode: Callable[[bytes], object] | None = None
        self._deliver: Callable[[Any], None] | None = None
        self._output: list[bytes] = []  # the lengths and bodies of the frames that wait for `flush`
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

    def send_now(self, payload: bytes) -> None:
        """Sends a message at once, after any that are queued.

        Use it if no other message will follow in this turn of the loop, so that waiting could not save a write.
        """
        if not self._is_closed:
            self._output.append(len(payload).to_bytes(LENGTH_BYTES, "big"))
            self._output.append(payload)
            self.flush()

    def close(self) -> None:
        """Sends the queued messages and stops receiving. The owner gets `on_closed` as usual."""
        self.flush()
        if self.is_open and self.role and self.role != CredentialRole.NODE:
            self._write(self._tls.close_notify())  # this proves to a client that it has missed no message
        self._close()

    # -- for the owner
    def deliver_to(self, decode: Callable[[bytes], object], deliver: Callable[[Any], None], limit: int) -> None:
        """Starts to accept frames of up to `limit` bytes. Each body goes through `decode`, and then to `deliver`."""
        self._decode = decode
        self._deliver = deliver
        self._frame_decoder.limit = limit

    def flush(self) -> None:
        """Sends all queued messages in one write. Closes the connection if too much is still unsent."""
        if self._is_closed or self._transport is None or not self._output:
            return
        data = self._tls.encrypt(b"".join(self._output))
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
        """Returns the number of the socket's file descriptor."""
        assert self._transport is not None, "the connection has a socket"
        return int(self._transport.get_extra_info("socket").fileno())

    def refuse(self, reason: str, is_temporary: bool = False) -> None:
        """Closes the connection and logs why.

        A dialler that is refused during the handshake gets the reason, and whether it `is_temporary`.
        """
        if self._is_closed:
            return
        warn = self._owner.log.warning if self.role == CredentialRole.NODE else self._owner.throttled_log.warn
        warn(f"connection with {self.name} closed: {reason}")
        if self.role:  # the handshake is over
            self.drop()
            return
        if self._tls.is_established and not self.dialled_node:
            with suppress(ssl.SSLError):  # TLS itself has failed, and sends an alert
                self._write_frame(encode_refusal(reason, is_temporary))
        self._write(self._tls.output())
        self._close()

    @property
    def name(self) -> str:
        """Describes the other end for the log."""
        address = self._transport.get_extra_info("peername") if self._transport else None
        endpoint = "{}:{}".format(*address[:2]) if address else "nobody"
        if self.peer is not None:
            return f"{node_name(self.peer.node)} ({endpoint})"
        return f"{self.role} {endpoint}".lstrip()

    # -- for the loop
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._set_socket_options(transport.get_extra_info("socket"))
        limits = self._owner.limits
        handshake_s = limits.handshake_s if self.dialled_node else limits.accepted_handshake_s
        self._close_after(handshake_s, partial(self.refuse, "the handshake was not done in time"))
        self._owner.on_connected(self)
        if self.dialled_node and not self._is_closed:
            self._decrypt(b"")  # begins the handshake

    def data_received(self, data: bytes) -> None:
        """Decrypts the bytes, and delivers each complete frame. Bad input closes the connection."""
        self._owner.received_bytes += len(data)
        if self._is_closed:
            return
        try:
            bodies = self._frame_decoder.feed(self._decrypt(data))
        except (AuthenticationFailed, ConnectionError) as error:
            self.refuse(str(error), isinstance(error, TemporaryRefusal))
            return
        while self.is_open:
            try:
                body = next(bodies, None)
                if body is None:
                    return
                message = self._read(body)
            except Exception as error:  # any error while decoding is the sender's fault
                self.refuse(str(error) or type(error).__name__)
                return
            if self._deliver is not None:
                self._deliver(message)
            else:  # the frame was the other node's introduction
                self._establish()

    def connection_lost(self, error: Exception | None) -> None:
        # A client that closes its connection normally is not worth a line.
        if not self._is_closed and self.role and (error or self.role == CredentialRole.NODE):
            self._owner.log.info("connection with %s lost: %s", self.name, error or "closed by the other end")
        self._is_closed = True
        self._output.clear()
        self._stop_timer()
        was_established = bool(self.role)
        if not self.ended.done():
            self.ended.set_result(was_established)
        self._owner.on_closed(self, was_established)

    def _decrypt(self, data: bytes) -> bytes:
        """Returns the plain bytes in `data`. Until TLS is established, it also sends the answers of its handshake."""
        try:
            plain = self._tls.decrypt(data)
        except ssl.SSLError as error:
            raise explain(error, self.dialled_node > 0) from error
        if self.certificate is _NO_CERTIFICATE:
            self._write(self._tls.output())
            if self._tls.is_established:
                self._on_authenticated()
        return plain

    def _on_authenticated(self) -> None:
        """Checks the other end's certificate once TLS is established. For a client, that completes the handshake."""
        self.certificate = peer_certificate(self._tls, self.dialled_node > 0)
        self._owner.check_certificate(self)
        if not self.dialled_node:
            self._write_frame(encode_introduction(self._owner.introduction(self)))
        if self.certificate.role != CredentialRole.NODE:
            self._establish()

    def _read(self, body: bytes) -> object | None:
        """Decodes a frame, or takes it as a node's introduction and returns None. It never calls the driver."""
        if self._decode is not None:
            return self._decode(body)
        peer = read_introduction(body)
        self._owner.check_node(self, peer)
        self.peer = peer
        if self.dialled_node:
            self._write_frame(encode_introduction(self._owner.introduction(self)))
        return None

    def _write_frame(self, body: bytes) -> None:
        self._write(self._tls.encrypt(encode_frame(body)))

    def _write(self, data: bytes) -> None:
        if data and self._transport is not None:
            self._transport.write(data)

    def _establish(self) -> None:
        self._stop_timer()
        self.role = self.certificate.role
        address = self._transport.get_extra_info("peername") if self._transport else None
        self.origin = Origin(VIA_CLIENT, address[0] if address else "", self.certificate.name or self.role)
        self._owner.on_established(self)

    def _close(self) -> None:
        """Stops receiving, and gives the other end some time to read what is already written."""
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
