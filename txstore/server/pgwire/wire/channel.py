"""Splits a client's bytes into messages, and buffers the answers.

*Invariant*: a connection buffers little more than the one message that is wanted from it.
"""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections.abc import Callable
from typing import Any

from nodes.fairness import TimeSlicer
from txstore.server.pgwire.errors import FatalError
from txstore.server.pgwire.wire.messages import CLOSE, FLUSH, SYNC

READ_AHEAD_BYTES = WRITE_AT_BYTES = 64 << 10
MESSAGE_BYTES = 50  # the memory of a message besides its content
_AFTER_COMMIT = (CLOSE, FLUSH, SYNC)  # drivers believe in a commit only after the answers to these

OutputPosition = tuple[int, int]  # the number of writes, and that of the messages which were sent since the last one


class ClientDisconnected(Exception):
    """The client has gone."""


class FrontendChannel(asyncio.Protocol):
    """Calls `on_opened` with itself, `on_drained` whenever it has room again, and `on_closed` at the end. Reading and
    flushing raise ClientDisconnected."""

    def __init__(self, on_opened: Callable[[FrontendChannel], None]) -> None:
        self.on_closed: Callable[[], None] = lambda: None
        self.on_drained: Callable[[], None] = lambda: None
        self.is_closed = self.is_encrypted = False
        self.address = ""
        self.time_slicer = TimeSlicer()  # after the log-in, those of its user
        self._on_opened = on_opened
        self._loop = asyncio.get_running_loop()
        self._received = bytearray()
        self._unsent: list[bytes] = []
        self._unsent_bytes = self._needed_bytes = self._reads_since_termination = self._writes = 0
        self._is_full = self._is_paused = False
        self._fatal_message = b""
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
        """Returns the body of a message that has no type."""
        return await self._body(0, max_bytes)

    async def message(self, max_bytes: int) -> tuple[bytes, bytes]:
        """Returns the type and the body of the next message."""
        kind = await self.next_type()
        self._reads_since_termination += bool(self._fatal_message)
        if kind not in _AFTER_COMMIT or self._reads_since_termination > len(_AFTER_COMMIT):
            self.check_termination()
        return kind, await self._body(1, max_bytes)

    async def next_type(self) -> bytes:
        """Returns the type of the next message, and leaves the message unread."""
        if not self._received:
            await self._fill(1)
        return bytes(self._received[:1])

    async def is_sync_next(self) -> bool:
        """Looks past Flush and Close, which some drivers send in between, but only at what has already arrived."""
        if not self._received:
            await self._fill(1)
        at = 0
        for _ in _AFTER_COMMIT:
            if (kind := self._received[at : at + 1]) not in (FLUSH, CLOSE) or len(self._received) < at + 5:
                break
            at += 1 + int.from_bytes(self._received[at + 1 : at + 5], "big")
        return kind == SYNC

    async def next_length(self) -> int:
        if len(self._received) < 5:
            await self._fill(5)
        return int.from_bytes(self._received[1:5], "big")

    async def _body(self, start: int, max_bytes: int) -> bytes:
        if len(self._received) < start + 4:
            await self._fill(start + 4)
        length = int.from_bytes(self._received[start : start + 4], "big")
        if not 4 <= length <= max_bytes:
            raise FatalError(f"invalid message length {length}: at most {max_bytes} bytes are allowed")
        if len(self._received) < start + length:
            await self._fill(start + length)
        body = bytes(memoryview(self._received)[start + 4 : start + length])
        del self._received[: start + length]
        return body

    async def _fill(self, count: int) -> None:
        """Callers check first whether the bytes are there, as they mostly are, because a coroutine costs more."""
        self._needed_bytes = count
        while len(self._received) < count:
            if self._is_paused and not self.is_closed:
                self._is_paused = False
                self._transport.resume_reading()
            await self._wait()
        self._needed_bytes = 0

    async def _wait(self) -> None:
        self.check_termination()
        if self.is_closed:
            raise ClientDisconnected
        self._waiter = self._loop.create_future()
        await self._waiter

    # -- writing

    def send(self, message: bytes) -> None:
        self._unsent.append(message)
        self._unsent_bytes += len(message)

    @property
    def position(self) -> OutputPosition:
        return self._writes, len(self._unsent)

    @property
    def unsent_memory(self) -> int:
        return self._unsent_bytes + MESSAGE_BYTES * len(self._unsent)

    def discard_after(self, position: OutputPosition) -> bool:
        """Drops the messages after `position`. Returns False if the client may already have some."""
        writes, count = position
        if writes == self._writes:
            del self._unsent[count:]
            self._unsent_bytes = sum(map(len, self._unsent))
        return writes == self._writes

    @property
    def is_writable(self) -> bool:
        return not self._is_full and not self._transport.is_closing()

    def send_now(self, message: bytes) -> None:
        """Sends a message that the client has not asked for. Check `is_writable` first."""
        self.send(message)
        self._write()

    async def yield_control(self) -> None:
        """Flushes if much is unsent, and lets other users run if this one has had its turn."""
        if self._unsent_bytes > WRITE_AT_BYTES:
            await self.flush()
        await self.time_slicer.take()

    async def flush(self) -> None:
        if self.is_closed:
            raise ClientDisconnected
        self._write()
        while self._is_full:
            await self._wait()

    def _write(self) -> None:
        self._transport.write(b"".join(self._unsent))
        self._unsent, self._unsent_bytes = [], 0
        self._writes += 1

    def close(self) -> None:
        """Sends what the kernel takes at once, and drops the rest."""
        if not self.is_closed and not self._transport.is_closing():
            self._write()
            self._transport.abort()

    def request_termination(self, fatal_message: bytes) -> None:
        """Ends the connection with this message when it next waits, or reads more than the end of a commit."""
        self._fatal_message = fatal_message
        self._wake()

    def check_termination(self) -> None:
        """Raises ClientDisconnected after `request_termination`."""
        if self._fatal_message:
            self.send(self._fatal_message)
            self.close()
            raise ClientDisconnected

    async def encrypt(self, context: ssl.SSLContext) -> None:
        """Accepts a request for TLS. Bytes that came before the handshake could be those of a man in the middle."""
        if self._received:
            raise FatalError("received unencrypted data after the request for TLS")
        self._transport.write(b"S")
        try:
            self._transport = await self._loop.start_tls(self._transport, self, context, server_side=True)
        except OSError as error:
            raise ClientDisconnected from error
        self.is_encrypted = True

    # -- events of the loop

    def connection_made(self, transport: Any) -> None:
        self._transport = transport
        self.address = (transport.get_extra_info("peername") or [""])[0]
        if (sock := transport.get_extra_info("socket")) is not None and sock.family != socket.AF_UNIX:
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
        self.on_closed()

    def pause_writing(self) -> None:
        self._is_full = True

    def resume_writing(self) -> None:
        self._is_full = False
        self._wake()
        self.on_drained()

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)
