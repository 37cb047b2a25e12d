"""Runs a real Redis server on a free port, in its own directory."""

from __future__ import annotations

import shutil
import socket
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress

from tests.support.cluster import HOST, free_ports
from tests.support.processes import die_with_parent
from tests.support.programs import COMMON_BIN
from tests.support.waiting import TIMEOUT_S, eventually


class Redis:
    """The server keeps nothing on disk. It can be killed and restarted at the same `url`."""

    def __init__(self, folder: str, options: Sequence[str] = ()) -> None:
        (self._port,) = free_ports(1)
        self._options = options
        self.url = f"redis://{HOST}:{self._port}/0"
        self._folder = folder
        self._process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        options = ["--port", str(self._port), "--bind", HOST, "--dir", self._folder, "--save", "", "--appendonly", "no"]
        self._process = subprocess.Popen(
            [*die_with_parent(), COMMON_BIN / "redis-server", *options, *self._options], stdout=subprocess.DEVNULL
        )
        eventually(self._is_up, "redis-server does not answer")

    def kill(self) -> None:
        assert self._process is not None, "it was started"
        self._process.kill()
        self._process.wait(TIMEOUT_S)

    def _is_up(self) -> bool:
        with suppress(OSError), socket.create_connection((HOST, self._port), 1) as connection:
            connection.sendall(b"PING\r\n")
            return connection.recv(16) == b"+PONG\r\n"
        return False


@contextmanager
def redis_server(*options: str) -> Iterator[Redis]:
    """Yields a running server with these further options, and removes it afterwards."""
    folder = tempfile.mkdtemp(prefix="txstore-redis-")
    server = Redis(folder, options)
    try:
        server.start()
        yield server
    finally:
        server.kill()
        shutil.rmtree(folder)
