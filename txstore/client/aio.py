"""Provides the asyncio client. The tasks of an event loop share one instance.

A cancelled call ends at once and closes its connection. Its request may still happen, and the caller has no id for it.
So give writes an idempotency key if you cancel them, or use their `timeout`, whose error says what is known.

The client belongs to the first loop that uses it, and raises RuntimeError in any other. After that loop has closed, or
in a forked child, it starts afresh in the next loop.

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
from typing import Any, Self, cast

from txstore.client.base import BaseCluster
from txstore.client.environment import Address, ClientEnvironment
from txstore.resolver import resolve

_CHUNK_BYTES = 32 << 10


class AsyncioEnvironment(ClientEnvironment):
    """Gives the client the sockets, sleep and tasks of the running event loop."""

    def __init__(self) -> None:
        self._owner: tuple[asyncio.AbstractEventLoop, int] | None = None  # the loop, and the process id
        self._tasks: set[asyncio.Task[None]] = set()  # the loop does not keep them alive

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def dial(self, address: Address, seconds: float) -> AsyncSocket:
        try:
            async with asyncio.timeout(seconds):
                return await self._dial(*address)
        except TimeoutError as error:
            raise TimeoutError("timed out") from error

    async def _dial(self, host: str, port: int) -> AsyncSocket:
        """Connects to the first of the host's IP addresses that accepts. Raises the last OSError if none does."""
        failure = OSError(f"no address was found for {host}")
        for ip_address in await asyncio.wrap_future(resolve(host)):
            try:
                _, stream = await asyncio.get_running_loop().create_connection(AsyncSocket, ip_address, port)
                return stream
            except OSError as error:
                failure = error
        raise failure

    def new_wakeup(self) -> AsyncWakeup:
        return AsyncWakeup()

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        self._tasks.add(task := asyncio.create_task(work, context=Context()))
        task.add_done_callback(self._tasks.discard)

    def owner_changed(self) -> bool:
        loop = asyncio.get_running_loop()
        process = os.getpid()
        if self._owner is None:
            self._owner = (loop, process)
        if self._owner == (loop, process):
            return False
        owner_loop, owner_process = self._owner
        if owner_process == process and not owner_loop.is_closed():
            raise RuntimeError("this client belongs to another event loop, which is still open: give each loop its own")
        self._owner = (loop, process)
        return True


class AsyncSocket(asyncio.BufferedProtocol):
    """Implements the client's `Socket` on one asyncio transport.

    It reuses its read buffer, because allocating one per read took a third of a call's time.
    """

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._buffer = memoryview(bytearray(_CHUNK_BYTES))
        self._chunks: deque[bytes] = deque()
        self._error: OSError | None = None  # the error that broke the connection
        self._at_eof = False  # the peer closed the stream cleanly
        self._is_full = False  # the transport has asked for a pause in writing
        self._timed_out = False  # the current wait has timed out
        self._waiter: asyncio.Future[None] | None = None

    # -- for the client
    async def send(self, data: bytes, seconds: float) -> None:
        if self._transport.is_closing():
            raise self._error or ConnectionError("the connection is closed")
        self._transport.write(data)
        try:
            await self._wait_until(lambda: not self._is_full or self._error is not None, seconds)
        except BaseException:
            # Aborting discards the buffer, so the rest of the frame is never sent.
            self._transport.abort()
            raise
        if self._is_full and self._error is not None:
            raise self._error

    async def receive(self, seconds: float, min_bytes: int = 1) -> bytes:
        await self._wait_until(lambda: bool(self._chunks) or self._at_eof or self._error is not None, seconds)
        if self._chunks:
            return self._chunks.popleft()
        if self._error is not None and not self._at_eof:
            raise self._error
        return b""

    def is_idle(self) -> bool:
        """Returns whether the socket is open and has nothing to read. It also polls the kernel, because the loop may
        not have read the pending data yet.
        """
        return not (self._chunks or self._at_eof or self._transport.is_closing() or self._readable.poll(0))

    def close(self) -> None:
        self._transport.abort()

    def abandon(self) -> None:
        """Drops the socket in a forked child, by pointing its descriptor at the null device.

        Closing the transport would unregister the socket from the selector, which the child shares with its parent.
        After its loop has closed, a transport needs nothing from here.
        """
        if not self._loop.is_closed() and not self._transport.is_closing():
            with open(os.devnull, "rb") as devnull:
                os.dup2(devnull.fileno(), self._descriptor, inheritable=False)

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
        self._chunks.append(bytes(self._buffer[:count]))
        self._wake()

    def eof_received(self) -> None:
        self._at_eof = True
        self._wake()

    def connection_lost(self, error: Exception | None) -> None:
        self._error = error if isinstance(error, OSError) else ConnectionError("the connection is closed")
        self._wake()

    def pause_writing(self) -> None:
        self._is_full = True

    def resume_writing(self) -> None:
        self._is_full = False
        self._wake()

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    def _on_timeout(self) -> None:
        self._timed_out = True
        self._wake()

    async def _wait_until(self, condition: Callable[[], bool], seconds: float) -> None:
        """Waits for the condition. Raises TimeoutError after `seconds`."""
        if condition():
            return
        self._timed_out = False
        timer = self._loop.call_later(max(0.0, seconds), self._on_timeout)
        try:
            while not condition():
                if self._timed_out:
                    raise TimeoutError("nothing came in time")
                self._waiter = self._loop.create_future()
                await self._waiter
        finally:
            self._waiter = None
            timer.cancel()


class AsyncWakeup:
    """Implements `Wakeup` with a future of the running loop."""

    def __init__(self) -> None:
        self._future: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    async def wait(self, seconds: float) -> None:
        await asyncio.wait([self._future], timeout=max(0.0, seconds))

    def set(self) -> None:
        if not self._future.done():
            self._future.set_result(None)


class AsyncCluster(BaseCluster):
    """The asyncio client of one cluster. Create it with `AsyncCluster.connect`, and end it with `close` or `async
    with`.

    It has the options, calls and errors of `Cluster`. Await the calls, and use `async with` for transactions and locks,
    and `async for` for `stream`, `follow` and `watch_leader`.

    The tasks of an event loop share one client. It belongs to the first loop that uses it, and raises `RuntimeError` in
    any other until that loop has closed.

    A cancelled call ends at once, but its transaction may still happen. So give writes an idempotency key if you cancel
    them, or use their `timeout` instead, whose error says whether they happened, did not happen, or may have.
    """

    _env = AsyncioEnvironment

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        await self.close()
