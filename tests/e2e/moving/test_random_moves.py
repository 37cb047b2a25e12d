"""A random database moves in, is migrated, and moves back. All the while it behaves like a twin that has stayed."""

from __future__ import annotations

import random
import subprocess
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any
from uuid import uuid4

import psycopg
import pytest
from psycopg.conninfo import make_conninfo

from monitoring.server.moving.record import Phase
from tests.e2e.moving.moves import Move, output_of
from tests.e2e.moving.random_moves import LOCALES, Application, comparable, random_settings
from tests.e2e.moving.rehearsal.testbed import Connection
from tests.nodes.sql.differential import PostgresClient, difference
from tests.support.postgres import BINARIES, server
from tests.support.sql_server import SqlServer, serve_sql
from tests.support.tiers import long
from tests.support.waiting import eventually

PASSWORD = "of the application"
# Under these settings, each value has one text, which loses nothing.
EXACT_TEXTS = "-c DateStyle=ISO -c IntervalStyle=postgres -c TimeZone=UTC"
RELATIONS = """SELECT format('%I.%I', nspname, relname), relkind = 'S' FROM pg_class
    JOIN pg_namespace ON pg_namespace.oid = relnamespace
    WHERE nspname IN ('public', 'Odd one') AND relkind IN ('r', 'm', 'S') ORDER BY pg_class.relname"""
SLOTS = "SELECT FROM pg_replication_slots WHERE database = current_database() AND confirmed_flush_lsn IS NOT NULL"


class Sides:
    """The source, its twin, and the store. All belong to an ordinary role, and the mover is no superuser either."""

    def __init__(self, directory: Path, sql_server: SqlServer, admin: Connection, rng: random.Random) -> None:
        self.resources = ExitStack()
        suffix = uuid4().hex[:8]
        self.owner = f"owner_{suffix}"
        self.reader = f"reader_{suffix}"
        self._sql_server = sql_server
        mover = f"mover_{suffix}"
        admin.execute(f"""CREATE ROLE {self.owner} LOGIN; CREATE ROLE {self.reader};
            CREATE ROLE {mover} LOGIN REPLICATION IN ROLE {self.owner}, pg_read_all_stats;
            GRANT SET ON PARAMETER session_replication_role TO {mover}""")
        options = f"OWNER {self.owner} TEMPLATE template0 {rng.choice(LOCALES)}"
        self._options = options
        operator = self.resources.enter_context(sql_server.cluster.operator())
        self.move = self.resources.enter_context(closing(Move(directory, sql_server.cluster, operator, admin, options)))
        self.move.source.execute("DROP TABLE notes; DROP SEQUENCE unused")
        self.move.address = make_conninfo(self.move.address, user=mover)
        admin.execute(f"CREATE DATABASE twin_{suffix} {options}")
        self.source = make_conninfo(self.move.address, user=self.owner)
        self.twin = make_conninfo(self.source, dbname=f"twin_{suffix}")
        login = {"user": self.owner, "password": PASSWORD, "dbname": self.move.database}
        self.store = make_conninfo(**sql_server.options() | login)

        settings = random_settings(rng)
        print(options, *settings, sep="\n")
        admin.execute("ALTER SYSTEM RESET ALL")
        for database in (self.move.database, f"twin_{suffix}"):
            for sql in settings:
                admin.execute(sql.format(database=database, role=self.owner))
        loaded_at = admin.execute("SELECT pg_conf_load_time()::text, pg_reload_conf()").fetchall()[0][0]
        eventually(lambda: admin.execute("SELECT WHERE pg_conf_load_time() > %s", [loaded_at]).rowcount)

    def connect(self, address: str) -> PostgresClient:
        client = PostgresClient(address)
        self.resources.callback(client.connection.close)
        return client

    def set_stores_password(self) -> None:
        with self._sql_server.connect() as admin:
            admin.execute(f"ALTER ROLE {self.owner} PASSWORD '{PASSWORD}'")

    def assert_like_twin(self, address: str) -> None:
        scripts = [schema_dump(each) for each in (address, self.twin)]
        if statements_of(scripts[0]) != statements_of(scripts[1]):
            scripts = [self._restored(script) for script in scripts]
        dumped, expected = map(statements_of, scripts)
        assert dumped == expected, f"it has {list(dumped - expected)}, and lacks {list(expected - dumped)}"
        twin, side = (self.connect(make_conninfo(each, options=EXACT_TEXTS)) for each in (self.twin, address))
        for name, is_sequence in twin.query(RELATIONS).rows:
            sql = f"SELECT {'last_value, is_called' if is_sequence else '*'} FROM {name}"
            diff = difference(comparable(twin.query(sql)), comparable(side.query(sql)), is_ordered=False)
            assert not diff, f"{sql}{diff}"

    def _restored(self, script: str) -> str:
        """PostgreSQL itself may word a view differently after a restore, for example without a redundant sort key."""
        database = f"restored_{uuid4().hex[:8]}"
        self.move.admin.execute(f"CREATE DATABASE {database} {self._options}")
        address = make_conninfo(self.twin, dbname=database)
        run_tool("psql", "--no-psqlrc", "--set=ON_ERROR_STOP=1", address, script=script)
        return schema_dump(address)

    def exact_rows(self, address: str) -> dict[str, list[Any]]:
        """Unlike the twin, which has run the statements itself, a copy must have the very same texts."""
        with psycopg.connect(address, options=EXACT_TEXTS, autocommit=True) as connection:
            names = [name for name, is_sequence in connection.execute(RELATIONS) if not is_sequence]
            return {name: sorted(connection.execute(f"SELECT ROW(t.*)::text FROM {name} AS t")) for name in names}


def run_tool(program: str, *arguments: str, script: str = "") -> str:
    done = subprocess.run([BINARIES / program, *arguments], input=script, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return done.stdout


def schema_dump(address: str) -> str:
    return run_tool("pg_dump", "--schema-only", "--restrict-key=key", make_conninfo(address, options=EXACT_TEXTS))


def statements_of(script: str) -> Counter[str]:
    """Leaves out the comments and the order, in which pg_dump breaks ties by oids."""
    lines = [line for line in script.splitlines() if line and not line.startswith("--")]
    return Counter("\n".join(lines).split(";\n"))


@pytest.fixture(scope="module")
def sql_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SqlServer]:
    with serve_sql(tmp_path_factory.mktemp("cluster"), nodes=1, shards=2, replicas=1) as started:
        yield started


@pytest.fixture(scope="module")
def admin() -> Iterator[Connection]:
    with (
        server("wal_level=logical", "fsync=off") as address,
        psycopg.connect(address, autocommit=True) as connection,
    ):
        connection.execute("SET DateStyle = ISO")
        yield connection


@pytest.mark.system  # it needs the locales
@pytest.mark.fuzz
@pytest.mark.parametrize("number", [0, long(1), long(2), long(3)])
def test_a_random_database_moves_in_and_back_and_stays_like_its_twin(
    tmp_path: Path, sql_server: SqlServer, admin: Connection, seed: int, number: int
) -> None:
    rng = random.Random(f"{seed} {number}")
    sides = Sides(tmp_path, sql_server, admin, rng)
    move = sides.move
    with sides.resources:
        application = Application(rng, sides.connect(sides.twin), sides.connect(sides.source), sides.reader)
        sides.resources.callback(lambda: print(*application.script, sep=";\n"))  # pytest shows this after a failure
        application.install()

        mover = move.start_mover()
        application.write(2)
        eventually(lambda: move.at_source(SLOTS) or not mover.is_running, mover.output)
        application.write(4)  # the copy's snapshot lacks these
        eventually(lambda: move.phase == Phase.FOLLOWING or not mover.is_running, mover.output)
        assert mover.is_running, mover.output()
        application.refresh()
        application.write(4)
        move.run("cutover", "--yes")

        sides.set_stores_password()
        application.script.append("-- The application is in the store")
        application.side = sides.connect(sides.store)
        assert sides.exact_rows(sides.store) == sides.exact_rows(sides.source)
        application.query(8)
        for _ in range(2):
            application.write(2)
            application.migrate(2)
            application.refresh()
        application.write(1)
        application.query(8)
        sides.assert_like_twin(sides.store)
        assert "Both sides are equal" in move.run("verify")
        move.run("back", "--yes")
        output_of(mover, 0)

        application.script.append("-- The application is at the source again")
        application.side = sides.connect(sides.source)
        sides.assert_like_twin(sides.source)
        assert sides.exact_rows(sides.source) == sides.exact_rows(sides.store)
        application.write(2)
        application.query(8)
    assert min(application.counts[kind] for kind in ("write", "schema change", "query")) >= 4, application.counts
