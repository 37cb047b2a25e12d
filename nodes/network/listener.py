"""Accepts connections on a node's port while it has file descriptors to spare.

The journal, the stores and other nodes all need descriptors. The system gives each new socket the lowest free number,
so all numbers below it are in use. A socket whose number is too close to the process's limit is closed again.

*Invariants*: no accepted connection keeps one of the highest `RESERVED_FOR_FILES` numbers. No client keeps one of the
`RESERVED_FOR_NODES` below these; transport.py checks that once the certificate is known. At most `max_unauthenticated`
connections are unauthenticated, with at most half of all descriptors, and a new one displaces the oldest. So idle
connections cannot lock anybody out: a genuine handshake is displaced only if that many arrive while it runs.
*Left out*: limits per user. Nodes authenticate programs, and only the web server authenticates users.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import resource
import socket
import time
from collections.abc import Callable

from nodes.network.connection import Connection

BACKLOG = 2048
ACCEPT_BATCH = 32  # the most connections accepted in one turn of the loop
RESERVED_FOR_FILES = 48
RESERVED_FOR_NODES = 24
PAUSE_S = 0.1  # accepting pauses for this long when the system has no descriptors left
LOG_EVERY_S = 10.0
_EXHAUSTED = (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM)


def raise_descriptor_limit() -> None:
    """Raises this process's soft limit to its hard limit."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))


def descriptors_left(lowest_free: int) -> int:
    """Estimates how many more files the process may open, given the descriptor of its newest socket.

    It reads the soft limit each time, because an operator may change that for a running process.
    """
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return 1 << 30 if soft == resource.RLIM_INFINITY else soft - lowest_free


class Listener:
    """Owns a node's listening sockets, and limits the connections that have not authenticated yet.

    `factory()` creates the protocol object of each connection. All calls run on the loop.
    """

    def __init__(self, factory: Callable[[], Connection], max_unauthenticated: int, log: logging.Logger) -> None:
        self._factory = factory
        self._max_unauthenticated = min(max_unauthenticated, descriptors_left(0) // 2)
        self._log = log
        self._unauthenticated: dict[Connection, None] = {}  # an ordered set, the oldest first
        self._listening: list[socket.socket] = []
        self._admitting: set[asyncio.Task[object]] = set()  # keeps these tasks alive, because the loop does not
        self._rejected = 0  # since the last line in the log
        self._logged_at = -LOG_EVERY_S

    def open(self, host: str, port: int) -> None:
        """Starts listening. Raises OSError if the port is taken or the host is not an address of this machine."""
        address_infos = socket.getaddrinfo(host or None, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
        for family, address in dict.fromkeys((family, address) for family, _, _, _, address in address_infos):
            listening = socket.create_server(address, family=family, backlog=BACKLOG)
            listening.setblocking(False)
            self._listening.append(listening)
            asyncio.get_running_loop().add_reader(listening, self._accept, listening)

    def close(self) -> None:
        """Stops listening. A second call does nothing."""
        while self._listening:
            listening = self._listening.pop()
            asyncio.get_running_loop().remove_reader(listening)
            listening.close()

    @property
    def port(self) -> int:
        return int(self._listening[0].getsockname()[1])

    # -- unauthenticated connections

    def add_unauthenticated(self, connection: Connection) -> None:
        """Tracks a new connection, and drops the oldest unauthenticated one if there are too many."""
        self._unauthenticated[connection] = None
        if len(self._unauthenticated) > self._max_unauthenticated:
            oldest = next(iter(self._unauthenticated))
            del self._unauthenticated[oldest]
            oldest.drop()
            self._log_refusal()

    def remove_unauthenticated(self, connection: Connection) -> None:
        """Stops tracking a connection that has authenticated or closed."""
        self._unauthenticated.pop(connection, None)

    # -- accepting

    def _accept(self, listening: socket.socket) -> None:
        """Accepts a batch of waiting connections, and closes those that would use up the reserved descriptors."""
        for _ in range(ACCEPT_BATCH):
            try:
                accepted, _ = listening.accept()
            except BlockingIOError, InterruptedError, ConnectionAbortedError:
                return
            except OSError as error:
                if error.errno not in _EXHAUSTED:
                    raise
                self._pause(listening)
                return
            if descriptors_left(accepted.fileno()) <= RESERVED_FOR_FILES:
                accepted.close()
                self._log_refusal()
            else:
                self._admit(accepted)

    def _admit(self, accepted: socket.socket) -> None:
        accepted.setblocking(False)
        loop = asyncio.get_running_loop()
        task = loop.create_task(loop.connect_accepted_socket(self._factory, accepted))
        self._admitting.add(task)
        task.add_done_callback(self._admitting.discard)

    def _pause(self, listening: socket.socket) -> None:
        """Stops accepting briefly when the system has no descriptors left. Otherwise the loop would spin."""
        loop = asyncio.get_running_loop()
        loop.remove_reader(listening)
        loop.call_later(PAUSE_S, self._resume, listening)
        self._log_refusal()

    def _resume(self, listening: socket.socket) -> None:
        if listening.fileno() >= 0:  # it was not closed during the pause
            asyncio.get_running_loop().add_reader(listening, self._accept, listening)

    def _log_refusal(self) -> None:
        """Counts a refused connection.

        It logs only now and then, so that unauthenticated clients cannot fill the log.
        """
        self._rejected += 1
        if time.monotonic() - self._logged_at >= LOG_EVERY_S:
            self._log.warning("%d connections turned away: too many wait for their handshake", self._rejected)
            self._logged_at = time.monotonic()
            self._rejected = 0
