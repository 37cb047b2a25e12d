"""Implements `ClientEnvironment` for the blocking client, with the caller's thread and blocking sockets.

No method ever suspends, so `run` finishes a coroutine in one step, without an event loop. Every system call releases
the GIL, so a receive makes only one: the timeout and the minimum size are socket options, which rarely change.

Another thread can cancel any wait (`cancellation.py`). It interrupts a socket by shutting it down. A pause or a dial
first runs to its end. A pause is short, and a dial takes at most the client's `connect_timeout`.
"""

from __future__ import annotations

import select
import socket
import struct
import threading
import time
from collections.abc import Coroutine
from contextlib import suppress
from typing import Any

from txstore.client.cancellation import interruptible, raise_if_cancelled
from txstore.client.environment import Address, ClientEnvironment
from txstore.resolver import resolve

_CHUNK_BYTES = 64 << 10
_PEEK = int(socket.MSG_PEEK | socket.MSG_DONTWAIT)  # combining the flags would cost as much as the system call


def run[T](coroutine: Coroutine[Any, Any, T]) -> T:
    """Runs a coroutine to completion. It must not await anything that suspends."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        result: T = end.value
        return result
    coroutine.close()
    raise AssertionError("a blocking call suspended")


def check_no_gevent() -> None:
    """Raises RuntimeError if gevent has patched this process. Its sockets ignore SO_RCVTIMEO, so waits hang."""
    if socket.socket.__module__.startswith("gevent"):
        raise RuntimeError("txstore's client does not work under gevent; nothing was sent. Use threads or asyncio")


class BlockingEnvironment(ClientEnvironment):
    """Gives the client blocking sockets and waits, and threads for its background work."""

    async def sleep(self, seconds: float) -> None:
        interruptible(lambda: time.sleep(seconds), _no_interrupt)

    async def dial(self, address: Address, seconds: float) -> BlockingSocket:
        return interruptible(lambda: self._dial(address, seconds), _no_interrupt)

    def new_wakeup(self) -> BlockingWakeup:
        return BlockingWakeup()

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        try:
            threading.Thread(target=run, args=(work,), name="txstore client", daemon=True).start()
        except PythonFinalizationError:
            work.close()

    def _dial(self, address: Address, seconds: float) -> BlockingSocket:
        """Connects to the first of the host's IP addresses that accepts. Raises the last OSError if none does."""
        check_no_gevent()
        deadline = time.monotonic() + seconds
        host, port = address
        try:
            ip_addresses = resolve(host).result(max(0.0, seconds))
        except TimeoutError:
            raise TimeoutError(f"the address of {host} was not found in time") from None
        failure = OSError(f"no address was found for {host}")
        for ip_address in ip_addresses:
            try:
                return BlockingSocket(_connect((ip_address, port), deadline))
            except OSError as error:
                failure = error
        raise failure


class BlockingSocket:
    """Implements the client's `Socket` on a blocking TCP socket."""

    __slots__ = ("_min_bytes", "_seconds", "_socket")

    def __init__(self, connected: socket.socket) -> None:
        connected.setblocking(True)
        self._socket = connected
        # These mirror SO_RCVTIMEO (0 means no timeout) and SO_RCVLOWAT, so that `receive` sets them only on a change.
        self._seconds = 0.0
        self._min_bytes = 1

    async def send(self, data: bytes, seconds: float) -> None:
        raise_if_cancelled()
        sent = self._send_some(data)
        if sent == len(data):
            return
        deadline = time.monotonic() + seconds
        rest = memoryview(data)[sent:]
        writable = select.poll()
        writable.register(self._socket, select.POLLOUT)
        while rest:
            if not interruptible(lambda: writable.poll(_milliseconds(deadline - time.monotonic())), self._interrupt):
                raise TimeoutError(f"{len(rest)} of {len(data)} bytes were not sent in time")
            rest = rest[self._send_some(rest) :]

    async def receive(self, seconds: float, min_bytes: int = 1) -> bytes:
        if seconds != self._seconds:
            self._seconds = seconds
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, _timeval(seconds))
        if min_bytes != self._min_bytes:
            self._min_bytes = min_bytes
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, min_bytes)
        try:
            return interruptible(self._receive_some, self._interrupt)
        except BlockingIOError:  # SO_RCVTIMEO has expired
            raise TimeoutError("nothing came in time") from None

    def is_idle(self) -> bool:
        try:
            self._socket.recv(1, _PEEK)
        except BlockingIOError:
            return True
        except OSError:
            pass
        return False

    def close(self) -> None:
        self._socket.close()

    def abandon(self) -> None:
        """Closes this process's copy. That sends nothing while the parent keeps the socket open."""
        self._socket.close()

    def _interrupt(self) -> None:
        """Wakes the thread that waits on this socket."""
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)

    def _receive_some(self) -> bytes:
        return self._socket.recv(_CHUNK_BYTES)

    def _send_some(self, data: bytes | memoryview) -> int:
        try:
            return self._socket.send(data, socket.MSG_DONTWAIT)
        except BlockingIOError:
            return 0


class BlockingWakeup:
    """Blocks the waiter on a lock that `set` releases."""

    __slots__ = ("_lock",)

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._lock.acquire()

    async def wait(self, seconds: float) -> None:
        timeout = max(0.0, min(seconds, threading.TIMEOUT_MAX))
        interruptible(lambda: self._lock.acquire(timeout=timeout), self.set)

    def set(self) -> None:
        with suppress(RuntimeError):  # a grant and a cancellation may both release the lock
            self._lock.release()


def _no_interrupt() -> None:
    """Does nothing. It serves as the interrupt of waits that end soon anyway."""


def _timeval(seconds: float) -> bytes:
    """Packs a `struct timeval` of at least one microsecond, because zero would disable the timeout."""
    micros = max(1, int(min(seconds, 86_400.0) * 1_000_000))
    return struct.pack("ll", *divmod(micros, 1_000_000))


def _milliseconds(seconds: float) -> float:
    """Clamps a timeout for `poll`, which needs a non-negative number that fits in 31 bits."""
    return max(0.0, min(seconds, 86_400.0)) * 1000


def _connect(address: Address, deadline: float) -> socket.socket:
    connected = socket.create_connection(address, max(0.001, deadline - time.monotonic()))
    with suppress(OSError):  # the first send reports a connection that is already broken
        connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return connected
