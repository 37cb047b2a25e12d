"""Runs the two sides of the applications and the shapes: `up` with its defaults, and PostgreSQL with two standbys."""

from __future__ import annotations

import argparse
import os
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import psycopg
from psycopg.conninfo import make_conninfo

from benchmarks import against, machine
from benchmarks.footprint import LauncherProcess
from benchmarks.postgres import PostgresServer, Standby
from benchmarks.shop import role
from tests.support.cluster import ROOT
from tests.support.waiting import eventually

NAMES = ("txstore", "PostgreSQL")
STANDBYS = 2


@dataclass(frozen=True)
class Sides:
    """Two empty databases. `dsns` are their owners' connection strings, with txstore's first.

    `up` is None unless it runs this checkout, because an earlier commit lacks the counters and EXPLAIN's totals.
    """

    dsns: list[str]
    up: LauncherProcess | None = None

    def analyze(self) -> None:
        for dsn in self.dsns:
            with psycopg.connect(dsn, autocommit=True) as connection:
                connection.execute("VACUUM ANALYZE")

    def stop_caching_tables(self) -> None:
        """Restarts txstore with a threshold for cached tables that no statement reaches."""
        assert self.up is not None
        self.up.stop()
        self.up.data_dir.constants_file.write_text("table_cache_rows = 1_000_000_000\n")
        self.up.start_up()
        # Just after its start, the SQL server may tell a role with only GRANTs to try again.
        eventually(lambda: _accepts(make_conninfo(self.dsns[0], **role.CREDENTIALS)))
        self.analyze()


def _accepts(dsn: str) -> bool:
    with suppress(psycopg.OperationalError), psycopg.connect(dsn):
        return True
    return False


@contextmanager
def running(directory: Path, commit: str | None = None, is_peer_only: bool = False) -> Iterator[Sides]:
    """Starts this checkout or `commit`, and PostgreSQL. With `is_peer_only`, both sides are in one plain PostgreSQL."""
    checkout = against.install(commit) if commit else ROOT
    if is_peer_only:
        with postgres(directory) as server:
            yield Sides([create_database(server, "first"), create_database(server, "second")])
        return
    with postgres(directory, STANDBYS) as server, ExitStack() as stack:
        up = LauncherProcess(directory / "store", checkout)
        stack.callback(up.stop)
        up.start_up()
        yield Sides([up.admin_dsn(), create_database(server, "peer")], None if commit else up)


@contextmanager
def postgres(directory: Path, standbys: int = 0) -> Iterator[PostgresServer]:
    primary = PostgresServer(directory / "primary")
    with ExitStack() as stack:
        for server in [primary, *(Standby(directory / f"standby{number}", primary) for number in range(standbys))]:
            stack.callback(server.stop)
            server.start()
        yield primary


def create_database(server: PostgresServer, name: str) -> str:
    """Creates a database with txstore's default locale, and returns its connection string."""
    with psycopg.connect(server.dsn, autocommit=True) as connection:
        connection.execute(f"CREATE DATABASE {name} TEMPLATE template0 LOCALE 'C.UTF-8'")
    return make_conninfo(server.dsn, dbname=name)


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--rows", type=int, default=100_000, help="about how many rows the database gets")
    parser.add_argument("--commit", help="run the nodes of this commit; the counters and the rows read are left out")
    parser.add_argument("--peer-only", action="store_true", help="run plain PostgreSQL as both sides")
    parser.add_argument("--no-rows", dest="checks_rows", action="store_false", help="do not check the rows read")
    parser.add_argument("--directory", type=Path, default=Path("/var/tmp"), help="must be on a real file system")


@contextmanager
def scratch(parent: Path) -> Iterator[Path]:
    """Yields a directory for the servers. It stays if the run fails."""
    machine.require_disk(parent)
    os.umask(0o022)  # PostgreSQL's user must be able to enter our directories
    directory = Path(tempfile.mkdtemp(prefix="txstore-bench-", dir=parent))
    directory.chmod(0o755)
    try:
        yield directory
    except BaseException:
        print(f"the data and logs of this run are kept in {directory}")
        raise
    shutil.rmtree(directory, ignore_errors=True)
