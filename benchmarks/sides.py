"""Runs the two sides of the applications and the shapes: `up` with its defaults, and PostgreSQL with two standbys."""

from __future__ import annotations

import argparse
import os
import shutil
import tempfile
import time
from collections.abc import Callable, Iterator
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
    """Two databases with the same rows. `owner_dsns` are their owners' connection strings, with txstore's first.

    `up` is None unless it runs this checkout, because an earlier commit lacks the counters and EXPLAIN's totals.
    """

    owner_dsns: list[str]
    up: LauncherProcess | None = None

    @property
    def dsns(self) -> list[str]:
        """The connection strings of a role that has only GRANTs."""
        return [make_conninfo(dsn, **role.CREDENTIALS) for dsn in self.owner_dsns]

    def make_ready(self) -> None:
        # Just after its start, the SQL server may tell a role with only GRANTs to try again.
        eventually(lambda: _accepts(self.dsns[0]))
        for dsn in self.owner_dsns:
            with psycopg.connect(dsn, autocommit=True) as connection:
                connection.execute("VACUUM ANALYZE")

    def stop_caching_tables(self) -> None:
        """Restarts txstore with a threshold for cached tables that no statement reaches."""
        assert self.up is not None
        self.up.stop()
        self.up.data_dir.constants_file.write_text("table_cache_rows = 1_000_000_000\n")
        self.up.start_up()
        self.make_ready()


def _accepts(dsn: str) -> bool:
    with suppress(psycopg.OperationalError), psycopg.connect(dsn):
        return True
    return False


@contextmanager
def running(directory: Path, options: argparse.Namespace, name: str, load: Callable[[str], None]) -> Iterator[Sides]:
    """Starts both sides as `add_options` says. `load` fills a database as its owner, and `name` names that data."""

    def fill(dsn: str) -> str:
        load(dsn)
        role.grant_all_tables(dsn)
        return dsn

    started = time.monotonic()
    checkout = against.install(options.commit) if options.commit else ROOT
    with postgres(directory, 0 if options.peer_only else STANDBYS) as server, ExitStack() as stack:
        peer = fill(create_database(server, "peer"))
        if options.peer_only:
            sides = Sides([fill(create_database(server, "other")), peer])
        else:
            up = LauncherProcess(directory / "store", checkout)
            stack.callback(up.stop)
            _start_filled(up, fill, options.keep and options.keep / f"{name}-{options.commit or 'checkout'}")
            sides = Sides([up.admin_dsn(), peer], None if options.commit else up)
        sides.make_ready()
        print(f"{name}: ready after {time.monotonic() - started:.0f} s", flush=True)
        yield sides


def _start_filled(up: LauncherProcess, fill: Callable[[str], object], kept: Path | None) -> None:
    """Starts txstore on a copy of the data directory `kept`. If that is missing, it loads the rows and makes it."""
    if kept is None or not kept.exists():
        up.start_up()
        fill(up.admin_dsn())
        if kept is None:
            return
        up.stop()
        kept.parent.mkdir(parents=True, exist_ok=True)
        shutil.move(up.data_dir.path, kept)
    shutil.copytree(kept, up.data_dir.path)
    os.sync()  # otherwise the first commits would wait for the copy
    up.start_up()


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
    parser.add_argument(
        "--keep", type=Path, metavar="FOLDER", help="keep txstore's loaded data there, and use it in later runs"
    )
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
