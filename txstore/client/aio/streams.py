"""Implements `Surroundings` for the asyncio client, with the running event loop and its transports.

A frame counts as sent once the transport has accepted it. If the transport stays full until the timeout, it is aborted
with its buffer, so the frame was certainly not sent completely.
"""

from __future__ import annotations

import asyncio
import os
import select
import socket
from collections import deque
from collections.abc import Callable, Coroutine
from contextvars import Context
from typing import Any, cast

from txstore.client.surroundings import Address, Surroundings

_PIECE_BYTES = 32 << 10


class Loop(Surroundings):
    def __init__(self) -> None:
        self._home: tuple[asyncio.AbstractEventLoop, int] | None = None  # the loop, and the process
        self._tasks: set[asyncio.Task[None]] = set()  # the loop does not keep them alive

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def dial(self, address: Address, seconds: float) -> Stream:
        try:
            async with asyncio.timeout(seconds):
                _, stream = await asyncio.get_running_loop().create_connection(Stream, *address)
        except TimeoutError as error:
            raise TimeoutError("timed out") from error
        return stream

    def turn(self) -> AwaitedTurn:
        return AwaitedTurn()

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        self._tasks.add(task := asyncio.create_task(work, context=Context()))
        task.add_done_callback(self._tasks.discard)

    def is_elsewhere(self) -> bool:
        loop, process = asyncio.get_running_loop(), os.getpid()
        if self._home is None:
            self._home = (loop, process)
        if self._home == (loop, process):
            return False
        if self._home[1] == process and not self._home[0].is_closed():
            raise RuntimeError("this client belongs to another event loop, which is still open: give each loop its own")
        self._home = (loop, process)
        return True


class Stream(asyncio.BufferedProtocol):
    """Wraps one transport. It reuses its read buffer, because allocating one per read took a third of a call's time."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._buffer = memoryview(bytearray(_PIECE_BYTES))
        self._pieces: deque[bytes] = deque()
        self._end: OSError | None = None  # the error that broke the connection
        self._has_ended = False  # the peer closed the stream cleanly
        self._is_full = False
        self._is_late = False  # the current wait has timed out
        self._waiter: asyncio.Future[None] | None = None

    # -- for the client
    async def send(self, data: bytes, seconds: float) -> None:
        if self._transport.is_closing():
            raise self._end or ConnectionError("the connection is closed")
        self._transport.write(data)
        try:
            await self._until(lambda: not self._is_full or self._end is not None, seconds)
        except BaseException:
            self._transport.abort()
            raise
        if self._is_full and self._end is not None:
            raise self._end

    async def receive(self, seconds: float, least: int = 1) -> bytes:
        await self._until(lambda: bool(self._pieces) or self._has_ended or self._end is not None, seconds)
        if self._pieces:
            return self._pieces.popleft()
        if self._end is not None and not self._has_ended:
            raise self._end
        return b""

    def is_quiet(self) -> bool:
        """Also polls the kernel, because the loop may not have read the pending data yet."""
        return not (self._pieces or self._has_ended or self._transport.is_closing() or self._readable.poll(0))

    def close(self) -> None:
        self._transport.abort()

    def abandon(self) -> None:
        """Points the descriptor at the null device. A forked child must not close the transport, because it shares the
        selector with its parent. A closed loop drops its transports itself."""
        if not self._loop.is_closed() and not self._transport.is_closing():
            with open(os.devnull, "rb") as nowhere:
                os.dup2(nowhere.fileno(), self._descriptor, inheritable=False)

    # -- for the loop
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        connected = transport.get_extra_info("socket")
        connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._descriptor: int = connected.fileno()
        self._readable = select.poll()
        self._readable.register(self._descriptor, select.POLLIN)

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._buffer

    def buffer_updated(self, count: int) -> None:
        self._pieces.append(bytes(self._buffer[:count]))
        self._wake()

    def eof_received(self) -> None:
        self._has_ended = True
        self._wake()

    def connection_lost(self, error: Exception | None) -> None:
        self._end = error if isinstance(error, OSError) else ConnectionError("the connection is closed")
        self._wake()

    def pause_writing(self) -> None:
        self._is_full = True

    def resume_writing(self) -> None:
        self._is_full = False
        self._wake()

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    def _on_late(self) -> None:
        self._is_late = True
        self._wake()

    async def _until(self, condition: Callable[[], bool], seconds: float) -> None:
        """Waits for the condition. Raises TimeoutError after `seconds`."""
        if condition():
            return
        self._is_late = False
        timer = self._loop.call_later(max(0.0, seconds), self._on_late)
        try:
            while not condition():
                if self._is_late:
                    raise TimeoutError("nothing came in time")
                self._waiter = self._loop.create_future()
                await self._waiter
        finally:
            self._waiter = None
            timer.cancel()


class AwaitedTurn:
    def __init__(self) -> None:
        self._called: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    async def wait(self, seconds: float) -> None:
        await asyncio.wait([self._called], timeout=max(0.0, seconds))

    def call(self) -> None:
        if not self._called.done():
            self._called.set_result(None)
