"""Runs the commands of a move for a small database, as a user does."""

from __future__ import annotations

import itertools
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any
from uuid import uuid4

import psycopg
from psycopg.conninfo import make_conninfo

from monitoring.server.moving.record import Identity, Phase, Progress, Record, State
from tests.e2e.moving.rehearsal.testbed import Command, Connection
from tests.support.cluster import ROOT, LocalCluster
from tests.support.postgres import BINARIES_15
from tests.support.waiting import TIMEOUT_S, eventually
from txstore.client import Cluster
from txstore.errors import StoreError

READ_ONLY = "25006"
SCHEMA = """CREATE TABLE notes (id serial PRIMARY KEY, body text);
    CREATE SEQUENCE unused;
    INSERT INTO notes (body) VALUES ('first'), ('second')"""
ADD_NOTE = "INSERT INTO notes (body) VALUES ('new') RETURNING id"
NOTES = "SELECT id, body FROM notes ORDER BY id"
MOVERS = "FROM pg_stat_activity WHERE datname = %s AND application_name = 'txstore move'"
BUILDS = [BINARIES_15, *map(Path, os.environ.get("MOVE_SOURCES", "").split())]
MIGRATE = """
import sys, django
from django.conf import settings
from django.core.management import call_command
from psycopg.conninfo import conninfo_to_dict
keywords = {name.removeprefix("db").upper(): value for name, value in conninfo_to_dict(sys.argv[1]).items()}
apps = [f"django.contrib.{app}" for app in ("contenttypes", "auth", "sessions")]
settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", **keywords}}, INSTALLED_APPS=apps)
django.setup()
call_command("migrate", *sys.argv[2:])
"""


class Move:
    """A tiny database at the source, and the commands that move it. `admin` is in another database of the source.

    `options` are those of its CREATE DATABASE.
    """

    def __init__(
        self, directory: Path, cluster: LocalCluster, operator: Cluster, admin: Connection, options: str = ""
    ) -> None:
        self.database = f"notes_{uuid4().hex[:8]}"
        self.operator = operator
        self.admin = admin
        self.store = operator.in_database(self.database)
        self.record = Record(operator, self.database)
        self.address = make_conninfo(admin.info.dsn, dbname=self.database)
        admin.execute(f"CREATE DATABASE {self.database} {options}")
        self.source = self.connect()
        self.source.execute(SCHEMA)
        self.variables: dict[str, str] = {}  # the next commands get these in their environment
        self._directory = directory
        self._home = cluster.directory
        self._commands: list[Command] = []
        self._command_numbers = itertools.count(1)

    def close(self) -> None:
        for command in self._commands:
            command.kill()
        self.source.close()

        def drop() -> bool:
            """A slot stays active until the source has noticed the end of its mover."""
            with suppress(psycopg.errors.ObjectInUse):
                self.admin.execute(f"DROP DATABASE {self.database} WITH (FORCE)")
                return True
            return False

        eventually(drop, "the end of the source's database")

    def connect(self) -> Connection:
        return psycopg.connect(self.address, autocommit=True)

    def start(self, *arguments: str) -> Command:
        variables = {"DJANGO_SETTINGS_MODULE": "tests.support.server_settings", "TXSTORE_HOME": str(self._home)}
        output_file = self._directory / f"{next(self._command_numbers):02}-{arguments[0]}.log"
        environment = os.environ | variables | self.variables
        self._commands.append(Command((*arguments, "--database", self.database), environment, output_file))
        return self._commands[-1]

    def run(self, *arguments: str, status: int = 0) -> str:
        return output_of(self.start(*arguments), status)

    def start_mover(self) -> Command:
        return self.start("start", self.address, "--yes")

    def follow(self) -> Command:
        """Starts a mover, and returns it once it reports that it follows."""
        mover = self.start_mover()
        eventually(lambda: self.phase == Phase.FOLLOWING and self.record.read(Progress).is_alive, mover.output)
        return mover

    @property
    def phase(self) -> Phase | None:
        state = self.record.read(State)
        return state.phase if state else None

    def at_source(self, sql: str) -> list[tuple[Any, ...]]:
        return self.source.execute(sql).fetchall()

    def are_sides_equal(self) -> bool:
        return self.at_source(NOTES) == [tuple(row) for row in self.store.execute(NOTES).rows]

    def writable_sides(self) -> set[str]:
        """Tries to add a note on each side."""
        sides = set()
        with suppress(psycopg.errors.ReadOnlySqlTransaction):
            self.source.execute(ADD_NOTE)
            sides.add("source")
        try:
            self.store.execute(ADD_NOTE)
            sides.add("store")
        except StoreError as error:
            if error.info.sqlstate != READ_ONLY:
                raise
        return sides

    @contextmanager
    def held_switch(self, subcommand: str) -> Iterator[Command]:
        """Yields the command when neither side takes writes. The mover then waits for the lock on a sequence."""
        with self.connect() as holder, holder.transaction(force_rollback=True):
            holder.execute(f"SET LOCAL txstore.mover = '{self.record.read(Identity).name}'")
            holder.execute("ALTER SEQUENCE unused RENAME TO held")
            command = self.start(subcommand, "--yes")
            waiting = "SELECT FROM pg_locks WHERE NOT granted AND relation = 'unused'::regclass"
            eventually(lambda: self.source.execute(waiting).rowcount, command.output)
            assert self.writable_sides() == set()
            yield command

    def cut_off_source(self) -> None:
        """Makes the source unreachable for movers. The test's own connections stay."""
        self.admin.execute(f"ALTER DATABASE {self.database} ALLOW_CONNECTIONS false")
        self.admin.execute(f"SELECT pg_terminate_backend(pid) {MOVERS}", [self.database])


def output_of(command: Command, status: int) -> str:
    output = command.expect_exit(status, TIMEOUT_S)
    assert "Traceback" not in output, output
    return output


def migrate(address: str, *arguments: str) -> str:
    command = [sys.executable, "-c", MIGRATE, address, *arguments]
    return subprocess.run(
        command, cwd=ROOT, check=True, stdout=subprocess.PIPE, text=True, timeout=5 * TIMEOUT_S
    ).stdout


def stop(mover: Command) -> None:
    """Unlike a kill, this tells the next command at once that no mover runs."""
    mover.process.terminate()
    output_of(mover, 130)
