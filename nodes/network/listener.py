"""The door of a node: it takes connections from its port while there are file descriptors to spare.

Everything that a node does needs descriptors: the journal opens segments, the stores open connections to their files,
and other nodes dial in. The system gives each new socket the lowest free number, so that number tells how many
descriptors are in use.

*Invariants*: `FOR_FILES` descriptors stay free, whoever connects. `FOR_NODES` more are never given to clients. At most
`most_strangers` connections have not proved the secret; when another one comes, the oldest of them is closed. A node or
a client that knows the secret needs milliseconds for its handshake, so it is let in however many strangers wait.

*Left out*: a limit for each user. The nodes know programs that have the secret; the web server knows the users.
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

BACKLOG = 1024
AT_ONCE = 32  # accepted in one turn of the loop
FOR_FILES, FOR_NODES = 48, 24
PAUSE_S = 0.1
TOLD_EVERY_S = 10.0
_NONE_LEFT = (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM)


def allow_most_descriptors() -> None:
    """Raise this process's soft limit to its hard one."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))


def descriptors_left(lowest_free: int) -> int:
    """By the soft limit as it is now, for an operator may change that of a running process."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return 1 << 30 if soft == resource.RLIM_INFINITY else soft - lowest_free


class Door:
    """`make()` gives the protocol of each connection. All calls are on the loop."""

    def __init__(self, make: Callable[[], Connection], most_strangers: int, log: logging.Logger) -> None:
        self._make = make
        self._most_strangers = most_strangers
        self._log = log
        self._strangers: dict[Connection, None] = {}  # the oldest first
        self._listening: list[socket.socket] = []
        self._entering: set[asyncio.Task[object]] = set()
        self._turned_away = 0
        self._told_at = -TOLD_EVERY_S

    def open(self, host: str, port: int) -> None:
        """Listen; OSError if the port is taken or the host is no address of this machine."""
        found = socket.getaddrinfo(host or None, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
        for family, address in dict.fromkeys((family, address) for family, _, _, _, address in found):
            listening = socket.create_server(address, family=family, backlog=BACKLOG)
            listening.setblocking(False)
            self._listening.append(listening)
            asyncio.get_running_loop().add_reader(listening, self._accept, listening)

    def close(self) -> None:
        """May be called twice."""
        while self._listening:
            listening = self._listening.pop()
            asyncio.get_running_loop().remove_reader(listening)
            listening.close()

    @property
    def port(self) -> int:
        return int(self._listening[0].getsockname()[1])

    # -- who is in

    def came(self, connection: Connection) -> None:
        """It has not proved anything yet."""
        self._strangers[connection] = None
        if len(self._strangers) > self._most_strangers:
            oldest = next(iter(self._strangers))
            del self._strangers[oldest]
            oldest.drop()
            self._tell()

    def is_known(self, connection: Connection) -> None:
        """It has proved the secret, or it is gone."""
        self._strangers.pop(connection, None)

    # -- accepting

    def _accept(self, listening: socket.socket) -> None:
        for _ in range(AT_ONCE):
            try:
                accepted, _ = listening.accept()
            except (BlockingIOError, InterruptedError, ConnectionAbortedError):
                return
            except OSError as error:
                if error.errno not in _NONE_LEFT:
                    raise
                self._pause(listening)
                return
            if descriptors_left(accepted.fileno()) <= FOR_FILES:
                accepted.close()
                self._tell()
            else:
                self._let_in(accepted)

    def _let_in(self, accepted: socket.socket) -> None:
        accepted.setblocking(False)
        loop = asyncio.get_running_loop()
        task = loop.create_task(loop.connect_accepted_socket(self._make, accepted))
        self._entering.add(task)
        task.add_done_callback(self._entering.discard)

    def _pause(self, listening: socket.socket) -> None:
        """The system as a whole has none left. Without a pause the loop would do nothing but try."""
        loop = asyncio.get_running_loop()
        loop.remove_reader(listening)
        loop.call_later(PAUSE_S, self._resume, listening)
        self._tell()

    def _resume(self, listening: socket.socket) -> None:
        if listening.fileno() >= 0:
            asyncio.get_running_loop().add_reader(listening, self._accept, listening)

    def _tell(self) -> None:
        """Strangers must not fill the log either."""
        self._turned_away += 1
        if time.monotonic() - self._told_at >= TOLD_EVERY_S:
            self._log.warning("%d connections turned away: too many wait for their handshake", self._turned_away)
            self._told_at, self._turned_away = time.monotonic(), 0
