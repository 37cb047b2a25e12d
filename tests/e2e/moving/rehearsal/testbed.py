"""Runs the source with the shop, the store with its SQL server, and the commands of a move."""

from __future__ import annotations

import itertools
import os
import secrets
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import psutil
import psycopg
from psycopg.conninfo import make_conninfo

from tests.e2e.grow.workloads import repeating
from tests.e2e.moving.shop import plan
from tests.e2e.moving.shop.ledger import Side
from tests.support.cluster import HOST, ROOT
from tests.support.postgres import BINARIES, BINARIES_15, PostgresServer
from tests.support.processes import descendants, die_with_parent, peak_rss_kb
from tests.support.sql_server import SqlServer, serve_sql
from tests.support.waiting import TIMEOUT_S

VERSIONS = {15: BINARIES_15, 18: BINARIES}
DATABASE = "shop"
OWNER = "shop"
MOVER = "mover"
CLIENTS = 3
FIRST_ARCHIVED_ID = 70_000_001  # no count in a command's output can be mistaken for such a key
# These numbers of rows make half a megabyte each, as COPY writes them.
ARCHIVED_ROWS_PER_MB = 2_500
DOCUMENTS_PER_MB = 31
TIMEOUT_S_PER_MB = 5.0
_ACCESS_RULES = "host all postgres 127.0.0.1/32 trust\nhost all all 127.0.0.1/32 scram-sha-256\n"
_FILL_ARCHIVE = """INSERT INTO shop_archive (id, customer_id, placed, total, note, details)
    SELECT %(first)s + n, mod(n, %(customers)s) + 1, to_timestamp(1e9 + n), mod(n, 100000) / 100.0,
        md5(n::text) || ' ' || md5((-n)::text) || ' was sent and paid',
        jsonb_build_object('parcel', md5('p' || n), 'weight', mod(n, 30))
    FROM generate_series(0, %(rows)s - 1) AS n"""
_FILL_DOCUMENTS = """INSERT INTO shop_document (body)
    SELECT (SELECT string_agg(md5(n || '.' || part), '') FROM generate_series(1, 500) AS part)
    FROM generate_series(1, %s) AS n"""

Connection = psycopg.Connection[tuple[Any, ...]]


class Command:
    """One run of `manage.py move`. Its output goes to a file in the testbed's directory."""

    def __init__(self, arguments: tuple[str, ...], environment: dict[str, str], output_file: Path) -> None:
        self.name = f"move {arguments[0]}"
        self._output_file = output_file
        command = [*die_with_parent(), sys.executable, str(ROOT / "manage.py"), "move", *arguments]
        with output_file.open("wb") as output:
            self.process = subprocess.Popen(
                command, env=environment, stdin=subprocess.DEVNULL, stdout=output, stderr=output
            )

    @property
    def is_running(self) -> bool:
        return self.process.poll() is None

    def output(self) -> str:
        return self._output_file.read_text()

    def expect_exit(self, status: int, timeout_s: float) -> str:
        """Waits for the end, and returns the output."""
        with suppress(subprocess.TimeoutExpired):
            self.process.wait(timeout_s)
        assert self.process.returncode == status, (
            f"`{self.name}` ended with {self.process.returncode}:\n{self.output()}"
        )
        return self.output()

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()


class Testbed:
    """Both sides of a move, of which the source has the shop with about `megabytes` of data.

    The shop belongs to an ordinary role. The mover is a superuser, who can read that role's verifier. Both need their
    passwords. `peak_rss_bytes` has the largest process of each kind, and `command_lines` those of all commands.
    """

    __test__ = False  # pytest would collect it for its name

    def __init__(self, directory: Path, source: PostgresServer, sql_server: SqlServer, megabytes: int) -> None:
        self.directory = directory
        self.source = source
        self.sql_server = sql_server
        self.cluster = sql_server.cluster
        self.megabytes = megabytes
        self.archived_rows = megabytes * ARCHIVED_ROWS_PER_MB
        self.timeout_s = TIMEOUT_S + megabytes * TIMEOUT_S_PER_MB
        self.passwords = {role: secrets.token_urlsafe(18) for role in (OWNER, MOVER)}
        self.superuser_address = make_conninfo(source.address, dbname=DATABASE)
        self.mover_address = make_conninfo(self.superuser_address, user=MOVER)
        self.addresses = {
            Side.SOURCE: make_conninfo(self.superuser_address, user=OWNER),
            Side.STORE: make_conninfo(host=HOST, port=sql_server.port, user=OWNER, dbname=DATABASE),
        }
        self.commands: list[Command] = []
        self.command_lines: set[str] = set()
        self.peak_rss_bytes: dict[str, int] = {}
        self._command_numbers = itertools.count(1)

    def install_shop(self) -> None:
        with psycopg.connect(self.source.address, autocommit=True) as connection:
            connection.execute(f"CREATE ROLE {MOVER} LOGIN SUPERUSER PASSWORD '{self.passwords[MOVER]}'")
            connection.execute(f"CREATE ROLE {OWNER} LOGIN PASSWORD '{self.passwords[OWNER]}'")
            connection.execute(f"CREATE DATABASE {DATABASE} OWNER {OWNER}")
        subprocess.run(self.shop_command("install", str(CLIENTS)), cwd=ROOT, env=self.shop_environment(), check=True)
        with self.connect(Side.SOURCE) as connection:
            sizes = {"first": FIRST_ARCHIVED_ID, "customers": plan.CUSTOMERS, "rows": self.archived_rows}
            connection.execute(_FILL_ARCHIVE, sizes)
            connection.execute(_FILL_DOCUMENTS, [self.megabytes * DOCUMENTS_PER_MB])
            connection.execute("ANALYZE shop_archive, shop_document")

    def shop_command(self, *arguments: str) -> list[str]:
        return [*die_with_parent(), sys.executable, "-m", "tests.e2e.moving.shop", *self.addresses.values(), *arguments]

    def shop_environment(self) -> dict[str, str]:
        return {**os.environ, "PGPASSWORD": self.passwords[OWNER]}

    def connect(self, side: Side) -> Connection:
        """Logs in as the shop does."""
        return psycopg.connect(self.addresses[side], password=self.passwords[OWNER], autocommit=True)

    def connect_as_superuser(self) -> Connection:
        """Connects to the source."""
        return psycopg.connect(self.superuser_address, autocommit=True)

    def start(self, *arguments: str) -> Command:
        """Starts `manage.py move` with these arguments."""
        environment = {
            **os.environ,
            "DJANGO_SETTINGS_MODULE": "tests.support.server_settings",
            "TXSTORE_HOME": str(self.cluster.directory),
            "PGPASSWORD": self.passwords[MOVER],
            "PYTHONUNBUFFERED": "1",  # a killed command would lose its last lines
        }
        output_file = self.directory / f"{next(self._command_numbers):02}-{arguments[0]}.log"
        self.commands.append(Command(arguments, environment, output_file))
        return self.commands[-1]

    def run(self, *arguments: str, status: int = 0) -> str:
        """Runs `manage.py move`, expects this exit status, and returns the output."""
        return self.start(*arguments).expect_exit(status, self.timeout_s)

    def kill_commands(self) -> None:
        for command in self.commands:
            command.kill()

    def observe_processes(self) -> None:
        """Notes the memory and the command lines of all of txstore's processes, with their children."""
        roots = [(command.name, command.process) for command in self.commands]
        roots += [("node", process) for process in self.cluster.processes.values()]
        roots.append(("SQL server", self.sql_server.process))
        for name, process in roots:
            if process.returncode is not None:
                continue
            self._observe(name, process.pid)
            for pid in descendants(process.pid):
                self._observe(f"child of {name}", pid)

    def _observe(self, kind: str, pid: int) -> None:
        with suppress(OSError, IndexError, psutil.Error):  # it has just ended
            self.peak_rss_bytes[kind] = max(self.peak_rss_bytes.get(kind, 0), peak_rss_kb(pid) << 10)
            self.command_lines.add(" ".join(psutil.Process(pid).cmdline()))

    def store_disk_bytes(self) -> int:
        """Returns the space that all nodes take together."""
        total = 0
        for folder, _, names in os.walk(self.cluster.directory / "nodes"):
            for name in names:
                with suppress(FileNotFoundError):
                    total += Path(folder, name).lstat().st_blocks * 512
        return total

    def time_plain_copy(self) -> float:
        """Returns the seconds of `pg_dump | psql` into a second server of the source's version."""
        with ExitStack() as stack:
            target = PostgresServer(binaries=self.source.binaries)
            stack.callback(target.end)
            target.start()
            with psycopg.connect(target.address, autocommit=True) as connection:
                connection.execute(f"CREATE ROLE {OWNER}")
            began_at = time.monotonic()
            self.dump_into(target.address)
            return time.monotonic() - began_at

    def dump_into(self, address: str, environment: dict[str, str] | None = None) -> None:
        """Runs `pg_dump | psql` from the source."""
        binaries = self.source.binaries
        restore = [binaries / "psql", "--no-psqlrc", "--quiet", "--set", "ON_ERROR_STOP=1", address]
        with subprocess.Popen([binaries / "pg_dump", self.superuser_address], stdout=subprocess.PIPE) as dump:
            subprocess.run(restore, env=environment, stdin=dump.stdout, stdout=subprocess.DEVNULL, check=True)
        assert dump.returncode == 0, "pg_dump has failed"


@contextmanager
def running_testbed(directory: Path, version: int, megabytes: int) -> Iterator[Testbed]:
    """Yields a testbed whose source is this major version of PostgreSQL. Its log ends up in the directory."""
    with ExitStack() as stack:
        source = PostgresServer("wal_level=logical", binaries=VERSIONS[version])
        stack.callback(lambda: (directory / "source.log").write_text("".join(source.log)))
        stack.callback(source.end)
        (source.directory / "data" / "pg_hba.conf").write_text(_ACCESS_RULES)
        source.start()
        sql_server = stack.enter_context(serve_sql(directory / "cluster", restart_s=None))
        testbed = Testbed(directory, source, sql_server, megabytes)
        stack.callback(testbed.kill_commands)
        testbed.install_shop()
        stack.enter_context(repeating(testbed.observe_processes, 1.0))
        yield testbed
