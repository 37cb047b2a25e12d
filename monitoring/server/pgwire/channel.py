"""Splits a client's bytes into messages until it has logged in. After that, relay.py takes over its connection.

*Invariant*: a connection holds at most MAX_UNREAD_BYTES, and its client keeps it waiting for at most PATIENCE_S in all.
The time that the client waits for the server does not count.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import ssl
from collections.abc import Callable
from typing import Any

from monitoring.server.tls_layer import TlsLayer
from nodes.pgwire import messages
from nodes.pgwire.errors import ClientDisconnected, FatalError
from nodes.throttled_log import ThrottledLog

MAX_UNREAD_BYTES = 32 << 10
PATIENCE_S = 60.0  # like PostgreSQL's authentication_timeout

_refusals = ThrottledLog(logging.getLogger("txstore.pgwire"))


class FrontendChannel(asyncio.Protocol):
    """A client's connection before its session begins. "Frontend" is PostgreSQL's word for a client.

    When the connection is made, it calls `on_opened` with itself. Reading and flushing raise ClientDisconnected, or
    FatalError for a slow client or a message of more than `max_bytes`.
    """

    _transport: Any  # from `connection_made` on; the socket's transport, or `tls`

    def __init__(self, on_opened: Callable[[FrontendChannel], None]) -> None:
        self.is_closed = False
        self.tls: TlsLayer | None = None
        self.address = ""
        self.server_address = ""
        self.server_port = 0
        self._on_opened = on_opened
        self._loop = asyncio.get_running_loop()
        self._received = bytearray()
        self._unsent: list[bytes] = []
        self._patience_s = PATIENCE_S  # what is left of it
        self._is_full = False  # the transport has asked to pause writing
        self._waiter: asyncio.Future[None] | None = None

    @property
    def is_encrypted(self) -> bool:
        return self.tls is not None

    def check_open(self) -> None:
        if self.is_closed:
            raise ClientDisconnected

    # -- reading

    async def line(self, max_bytes: int) -> bytes:
        """Returns the bytes up to the next line feed, including that."""
        while not (end := self._received.find(b"\n", 0, max_bytes) + 1):
            if len(self._received) >= max_bytes:
                raise FatalError(f"invalid line: at most {max_bytes} bytes are allowed")
            await self._fill(len(self._received) + 1)
        line = bytes(self._received[:end])
        del self._received[:end]
        return line

    async def startup(self, max_bytes: int) -> bytes:
        """Returns the body of a message that has no type, such as StartupMessage or SSLRequest."""
        return await self._body(0, max_bytes)

    async def message(self, max_bytes: int) -> tuple[bytes, bytes]:
        """Returns the type and the body of the next message."""
        kind = await self.next_type()
        return kind, await self._body(1, max_bytes)

    async def next_type(self) -> bytes:
        """Returns the type of the next message, and leaves the message unread."""
        await self._fill(1)
        return bytes(self._received[:1])

    async def _body(self, start: int, max_bytes: int) -> bytes:
        """Reads a message whose length is at the offset `start`, and returns its body."""
        await self._fill(start + 4)
        length = int.from_bytes(self._received[start : start + 4], "big")
        if not 4 <= length <= max_bytes:
            raise FatalError(f"invalid message length {length}: at most {max_bytes} bytes are allowed")
        await self._fill(start + length)
        body = bytes(memoryview(self._received)[start + 4 : start + length])
        del self._received[: start + length]
        return body

    async def _fill(self, count: int) -> None:
        """Waits until `count` bytes can be read."""
        while len(self._received) < count:
            await self._wait()

    async def _wait(self) -> None:
        self.check_open()
        self._waiter = self._loop.create_future()
        deadline = self._loop.time() + self._patience_s
        try:
            async with asyncio.timeout_at(deadline):
                await self._waiter
        except TimeoutError:
            raise FatalError(f"the client has not logged in within {PATIENCE_S:.0f} seconds", "57014") from None
        self._patience_s = deadline - self._loop.time()

    # -- writing

    def send(self, message: bytes) -> None:
        """Adds a message to those that the next `flush` sends."""
        self._unsent.append(message)

    async def flush(self) -> None:
        self.check_open()
        self._write()
        while self._is_full:
            await self._wait()

    def _write(self) -> None:
        if not self._transport.is_closing():
            self._transport.write(b"".join(self._unsent))
        self._unsent = []

    def close(self) -> None:
        """Sends what the kernel takes at once, and drops the rest."""
        if not self.is_closed:
            self._write()
            self._transport.abort()
        self.is_closed = True

    def refuse(self, error: FatalError) -> None:
        """Tells the client and the log why the connection ends, and closes it."""
        self.log_refusal(error.fields["M"])
        self.send(messages.error_response(error.fields))
        self.close()

    def log_refusal(self, reason: str) -> None:
        _refusals.warn(f"a connection from {self.address} is refused: {reason!r}")  # it may quote the client

    def hand_over(self, protocol: asyncio.Protocol) -> None:
        """Gives the connection to another protocol, together with the bytes that are still unread."""
        if self.is_closed or self._transport.is_closing():
            raise ClientDisconnected
        self._write()
        self.is_closed = True
        self._transport.set_protocol(protocol)
        protocol.connection_made(self._transport)
        if self._received:
            protocol.data_received(bytes(self._received))

    def accept_tls_request(self) -> None:
        """Answers an SSLRequest with yes. Call `encrypt` next."""
        # Bytes that came before the handshake could be those of a man in the middle.
        if self._received:
            raise FatalError("received unencrypted data after the request for TLS")
        self.send(b"S")
        self._write()

    def encrypt(self, context: ssl.SSLContext) -> None:
        """Passes all further bytes through TLS, including the unread ones. The handshake runs during the next read."""
        self.check_open()
        received = bytes(self._received)
        self._received.clear()
        socket_transport = self._transport
        self._transport = self.tls = TlsLayer(context, self)
        self.tls.take_over(socket_transport, received)

    # -- events of the loop

    def connection_made(self, transport: Any) -> None:
        self._transport = transport
        self.address = (transport.get_extra_info("peername") or [""])[0]
        if (sock := transport.get_extra_info("socket")) is not None and sock.family != socket.AF_UNIX:
            own_name = transport.get_extra_info("sockname") or ("", 0)
            self.server_address = own_name[0]
            self.server_port = own_name[1]
            # A client whose machine has gone loses its session, and so its locks, after a minute.
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            for option, value in (socket.TCP_KEEPIDLE, 30), (socket.TCP_KEEPINTVL, 10), (socket.TCP_KEEPCNT, 3):
                sock.setsockopt(socket.IPPROTO_TCP, option, value)
        self._on_opened(self)

    def data_received(self, data: bytes) -> None:
        self._received += data
        if len(self._received) > MAX_UNREAD_BYTES:
            self._received.clear()
            self.refuse(FatalError(f"at most {MAX_UNREAD_BYTES} bytes are allowed before the log-in is complete"))
        self._wake()

    def connection_lost(self, error: Exception | None) -> None:
        self.is_closed = True
        self._wake()

    def pause_writing(self) -> None:
        self._is_full = True

    def resume_writing(self) -> None:
        self._is_full = False
        self._wake()

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)
