"""Runs the PostgreSQL that the store is compared with. It has the same programs as a node's private PostgreSQL, but
none of its changes."""

from __future__ import annotations

import shutil
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

from nodes.postgres.server import Server

SETTINGS = ("listen_addresses=", "fsync=off", "jit=off", "TimeZone=UTC", "log_min_messages=log", "log_checkpoints=off")


class _Plain(Server):
    """Borrows the way in which a node starts the programs, which also works under root."""

    @contextmanager
    def running(self) -> Iterator[subprocess.Popen[str]]:
        data, options = (
            self.home / "data",
            [f"--{each}" for each in (*SETTINGS, f"unix_socket_directories={self.home}")],
        )
        with self._occupied():
            self._finish("initdb", "-D", data, "-U", "postgres", "-A", "trust", "-N", "--locale=C", "--encoding=UTF8")
            with self._start("postgres", "-D", data, *options, stderr=subprocess.PIPE) as process:
                try:
                    yield process
                finally:
                    process.send_signal(signal.SIGQUIT)


@contextmanager
def reference() -> Iterator[str]:
    """Yields the connection string of a new server. It logs nothing once it is ready, so its pipe needs no reader."""
    server = _Plain()
    try:
        with server.running() as process:
            assert any("ready to accept connections" in line for line in process.stderr), "PostgreSQL has ended"
            yield f"host={server.home} user=postgres dbname=postgres options='-c log_min_messages=panic'"
    finally:
        shutil.rmtree(server.home, ignore_errors=True)
