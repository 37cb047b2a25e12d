"""Runs the baseline: psycopg's two-phase commit over two unreplicated PostgreSQL servers with durable settings.

Odd accounts are on the first server, and even ones on the second. A transfer visits the servers in a fixed order,
because they cannot detect a deadlock between them.
"""

from __future__ import annotations

import contextlib
import os
import pwd
import shutil
import signal
import socket
import subprocess
import time
from collections.abc import Iterable
from pathlib import Path
from random import Random
from typing import Any

import psycopg

from tests.support.waiting import eventually

BINARIES = Path(os.environ.get("TXSTORE_POSTGRES_BIN", "/usr/lib/postgresql/15/bin"))
SERVERS = 2
SETTINGS = {
    "listen_addresses": "'127.0.0.1'",
    "unix_socket_directories": "''",
    "fsync": "on",
    "synchronous_commit": "on",
    "full_page_writes": "on",
    "max_prepared_transactions": "200",
    "max_connections": "200",
    "shared_buffers": "128MB",
}
REPORTED_SETTINGS = ("server_version", "fsync", "synchronous_commit", "full_page_writes", "max_prepared_transactions",
             "wal_sync_method", "shared_buffers")  # fmt: skip
DEBIT = "UPDATE accounts SET balance = balance - %s WHERE id = %s AND balance >= %s"
CREDIT = "UPDATE accounts SET balance = balance + %s WHERE id = %s"


def free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])


def as_postgres(command: list[str]) -> list[str]:
    """Switches from root to the user `postgres`, because PostgreSQL refuses to run as root."""
    if os.geteuid() != 0:
        return command
    user = pwd.getpwnam("postgres")
    identity = [f"--reuid={user.pw_uid}", f"--regid={user.pw_gid}", "--clear-groups"]
    return ["setpriv", *identity, "--", *command]


class PostgresServer:
    """Runs one PostgreSQL server in `directory`."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.port = free_port()
        self.process: subprocess.Popen[bytes] | None = None

    @property
    def dsn(self) -> str:
        return f"host=127.0.0.1 port={self.port} user=postgres dbname=postgres"

    def start(self) -> None:
        self._initialise()
        log = (self.directory / "log").open("ab")
        command = as_postgres([str(BINARIES / "postgres"), "-D", str(self.directory / "data")])
        self.process = subprocess.Popen(command, stdout=log, stderr=log, cwd=self.directory)
        log.close()
        self._wait_ready(30)

    def _initialise(self) -> None:
        self.directory.mkdir(parents=True)
        if os.geteuid() == 0:
            shutil.chown(self.directory, "postgres", "postgres")
        program, *options = self._init_command()
        command = [str(BINARIES / program), "-D", str(self.directory / "data"), *options]
        result = subprocess.run(as_postgres(command), capture_output=True, text=True, cwd=self.directory)
        if result.returncode != 0:
            raise RuntimeError(f"{program} ended with {result.returncode}: {result.stderr[-2000:]}")
        lines = "".join(f"{name} = {value}\n" for name, value in {**SETTINGS, "port": str(self.port)}.items())
        with (self.directory / "data" / "postgresql.conf").open("a") as file:
            file.write(lines)

    def _init_command(self) -> list[str]:
        """Returns the program that makes the data directory, and its options."""
        return ["initdb", "-U", "postgres", "-A", "trust", "-E", "UTF8", "--locale=C"]

    def _wait_ready(self, timeout: float) -> None:
        deadline = time.monotonic() + timeout
        while True:
            assert self.process is not None, "the server was started"
            if self.process.poll() is not None:
                raise RuntimeError(f"PostgreSQL ended: {(self.directory / 'log').read_text()[-2000:]}")
            with contextlib.suppress(psycopg.OperationalError):
                psycopg.connect(self.dsn, connect_timeout=2).close()
                return
            if time.monotonic() > deadline:
                raise TimeoutError(f"PostgreSQL on port {self.port} did not answer within {timeout} s")
            time.sleep(0.1)

    def pids(self) -> list[int]:
        return [self.process.pid] if self.process else []

    def settings(self) -> dict[str, str]:
        """Reads the settings back from the running server."""
        with psycopg.connect(self.dsn) as connection:
            return {name: _scalar(connection, f"SHOW {name}") for name in REPORTED_SETTINGS}

    def stop(self) -> None:
        if self.process is None:
            return
        self.process.send_signal(signal.SIGINT)
        try:
            self.process.wait(20)
        except subprocess.TimeoutExpired:
            self.process.kill()
            self.process.wait()


class Standby(PostgresServer):
    """Replicates `primary`, whose commits then wait until one of its standbys has synced them too."""

    def __init__(self, directory: Path, primary: PostgresServer) -> None:
        super().__init__(directory)
        self._primary = primary

    def start(self) -> None:
        synchronous = "SELECT count(*) FROM pg_stat_replication WHERE sync_state = 'quorum'"
        others = _query_int(self._primary, synchronous)
        super().start()
        with psycopg.connect(self._primary.dsn, autocommit=True) as connection:
            connection.execute("ALTER SYSTEM SET synchronous_standby_names = 'ANY 1 (*)'")
            connection.execute("SELECT pg_reload_conf()")
        eventually(lambda: _query_int(self._primary, synchronous) > others)

    def _init_command(self) -> list[str]:
        return ["pg_basebackup", "--dbname", self._primary.dsn, "--write-recovery-conf", "--checkpoint=fast"]


class TwoPhaseSubject:
    """This subject consists of both servers with their accounts."""

    name = "postgres-2pc"
    replicas = 1
    is_durable = True

    def __init__(self, directory: Path) -> None:
        self.servers = [PostgresServer(directory / f"p{number}") for number in range(1, SERVERS + 1)]

    def start(self) -> None:
        for server in self.servers:
            server.start()

    def load(self, rows: int, balance: int) -> None:
        for index, server in enumerate(self.servers):
            fill(server, range(1 + index, rows + 1, SERVERS), balance)

    def total(self) -> int:
        return total_balance(self.servers)

    def facts(self) -> dict[str, Any]:
        return settings_of(self.servers)

    def counters(self) -> dict[str, int]:
        return wal_syncs(self.servers)

    def pids(self) -> list[int]:
        return [pid for server in self.servers for pid in server.pids()]

    def arguments(self) -> dict[str, Any]:
        return {"module": "postgres", "dsns": [server.dsn for server in self.servers]}

    def stop(self) -> None:
        for server in self.servers:
            server.stop()


def fill(server: PostgresServer, accounts: Iterable[int], balance: int) -> None:
    """Creates the table with these accounts."""
    with psycopg.connect(server.dsn) as connection:
        connection.execute("CREATE TABLE accounts (id INT PRIMARY KEY, balance BIGINT NOT NULL)")
        with connection.cursor().copy("COPY accounts FROM STDIN") as copy:
            for account in accounts:
                copy.write_row((account, balance))
    with psycopg.connect(server.dsn, autocommit=True) as connection:
        connection.execute("VACUUM ANALYZE accounts")


def total_balance(servers: Iterable[PostgresServer]) -> int:
    return sum(_query_int(server, "SELECT sum(balance) FROM accounts") for server in servers)


def settings_of(servers: Iterable[PostgresServer]) -> dict[str, Any]:
    return {"servers": [server.settings() for server in servers], "replicas": 1}


def wal_syncs(servers: Iterable[PostgresServer]) -> dict[str, int]:
    """Counts the WAL syncs of all servers since they started."""
    return {"fsyncs": sum(_query_int(server, "SELECT wal_sync FROM pg_stat_wal") for server in servers)}


def _query_int(server: PostgresServer, query: str) -> int:
    with psycopg.connect(server.dsn) as connection:
        return int(_scalar(connection, query))


def _scalar(connection: psycopg.Connection[Any], query: Any) -> Any:
    row = connection.execute(query).fetchone()
    assert row is not None, "the query must return a row"
    return row[0]


def draw_accounts(rows: int, rng: Random) -> tuple[int, int]:
    """Returns (source, target) on different servers, in a random direction."""
    odd = rng.randrange(0, rows, SERVERS) + 1
    even = rng.randrange(0, rows, SERVERS) + 2
    return (odd, even) if rng.random() < 0.5 else (even, odd)


class TwoPhase:
    """Runs transfers over one connection to each server. `name` must be unique."""

    def __init__(self, dsns: list[str], name: str) -> None:
        self.connections = [psycopg.connect(dsn) for dsn in dsns]
        self.name = name
        self.number = 0

    def move(self, source: int, target: int) -> None:
        """Moves one unit between accounts on different servers."""
        self.number += 1
        for account in sorted((source, target), key=server_of):
            self._prepare(server_of(account), account, account == source)
        for connection in self.connections:
            connection.tpc_commit()

    def _prepare(self, index: int, account: int, debits: bool) -> None:
        connection = self.connections[index]
        connection.tpc_begin(connection.xid(1, f"{self.name}-{self.number}", str(index)))
        if debits:
            cursor = connection.execute(DEBIT, (1, account, 1))
        else:
            cursor = connection.execute(CREDIT, (1, account))
        if cursor.rowcount != 1:
            raise RuntimeError(f"account {account} was not there or empty")
        connection.tpc_prepare()

    def close(self) -> None:
        for connection in self.connections:
            connection.close()


def server_of(account: int) -> int:
    """Returns 0 for odd accounts and 1 for even ones."""
    return (account + 1) % SERVERS


class TwoPhaseClient(TwoPhase):
    """One client runs one transfer after another."""

    def __init__(self, dsns: list[str], rows: int, name: str, rng: Random) -> None:
        super().__init__(dsns, name)
        self.rows = rows
        self.rng = rng

    def transfer(self) -> None:
        self.move(*draw_accounts(self.rows, self.rng))


def connect(arguments: dict[str, Any], clients: int, rows: int, process: str) -> list[TwoPhaseClient]:
    names = [f"{process}-{client}" for client in range(clients)]
    return [TwoPhaseClient(arguments["dsns"], rows, name, Random(name)) for name in names]
