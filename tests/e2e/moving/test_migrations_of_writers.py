"""Migrations go back to a source whose superuser is the mover and owns the tables. A writer stands in for it."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from threading import Event

import psycopg
import pytest
from psycopg.conninfo import make_conninfo

from tests.e2e.moving.moves import BUILDS, Move, migrate
from tests.e2e.moving.rehearsal.testbed import Connection
from tests.support.cluster import running_cluster
from tests.support.postgres import server
from tests.support.sql_server import PASSWORD, SqlServer
from tests.support.waiting import eventually

BY_SUPERUSER = """CREATE FUNCTION checked(int) RETURNS bool IMMUTABLE LANGUAGE sql AS 'SELECT true';
    CREATE SCHEMA own; CREATE FUNCTION own.upper(varchar) RETURNS text IMMUTABLE LANGUAGE sql AS 'SELECT $1';
    CREATE DOMAIN amount AS int CHECK (checked(VALUE));
    CREATE MATERIALIZED VIEW drawn AS SELECT id, random() FROM notes"""
REFUSED = {
    "CREATE FUNCTION mine() RETURNS int LANGUAGE sql AS 'SELECT 1'": "this kind of statement",
    "SET LOCAL ROLE postgres; CREATE VIEW mine AS SELECT 1": "this kind of statement",
    "ALTER TABLE notes ADD CHECK (checked(id))": "the function checked",
    "ALTER TABLE notes ADD setting text DEFAULT current_setting('TimeZone')": "the function current_setting",
    "CREATE INDEX ON notes (own.upper(body::varchar))": "the function upper",
    "CREATE INDEX ON notes (((id).checked))": "the function checked",
    "ALTER TABLE notes ADD prices amount[]": "the type amount",
    "CREATE TABLE twin (LIKE notes)": "LIKE",
    "ALTER TABLE notes OWNER TO admin": "a new owner",
    "DROP SEQUENCE IF EXISTS unused, txstore_other.counter": "the name txstore_other",
}
ACCEPTED = """CREATE TYPE mood AS ENUM ('fine'); CREATE EXTENSION citext;
    CREATE TABLE tag (id bigserial PRIMARY KEY, note int REFERENCES notes, name citext, mood mood,
        made timestamptz DEFAULT now() CHECK (made > 'yesterday'));
    CREATE INDEX ON notes (lower(body)); INSERT INTO tag (note) VALUES (1); GRANT SELECT ON tag TO PUBLIC;
    ALTER TABLE tag DISABLE TRIGGER ALL; ALTER TABLE tag ENABLE TRIGGER ALL; REFRESH MATERIALIZED VIEW drawn"""


def refused_part(connection: Connection, sql: str) -> str:
    try:
        with connection.transaction(force_rollback=True):
            connection.execute(sql)
    except psycopg.Error as error:
        return str(error).partition("because ")[2].partition(" would give a writer")[0] or str(error)
    return ""


@contextmanager
def moved_database(directory: Path, binaries: Path, nodes: int) -> Iterator[tuple[Move, SqlServer, str]]:
    """Yields a move after its cutover, the store's server, and the address of the writer there."""
    with (
        server("wal_level=logical", "fsync=off", binaries=binaries) as address,
        psycopg.connect(address, autocommit=True) as admin,
        running_cluster(directory / "cluster", nodes=nodes, shards=2, replicas=nodes) as cluster,
        SqlServer(cluster) as sql_server,
        cluster.operator() as operator,
        closing(Move(directory, cluster, operator, admin)) as move,
    ):
        move.follow()
        with sql_server.connect() as superuser:
            superuser.execute(f"CREATE USER app PASSWORD '{PASSWORD}' IN ROLE writers")
        move.run("cutover", "--yes")
        yield move, sql_server, make_conninfo(**{**sql_server.options("app"), "dbname": move.database})


@pytest.mark.long
@pytest.mark.parametrize("binaries", BUILDS, ids=str)
def test_a_writer_migrates_but_runs_no_code_as_the_sources_superuser(tmp_path: Path, binaries: Path) -> None:
    with (
        moved_database(tmp_path, binaries, nodes=1) as (move, sql_server, address),
        sql_server.connect(dbname=move.database) as superuser,
        psycopg.connect(address, autocommit=True) as writer,
    ):
        superuser.execute(BY_SUPERUSER)
        assert {sql: refused_part(writer, sql) for sql in REFUSED} == REFUSED
        writer.execute(ACCEPTED)
        migrate(address)
        assert "public.drawn: equal, 2 rows" in move.run("verify")
        move.run("back", "--yes")
        applied = "SELECT app, name FROM django_migrations ORDER BY id"
        assert move.at_source(applied) == writer.execute(applied).fetchall() != []


@pytest.mark.long
def test_migrations_through_several_nodes_go_back_beside_writes_although_a_node_is_killed(tmp_path: Path) -> None:
    is_over = Event()
    rounds = [0, 0, 0]

    def work(number: int, address: str) -> None:
        attempt = 0
        while not is_over.is_set():
            with suppress(psycopg.OperationalError), psycopg.connect(address, autocommit=True) as connection:
                attempt += 1
                name = f"added_{number}_{attempt}"
                migration = f"""ALTER TABLE notes ADD {name} int; UPDATE notes SET {name} = id;
                    CREATE TABLE {name} (id int PRIMARY KEY); INSERT INTO {name} VALUES (1)"""
                connection.execute(migration if number else "INSERT INTO notes (body) VALUES ('new')")
                rounds[number] += 1

    with moved_database(tmp_path, BUILDS[0], nodes=3) as (move, sql_server, address), ThreadPoolExecutor() as pool:
        workers = [pool.submit(work, number, address) for number in range(len(rounds))]
        try:
            eventually(lambda: min(rounds) >= 2 or any(worker.done() for worker in workers))
            sql_server.cluster.kill(1)
            rounds[:] = [0] * len(rounds)
            eventually(lambda: min(rounds) >= 2 or any(worker.done() for worker in workers))
        finally:
            is_over.set()
        for worker in workers:
            worker.result()
        assert "public.notes: equal" in move.run("verify")
