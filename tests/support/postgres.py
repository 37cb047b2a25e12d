"""Runs a real PostgreSQL for comparisons, once per session and in its own directory.

The server listens on a free port of 127.0.0.1 and is stopped by its process id. Under root it runs as nobody.
"""

from __future__ import annotations

import os
import pwd
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil
import pytest

from nodes.postgres.server.installation import installation
from tests.support.cluster import free_ports
from tests.support.waiting import TIMEOUT_S

BINARIES = installation()
NOBODY = pwd.getpwnam("nobody")


def _as_user() -> list[str]:
    """PostgreSQL refuses to run as root."""
    if os.geteuid() != 0:
        return []
    return ["setpriv", f"--reuid={NOBODY.pw_uid}", f"--regid={NOBODY.pw_gid}", "--clear-groups"]


class PostgresServer:
    """One server with data of its own; `settings` are `name=value`. `address` is its connection string."""

    def __init__(self, *settings: str) -> None:
        self.directory = Path(tempfile.mkdtemp(prefix="txstore-postgres-"))
        port = free_ports(1)[0]
        if os.geteuid() == 0:
            os.chown(self.directory, NOBODY.pw_uid, NOBODY.pw_gid)
        self.address = f"host=127.0.0.1 port={port} user=postgres dbname=postgres"
        data = self.directory / "data"
        initdb = [BINARIES / "initdb", "-D", data, "-U", "postgres", "-A", "trust", "--locale=C", "-E", "UTF8", "-N"]
        options = [f"port={port}", "listen_addresses=127.0.0.1", f"unix_socket_directories={self.directory}",
                   "log_min_messages=log", "log_checkpoints=off", *settings]  # fmt: skip
        self._command = [BINARIES / "postgres", "-D", data, *(part for option in options for part in ("-c", option))]
        self._process: subprocess.Popen[str] | None = None
        subprocess.run([*_as_user(), *map(str, initdb)], check=True, stdout=subprocess.DEVNULL, cwd=self.directory)

    def start(self) -> None:
        """Returns once the server accepts connections."""
        self._process = subprocess.Popen(
            [*_as_user(), *map(str, self._command)],
            stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, cwd=self.directory,
        )  # fmt: skip
        _wait(self._process)

    def kill(self) -> None:
        """Sends SIGKILL to the server and all its children."""
        assert self._process is not None, "the server was not started"
        self._process.send_signal(signal.SIGSTOP)  # prevents new children while they are being listed
        children = psutil.Process(self._process.pid).children()
        self._process.kill()
        for child in children:
            with suppress(psutil.NoSuchProcess):
                child.kill()
        self._process.communicate()

    def stop(self) -> None:
        if self._process is not None and self._process.poll() is None:
            self._process.send_signal(signal.SIGINT)  # a fast shutdown does not wait for clients
            self._process.communicate(timeout=TIMEOUT_S)

    def end(self) -> None:
        self.stop()
        shutil.rmtree(self.directory, ignore_errors=True)


def _wait(process: subprocess.Popen[str]) -> None:
    """Waits until the server logs that it is ready. It logs so little afterwards that the pipe needs no reader."""
    assert process.stdout is not None, "the output must be a pipe"
    output = []
    for line in process.stdout:
        output.append(line)
        if "ready to accept connections" in line:
            return
    raise RuntimeError("PostgreSQL did not start: " + "".join(output)[-2000:])


@contextmanager
def server(*settings: str) -> Iterator[str]:
    """Starts a server and yields its connection string, then stops and deletes it."""
    started = PostgresServer(*settings)
    try:
        started.start()
        yield started.address
    finally:
        started.end()


@pytest.fixture(scope="session")
def postgres() -> Iterator[str]:
    """Yields the connection string of a PostgreSQL that is tuned for speed and is not durable."""
    with server("fsync=off", "synchronous_commit=off", "full_page_writes=off", "shared_buffers=16MB") as address:
        yield address
