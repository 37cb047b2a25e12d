"""Runs the PostgreSQL that the store is compared with. It has the same programs as a node's embedded PostgreSQL, but
none of its changes."""

from __future__ import annotations

import shutil
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

from nodes.postgres.server.process import PostgresServer

SETTINGS = ("listen_addresses=", "fsync=off", "jit=off", "TimeZone=UTC", "log_min_messages=log", "log_checkpoints=off")


class _ReferenceServer(PostgresServer):
    """Borrows the way in which a node starts the programs, which also works under root."""

    @contextmanager
    def running(self, settings: tuple[str, ...], locale: str) -> Iterator[subprocess.Popen[str]]:
        data = self.socket_dir / "data"
        options = [f"--{each}" for each in (*SETTINGS, *settings, f"unix_socket_directories={self.socket_dir}")]
        with self._locked_directory():
            self._run_to_completion(
                "initdb", "-D", data, "-U", "postgres", "-A", "trust", "-N", f"--locale={locale}", "--encoding=UTF8"
            )
            with self._start("postgres", "-D", data, *options, stderr=subprocess.PIPE, is_trusted=True) as process:
                try:
                    yield process
                finally:
                    process.send_signal(signal.SIGQUIT)


@contextmanager
def reference(*settings: str, locale: str = "C") -> Iterator[str]:
    """Yields the connection string of a new server. It logs nothing once it is ready, so its pipe needs no reader."""
    server = _ReferenceServer()
    try:
        with server.running(settings, locale) as process:
            assert any("ready to accept connections" in line for line in process.stderr), "PostgreSQL has ended"
            yield f"host={server.socket_dir} user=postgres dbname=postgres options='-c log_min_messages=panic'"
    finally:
        shutil.rmtree(server.socket_dir, ignore_errors=True)
