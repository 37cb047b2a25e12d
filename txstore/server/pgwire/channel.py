"""Splits a client's bytes into messages until it has logged in. After that, relay.py takes over its connection.

*Invariant*: a connection buffers little more than the one message that is wanted from it.
"""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections.abc import Callable
from typing import Any

from nodes.pgwire.errors import ClientDisconnected, FatalError

READ_AHEAD_BYTES = 64 << 10  # reading pauses when this much has arrived beyond what is wanted


class FrontendChannel(asyncio.Protocol):
    """A client's connection before its session begins. "Frontend" is PostgreSQL's word for a client.

    When the connection is made, it calls `on_opened` with itself. Reading and flushing raise ClientDisconnected, and a
    message of more than `max_bytes` raises FatalError.
    """

    _transport: asyncio.Transport  # from `connection_made` on

    def __init__(self, on_opened: Callable[[FrontendChannel], None]) -> None:
        self.is_closed = False
        self.is_encrypted = False
        self.address = ""
        self.server_address = ""
        self.server_port = 0
        self._on_opened = on_opened
        self._loop = asyncio.get_running_loop()
        self._received = bytearray()
        self._unsent: list[bytes] = []
        self._needed_bytes = 0
        self._is_full = False  # the transport has asked to pause writing
        self._is_paused = False  # reading is paused
        self._waiter: asyncio.Future[None] | None = None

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
        self._needed_bytes = count
        while len(self._received) < count:
            if self._is_paused and not self.is_closed:
                self._is_paused = False
                self._transport.resume_reading()
            await self._wait()
        self._needed_bytes = 0

    async def _wait(self) -> None:
        if self.is_closed:
            raise ClientDisconnected
        self._waiter = self._loop.create_future()
        await self._waiter

    # -- writing

    def send(self, message: bytes) -> None:
        """Adds a message to those that the next `flush` sends."""
        self._unsent.append(message)

    async def flush(self) -> None:
        if self.is_closed:
            raise ClientDisconnected
        self._write()
        while self._is_full:
            await self._wait()

    def _write(self) -> None:
        self._transport.write(b"".join(self._unsent))
        self._unsent = []

    def close(self) -> None:
        """Sends what the kernel takes at once, and drops the rest."""
        if not self.is_closed and not self._transport.is_closing():
            self._write()
            self._transport.abort()

    def hand_over(self, protocol: asyncio.Protocol) -> None:
        """Gives the connection to another protocol, together with the bytes that are still unread."""
        if self.is_closed or self._transport.is_closing():
            raise ClientDisconnected
        self._write()
        self.is_closed = True
        self._transport.set_protocol(protocol)
        if self._is_paused:
            self._transport.resume_reading()
        protocol.connection_made(self._transport)
        if self._received:
            protocol.data_received(bytes(self._received))

    async def encrypt(self, context: ssl.SSLContext) -> None:
        """Accepts a request for TLS, and does the handshake."""
        # Bytes that came before the handshake could be those of a man in the middle.
        if self._received:
            raise FatalError("received unencrypted data after the request for TLS")
        self._transport.write(b"S")
        try:
            transport = await self._loop.start_tls(self._transport, self, context, server_side=True)
        except OSError as error:
            raise ClientDisconnected from error
        if transport is None:  # the connection was lost right after the handshake
            raise ClientDisconnected
        self._transport = transport
        self.is_encrypted = True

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
        if len(self._received) >= self._needed_bytes + READ_AHEAD_BYTES and not self._is_paused:
            self._is_paused = True
            self._transport.pause_reading()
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
