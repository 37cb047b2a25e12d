"""Runs the embedded PostgreSQL of a node.

The server has nothing that must survive, so it always starts from a fresh copy of a template, in the directory for
temporary files. It listens only on a Unix socket there. PostgreSQL refuses to run as root, so under root it runs as
`nobody`, in a group of its own. confinement.py keeps it from the node's files and from the network.

*Invariant*: the server ends with the process that keeps it, and its directory is deleted then or at the next start.
"""

from __future__ import annotations

import ctypes
import fcntl
import hashlib
import json
import logging
import os
import pwd
import resource
import secrets
import select
import shutil
import signal
import subprocess
import tarfile
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

from nodes.pgwire import tuning
from nodes.pgwire.settings import SENT_DEFAULTS
from nodes.pidfd import pidfd_open
from nodes.postgres.client.builds import EXTENSIONS
from nodes.postgres.client.connection import SUPERUSER, shrink_abandoned
from nodes.postgres.server.confinement import confine
from nodes.postgres.server.installation import BUILD, PostgresStartError, installation
from txstore.protocol.statistics_views import FIGURE_PARTS
from txstore.version import VERSION

SETUP = Path(__file__).parents[1] / "setup"
# The files of SETUP get these values in psql's notation for variables, as in :'extensions'.
SETUP_VARIABLES = {
    "extensions": "{" + ",".join(sorted(EXTENSIONS)) + "}",
    "tuning_settings": "{" + ",".join(sorted(tuning.SETTINGS)) + "}",
    "default_settings": json.dumps(SENT_DEFAULTS),
    "figure_parts": str(FIGURE_PARTS),
}
MAX_MEMORY_BYTES = 1 << 30  # for each of the server's processes
FIRST_OBJECT_IDS = range(10_000_000, 50_000_000)  # a server begins with one of these, well below the ids of roles
# Under root, only this group can enter the server's directory, or its processes in /proc. That keeps out the other
# daemons of `nobody`, which a password would not, because they own pg_hba.conf. Debian and systemd assign it to no one.
GROUP_ID = 65_529
RESTART_DELAY_S = 0.5  # the least time between two starts
START_TIMEOUT_S = 120.0
READY_MESSAGE = "ready to accept connections"
WATCH_S = 1.0  # how often the supervisor looks whether the server's files still exist, and for abandoned databases
# The server keeps no data, so it does without durability, replication and background work.
SETTINGS = {
    "listen_addresses": "", "max_connections": 240, "restart_after_crash": "off", "log_min_messages": "panic",
    "log_checkpoints": "off", "fsync": "off", "synchronous_commit": "off", "full_page_writes": "off",
    "wal_level": "minimal", "max_wal_senders": 0, "max_wal_size": "32MB", "min_wal_size": "2MB", "wal_buffers": "1MB",
    "wal_writer_delay": "10s", "bgwriter_delay": "10s", "autovacuum": "off", "io_method": "sync", "jit": "off",
    "max_replication_slots": 0,
    "max_logical_replication_workers": 0, "max_worker_processes": 0, "max_parallel_workers_per_gather": 0,
    "track_activities": "off", "track_counts": "off", "update_process_title": "off", "shared_buffers": "16MB",
    "dynamic_shared_memory_type": "mmap", "work_mem": tuning.WORK_MEM,
    "max_pred_locks_per_transaction": 10,  # each look at the locks reads the whole table of these, which stays empty
    "max_locks_per_transaction": 64, "client_connection_check_interval": "50ms", "default_statistics_target": 10,
    "TimeZone": "UTC", "DateStyle": "ISO", "search_path": "public", "debug_pretty_print": "off",
}  # fmt: skip
# By default, glibc returns a statement's memory to the kernel at once, and the next statement pays a page fault for
# each page. That was a third of the time of a wide join. With these settings, a process keeps up to 8 MB (mallopt(3)).
ENVIRONMENT = {"LC_ALL": "C", "MALLOC_TRIM_THRESHOLD_": str(8 << 20), "MALLOC_MMAP_THRESHOLD_": str(4 << 20)}
_PARENT_DEATH_SIGNAL = 1  # prctl's PR_SET_PDEATHSIG

log = logging.getLogger("txstore.node")


class PostgresServer:
    """Starts a node's embedded PostgreSQL, and starts it again whenever it ends.

    `socket_dir` is the directory in which clients find the socket. The constructor raises PostgresStartError if the
    machine cannot run the server.
    """

    def __init__(self) -> None:
        self._programs = installation()
        self._user = pwd.getpwnam("nobody") if os.geteuid() == 0 else None
        self._shared = _shared_directory()
        self.socket_dir = Path(tempfile.mkdtemp(prefix="run", dir=self._shared))
        with self._locked_directory():
            self._template()  # this fails early if the machine cannot run the server

    def supervise(self, shutdown_fd: int) -> None:
        """Keeps the server running until the other end of `shutdown_fd` is closed."""
        try:
            while not select.select([shutdown_fd], [], [], 0)[0]:
                started_at = time.monotonic()
                try:
                    with self._locked_directory():
                        self._run(shutdown_fd)
                except (OSError, subprocess.SubprocessError, tarfile.TarError) as error:
                    log.error("the private PostgreSQL cannot start: %s", error)
                select.select([shutdown_fd], [], [], max(0.0, started_at + RESTART_DELAY_S - time.monotonic()))
        finally:
            shutil.rmtree(self.socket_dir, ignore_errors=True)

    def check(self) -> None:
        """Starts the server once, in place of `supervise`. Raises OSError with the reason if it does not come up."""
        try:
            with self._locked_directory():
                arguments = [*self._arguments(self._new_data_directory()), "--log_min_messages=log"]
                with self._running(arguments, stderr=subprocess.PIPE) as (process, _):
                    printed = _read_until_ready(process)
            if READY_MESSAGE in printed:
                return
            raise PostgresStartError(f"it does not start in {self._shared}, which is in TMPDIR:\n{printed.strip()}")
        except subprocess.SubprocessError as error:  # Python does not tell which step of `_prepare_process` has failed
            message = "its process cannot be confined: allow Landlock, seccomp, setrlimit and, for root, setuid"
            raise PostgresStartError(message) from error
        finally:
            shutil.rmtree(self.socket_dir, ignore_errors=True)

    @contextmanager
    def _locked_directory(self) -> Iterator[None]:
        """Locks `socket_dir`, so that `_delete_abandoned` of other nodes and systemd's cleaning of temporary files
        leave it alone. It creates the directory again if someone has deleted it.
        """
        _shared_directory()
        self.socket_dir.mkdir(0o700, exist_ok=True)
        if self._user is not None:
            os.chown(self.socket_dir, 0, GROUP_ID)
            self.socket_dir.chmod(0o770)
        lock = os.open(self.socket_dir, os.O_RDONLY)
        try:
            fcntl.flock(lock, fcntl.LOCK_EX)
            yield
        finally:
            os.close(lock)

    def _run(self, shutdown_fd: int) -> None:
        """Runs the server until the shutdown, or until it ends or loses its files."""
        data = self._new_data_directory()
        with self._running(self._arguments(data), stderr=None) as (_, ended):
            while not (ready := select.select([shutdown_fd, ended], [], [], WATCH_S)[0]) and data.exists():
                shrink_abandoned(self.socket_dir)
            if shutdown_fd not in ready:
                log.error("the private PostgreSQL has ended or lost its files, and is started again")

    def _new_data_directory(self) -> Path:
        """Unpacks the template into a new data directory, and removes what the last server has left."""
        for old in self.socket_dir.glob("data*"):
            shutil.rmtree(old, ignore_errors=True)
        # The directory gets a new name, because the last server's processes may still be ending.
        data = Path(tempfile.mkdtemp(prefix="data", dir=self.socket_dir))
        with tarfile.open(self._template()) as archive:
            archive.extraction_filter = getattr(tarfile, "fully_trusted_filter", None)
            archive.extractall(data)
        # A tool may still have an id from an earlier server, or from another node's. That must not name another object.
        self._run_to_completion("pg_resetwal", f"--next-oid={secrets.choice(FIRST_OBJECT_IDS)}", data)
        for stale in self.socket_dir.glob(".s.PGSQL.*"):
            stale.unlink()
        return data

    def _arguments(self, data: Path) -> list[str]:
        settings = {**SETTINGS, "unix_socket_directories": self.socket_dir, "extension_control_path": f"{data}:$system"}
        return ["-D", str(data), *(f"--{name}={value}" for name, value in settings.items())]

    @contextmanager
    def _running(self, arguments: list[str], stderr: int | None) -> Iterator[tuple[subprocess.Popen[str], int]]:
        """Yields the server's process, and a descriptor that becomes readable when that ends. Leaving the block stops
        the server at once.
        """
        with self._start("postgres", *arguments, stderr=stderr) as process, ExitStack() as cleanup:
            cleanup.callback(process.send_signal, signal.SIGQUIT)  # leaving the block waits for the process
            ended = pidfd_open(process.pid)
            cleanup.callback(os.close, ended)
            yield process, ended

    def _template(self) -> Path:
        """Returns an archive of a prepared data directory. The first node on a machine makes it."""
        server = self._programs / "postgres"
        # The same program may be pinned with another ICU, whose version the template records. Another release may
        # prepare the directory in another way.
        made_from = f"{VERSION} {server.stat().st_size} {BUILD.digest} {_setup_script()}"
        path = self._shared / f"template-{hashlib.sha256(made_from.encode()).hexdigest()[:16]}.tar"
        with (self._shared / "lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            _delete_abandoned(self._shared)
            if not path.exists():
                data = self.socket_dir / "data"
                self._initialize(data)
                with tarfile.open(path.with_suffix(".new"), "w", format=tarfile.GNU_FORMAT) as archive:
                    archive.add(data, ".")
                with path.with_suffix(".new").open("rb") as written:
                    os.fsync(written.fileno())
                path.with_suffix(".new").rename(path)
                shutil.rmtree(data)
        return path

    def _initialize(self, data: Path) -> None:
        """Creates the data directory for the template, with the scripts of setup/ applied to `template1`."""
        locale = ("--locale=C", "--encoding=UTF8")
        self._run_to_completion("initdb", "-D", data, "-U", SUPERUSER, "-A", "trust", "-N", "--wal-segsize=1", *locale)
        single_user = (
            "--single",
            "-j",
            "-D",
            data,
            "--exit_on_error=on",
            "--allow_system_table_mods=on",
            "--fsync=off",
        )
        drop_other_databases = (
            "ALTER DATABASE template0 IS_TEMPLATE false",
            "DROP DATABASE template0",
            "DROP DATABASE postgres",
        )
        sql = ";\n\n".join([_setup_script(), *drop_other_databases, "VACUUM FREEZE"])
        self._run_to_completion("postgres", *single_user, "template1", stdin_text=sql)
        self._run_to_completion("pg_resetwal", data)  # each start would unpack megabytes of WAL, only to delete them

    def _run_to_completion(self, *command: Any, stdin_text: str = "") -> None:
        # These programs are not confined, because they get only our own scripts and files, and some need a shell.
        process = self._start(*command, stderr=subprocess.PIPE, is_trusted=True)
        _, printed = process.communicate(stdin_text)
        if process.returncode:
            raise PostgresStartError(f"{command[0]} failed: {printed[-1000:]}")

    def _start(
        self, program: str, *arguments: Any, stderr: int | None, is_trusted: bool = False
    ) -> subprocess.Popen[str]:
        prepare = partial(self._prepare_process, program, is_trusted)
        return subprocess.Popen(
            [self._programs / program, *arguments], stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, stderr=stderr,
            text=True, cwd=self.socket_dir, env=ENVIRONMENT, preexec_fn=prepare,
        )  # fmt: skip

    def _prepare_process(self, program: str, is_trusted: bool) -> None:
        """Runs in the child before its program starts. It drops root, limits the memory, ties the child's life to this
        process, and confines it unless it `is_trusted`.
        """
        if self._user is not None:
            os.setgroups([])
            os.setgid(GROUP_ID)
            os.setuid(self._user.pw_uid)
        resource.setrlimit(resource.RLIMIT_DATA, (MAX_MEMORY_BYTES, MAX_MEMORY_BYTES))
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        signal.signal(signal.SIGQUIT, signal.SIG_DFL)  # a background job ignores it, so an early one would be lost
        ctypes.CDLL(None).prctl(_PARENT_DEATH_SIGNAL, signal.SIGQUIT)
        if not is_trusted:
            confine(self._programs / program, self.socket_dir)


def _setup_script() -> str:
    """Returns the files of SETUP in the order of their names, with SETUP_VARIABLES filled in. It removes empty lines,
    because in the single-user mode (`-j`) a semicolon before an empty line ends the command, even within a body.
    """
    script = "\n".join(line for file in sorted(SETUP.glob("*.sql")) for line in file.read_text().splitlines() if line)
    for variable, value in SETUP_VARIABLES.items():
        script = script.replace(f":'{variable}'", f"'{value}'")
    return script


def _shared_directory() -> Path:
    """Creates and returns the directory in which all nodes of this user keep their servers and templates. Raises
    PostgresStartError if somebody else owns it.
    """
    path = Path(tempfile.gettempdir()) / f"txstore-{os.geteuid()}"
    path.mkdir(exist_ok=True)
    if path.is_symlink() or path.stat().st_uid != os.geteuid():
        raise PostgresStartError(f"{path} belongs to another user: delete it, or set TMPDIR to another directory")
    path.chmod(0o711)
    return path


def _delete_abandoned(shared: Path) -> None:
    """Deletes the directories of servers that were killed together with their supervisors."""
    for socket_dir in shared.glob("run*"):
        with suppress(OSError):
            descriptor = os.open(socket_dir, os.O_RDONLY)
            try:
                if time.time() - socket_dir.stat().st_mtime > 10:  # a new one may not be locked yet
                    fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    shutil.rmtree(socket_dir)
            finally:
                os.close(descriptor)


def _read_until_ready(process: subprocess.Popen[str]) -> str:
    """Returns what a starting server prints until it is ready or ends. Kills it if it hangs."""
    assert process.stderr is not None
    deadline = time.monotonic() + START_TIMEOUT_S
    printed = ""
    while READY_MESSAGE not in printed:
        if not select.select([process.stderr], [], [], max(0.0, deadline - time.monotonic()))[0]:
            process.kill()
            return f"{printed}It was not ready after {START_TIMEOUT_S:g} s."
        if not (chunk := os.read(process.stderr.fileno(), 4096)):
            break
        printed += chunk.decode(errors="replace")
    return printed
