"""Moves from other builds than the pinned one: Debian's, and those whose directories `bin` are in MOVE_SOURCES."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import psycopg
import pytest
from psycopg.conninfo import make_conninfo

from monitoring.server.moving.source.address import Source
from monitoring.server.moving.source.dump import dump_schema
from tests.e2e.moving.moves import BUILDS, Move
from tests.support import postgres
from tests.support.cluster import HOST
from tests.support.sql_server import SqlServer, serve_sql

TABLES = """
CREATE TABLE "a ""b" (id int, "c d" text DEFAULT ' ALTER COLUMN id SET (');
ALTER TABLE "a ""b" ALTER "c d" SET (n_distinct = 5);
CREATE MATERIALIZED VIEW copy AS SELECT id FROM "a ""b";
"""
PASSWORD = "of the shop"
SHOP = """
ALTER TABLE notes OWNER TO shop;
ALTER SEQUENCE unused OWNER TO shop;
GRANT CREATE ON SCHEMA public TO shop;
SET ROLE shop;
CREATE TYPE size AS (width int, height int);
CREATE TABLE wares (name text PRIMARY KEY, price money DEFAULT 1234.5, size size, due date);
CREATE TABLE pairs (low text, high text, CHECK (low < high));
CREATE INDEX ON wares (lower(name));
CREATE VIEW shown AS SELECT upper(name) FROM wares ORDER BY name;
CREATE FUNCTION day_of(date) RETURNS text LANGUAGE sql AS $$ SELECT to_char($1, 'TMDay') $$;
INSERT INTO wares (name, size) VALUES ('Zange', (1, 2)), ('Öse', NULL), ('anker', NULL);
INSERT INTO pairs VALUES ('a7', 'B2');
RESET ROLE"""
WRITES = "INSERT INTO wares VALUES ('Äxte', '-1,000.25', NULL, '03.04.2026'); INSERT INTO pairs VALUES ('ö', 'Z')"
QUERIES = (
    "TABLE shown",
    "SELECT name, price::text, price::numeric, size::text, day_of(due) FROM wares ORDER BY 1",
    "SELECT to_char(1234.5, 'L9G999D9'), low FROM pairs ORDER BY 2",
)


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SqlServer]:
    with serve_sql(tmp_path_factory.mktemp("cluster"), nodes=1, shards=1, replicas=1) as started:
        yield started


def test_the_options_that_a_build_keeps_on_columns_are_not_dumped() -> None:
    with postgres.server("fsync=off", binaries=postgres.BINARIES_15) as address:
        with psycopg.connect(address) as connection:
            connection.execute(TABLES)
        objects = dump_schema(Source(address))

    assert [len(obj.statements) for obj in objects] == [2, 2]  # each is created, and gets its owner
    assert "DEFAULT ' ALTER COLUMN id SET ('" in objects[0].statements[0]


@pytest.mark.long
@pytest.mark.parametrize("binaries", BUILDS, ids=str)
def test_a_german_database_moves_in_and_back(tmp_path: Path, server: SqlServer, binaries: Path) -> None:
    settings = ["datestyle=iso,dmy", "lc_time=de_DE.UTF-8", "lc_numeric=de_DE.UTF-8", "lc_monetary=en_US.UTF-8"]
    with (
        postgres.server("wal_level=logical", "fsync=off", *settings, binaries=binaries) as address,
        psycopg.connect(address, autocommit=True) as admin,
        server.cluster.operator() as operator,
        server.connect() as store_admin,
    ):
        admin.execute("CREATE ROLE shop LOGIN; CREATE ROLE mover LOGIN REPLICATION IN ROLE shop")
        if admin.info.server_version >= 150_000:
            admin.execute("GRANT SET ON PARAMETER session_replication_role TO mover")
        else:
            admin.execute("ALTER ROLE mover SUPERUSER")
        options = "OWNER shop TEMPLATE template0 LOCALE 'de_DE.UTF-8'"
        with closing(Move(tmp_path, server.cluster, operator, admin, options)) as move:
            move.source.execute(SHOP)
            move.address = make_conninfo(move.address, user="mover")
            at_source = make_conninfo(move.address, user="shop")
            move.follow()
            store_admin.execute(f"ALTER ROLE shop PASSWORD '{PASSWORD}'")
            move.run("verify")
            move.run("cutover", "--yes")
            with psycopg.connect(at_source, host=HOST, port=server.port, password=PASSWORD) as store:
                store.execute(WRITES)
                answers = [store.execute(query).fetchall() for query in QUERIES]
            move.run("back", "--yes")

            with psycopg.connect(at_source) as source:
                assert [source.execute(query).fetchall() for query in QUERIES] == answers
            assert answers[0] == [("ANKER",), ("ÄXTE",), ("ÖSE",), ("ZANGE",)]
            assert answers[1][1][::4] == ("Äxte", "Freitag")
            move.run("abandon", "--yes")
        store_admin.execute("DROP ROLE IF EXISTS shop, mover")
