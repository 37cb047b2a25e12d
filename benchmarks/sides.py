"""Runs the sides of the applications and the shapes: `up` with its defaults, and PostgreSQL with two standbys."""

from __future__ import annotations

import argparse
import os
import shutil
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import psycopg
from psycopg.conninfo import make_conninfo

from benchmarks import against, machine
from benchmarks.footprint import LauncherProcess
from benchmarks.postgres import PostgresServer, Standby
from benchmarks.shop import role
from tests.support.cluster import ROOT
from tests.support.waiting import eventually

PEER = "PostgreSQL"
NAMES = ("txstore", PEER)
STANDBYS = 2


@dataclass(frozen=True)
class Side:
    """One database. `up` runs it, unless it is PostgreSQL's."""

    name: str
    owner_dsn: str
    up: LauncherProcess | None = None

    @property
    def dsn(self) -> str:
        """The connection string of a role that has only GRANTs."""
        return make_conninfo(self.owner_dsn, **role.CREDENTIALS)


@dataclass(frozen=True)
class Sides:
    """Databases with the same rows: txstore's, PostgreSQL's, and perhaps that of an earlier commit."""

    members: list[Side]

    @property
    def up(self) -> LauncherProcess | None:
        """Runs this checkout, if that is a side. An earlier commit lacks the counters and EXPLAIN's totals."""
        up = self.members[0].up
        return up if up and up.checkout == ROOT else None

    @property
    def dsns(self) -> list[str]:
        return [side.dsn for side in self.members]

    def make_ready(self) -> None:
        for side in self.members:
            # Just after its start, the SQL server may tell a role with only GRANTs to try again.
            eventually(partial(_accepts, side.dsn))
            with psycopg.connect(side.owner_dsn, autocommit=True) as connection:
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
def running(
    directory: Path, options: argparse.Namespace, name: str, load: Callable[[str], None], with_checkout: bool = False
) -> Iterator[Sides]:
    """Starts the sides as `add_options` says. `load` fills a database as its owner, and `name` names that data.

    The commit of the options replaces this checkout, or with `with_checkout` it becomes a third side.
    """

    def fill(dsn: str) -> str:
        load(dsn)
        role.grant_all_tables(dsn)
        return dsn

    def start(title: str, commit: str | None) -> Side:
        label = commit or "checkout"
        up = LauncherProcess(
            directory / f"store-{label.replace('/', '-')}", against.install(commit) if commit else ROOT
        )
        stack.callback(up.stop)
        _start_filled(up, fill, options.keep and options.keep / f"{name}-{label}")
        return Side(title, up.admin_dsn(), up)

    started = time.monotonic()
    with postgres(directory, 0 if options.peer_only else STANDBYS) as server, ExitStack() as stack:
        peer = Side(PEER, fill(create_database(server, "peer")))
        if options.peer_only:
            sides = Sides([Side(NAMES[0], fill(create_database(server, "other"))), peer])
        elif options.commit and with_checkout:
            earlier = start(options.commit, options.commit)
            sides = Sides([start(NAMES[0], None), peer, earlier])
        else:
            sides = Sides([start(NAMES[0], options.commit), peer])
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
    parser.add_argument("--commit", help="time this commit: for the shapes beside this checkout, and otherwise instead")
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
