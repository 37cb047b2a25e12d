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
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil
import pytest

from nodes.postgres.server.installation import installation
from tests.support.cluster import free_ports
from tests.support.waiting import TIMEOUT_S, eventually

BINARIES = installation()
BINARIES_15 = Path("/usr/lib/postgresql/15/bin")  # of Debian's package postgresql-15
NOBODY = pwd.getpwnam("nobody")


def _as_user() -> list[str]:
    """PostgreSQL refuses to run as root."""
    if os.geteuid() != 0:
        return []
    return ["setpriv", f"--reuid={NOBODY.pw_uid}", f"--regid={NOBODY.pw_gid}", "--clear-groups"]


class PostgresServer:
    """One server with data of its own; `settings` are `name=value`. `address` is its connection string.

    `binaries` is the directory of its programs, and `log` has the lines that it has logged so far. With `copy_of`, its
    data are a base backup of that running server.
    """

    def __init__(self, *settings: str, binaries: Path = BINARIES, copy_of: PostgresServer | None = None) -> None:
        self.binaries = binaries
        self.log: list[str] = []
        self.directory = Path(tempfile.mkdtemp(prefix="txstore-postgres-"))
        port = free_ports(1)[0]
        if os.geteuid() == 0:
            os.chown(self.directory, NOBODY.pw_uid, NOBODY.pw_gid)
        self.address = f"host=127.0.0.1 port={port} user=postgres dbname=postgres"
        data = self.directory / "data"
        initdb = [binaries / "initdb", "-D", data, "-U", "postgres", "-A", "trust", "--locale=C", "-E", "UTF8", "-N"]
        if copy_of is not None:
            initdb = [binaries / "pg_basebackup", "-D", data, "-d", copy_of.address, "--checkpoint=fast", "--no-sync"]
        options = [f"port={port}", "listen_addresses=127.0.0.1", f"unix_socket_directories={self.directory}",
                   "log_min_messages=log", "log_checkpoints=off", *settings]  # fmt: skip
        self._command = [binaries / "postgres", "-D", data, *(part for option in options for part in ("-c", option))]
        self._process: subprocess.Popen[str] | None = None
        subprocess.run([*_as_user(), *map(str, initdb)], check=True, stdout=subprocess.DEVNULL, cwd=self.directory)

    def start(self) -> None:
        """Returns once the server accepts connections."""
        self._process = subprocess.Popen(
            [*_as_user(), *map(str, self._command)],
            stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, cwd=self.directory,
        )  # fmt: skip
        _wait(self._process)
        # Logical decoding logs enough to fill the pipe, which would stop the server.
        threading.Thread(target=self._collect_log, args=(self._process,), daemon=True).start()

    def _collect_log(self, process: subprocess.Popen[str]) -> None:
        assert process.stdout is not None, "the output must be a pipe"
        with process.stdout as lines:
            for line in lines:
                self.log.append(line)

    def kill(self) -> None:
        """Sends SIGKILL to the server and all its children."""
        assert self._process is not None, "the server was not started"
        self._process.send_signal(signal.SIGSTOP)  # prevents new children while they are being listed
        children = psutil.Process(self._process.pid).children()
        self._process.kill()
        for child in children:
            with suppress(psutil.NoSuchProcess):
                child.kill()
        self._process.wait()
        # A new server refuses to start while a child of the old one is attached to the shared memory.
        eventually(lambda: all(_has_ended(child) for child in children), "the end of the server's children")

    def stop(self) -> None:
        if self._process is not None and self._process.poll() is None:
            self._process.send_signal(signal.SIGINT)  # a fast shutdown does not wait for clients
            self._process.wait(timeout=TIMEOUT_S)

    def end(self) -> None:
        self.stop()
        shutil.rmtree(self.directory, ignore_errors=True)


def _has_ended(process: psutil.Process) -> bool:
    try:
        return bool(process.status() == psutil.STATUS_ZOMBIE)
    except psutil.NoSuchProcess:
        return True


def _wait(process: subprocess.Popen[str]) -> None:
    """Waits until the server logs that it is ready."""
    assert process.stdout is not None, "the output must be a pipe"
    output = []
    for line in process.stdout:
        output.append(line)
        if "ready to accept connections" in line:
            return
    raise RuntimeError("PostgreSQL did not start: " + "".join(output)[-2000:])


@contextmanager
def server(*settings: str, binaries: Path = BINARIES) -> Iterator[str]:
    """Starts a server and yields its connection string, then stops and deletes it."""
    started = PostgresServer(*settings, binaries=binaries)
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
