"""Checks real sources, and copies their schemas and roles. The code runs in `manage.py shell`, as roles need Django."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from typing import Any

import psycopg
import pytest
from psycopg.conninfo import make_conninfo

from monitoring.server.moving.source.address import Source
from monitoring.server.moving.source.dump import dump_schema
from monitoring.server.moving.source.obstacles import catalog_obstacles
from tests.e2e.moving import schema_sources
from tests.support import postgres
from tests.support.cluster import LocalCluster
from tests.support.sql_server import SqlServer
from txstore.protocol.namespaces import BUILT_IN

MOVE = "txstore_move_00000001"
RUN_S = 300
SETTINGS = ("fsync=off", "wal_level=logical", "shared_preload_libraries=pg_stat_statements")
PRELUDE = f"""
import json
from txstore.errors import StoreError
from monitoring.server import store
from monitoring.server.moving import check, record, schema
from monitoring.server.moving.errors import MoveError
from monitoring.server.moving.source.address import Source

cluster = store.operator_client()

def checked(address, database, mapped=None):
    report = check.check(cluster, Source(address), database, str, mapped)
    findings = {{"obstacles": report.obstacles, "differences": report.differences}}
    return {{"text": " ".join(report.lines()), **{{key: list(map(str, value)) for key, value in findings.items()}}}}

def guard_of(database):
    move = record.Record(cluster, database)
    if move.read(record.Identity) is None:
        move.create(record.Identity({MOVE!r}, ""))
    move.take_over()
    return move.guard()

def copied(address, database, guard=None):
    try:
        return schema.copy_schema(cluster, Source(address), "", {MOVE!r}, database, guard or guard_of(database), str)
    except (MoveError, StoreError) as error:
        return f"{{type(error).__name__}}: {{error}}"
"""


@pytest.fixture(scope="module")
def source_server() -> Iterator[str]:
    with postgres.server(*SETTINGS) as address:
        execute(address, schema_sources.ROLES)
        yield address


@pytest.fixture(scope="module")
def shop(source_server: str) -> str:
    address = new_source(source_server, "shop", schema_sources.SHOP)
    execute(address, *schema_sources.SHOP_QUERIES)
    return address


@pytest.fixture(scope="module")
def server(local_cluster: LocalCluster) -> Iterator[SqlServer]:
    with SqlServer(local_cluster) as started:
        yield started
    local_cluster.is_dirty = True  # it keeps closed databases, which only a mover can drop


def execute(address: str, *scripts: str) -> None:
    with psycopg.connect(address, autocommit=True) as connection:
        for script in scripts:
            connection.execute(script.encode())


def new_source(source_server: str, name: str, script: str) -> str:
    execute(source_server, f"CREATE DATABASE {name}")
    address = make_conninfo(source_server, dbname=name)
    execute(address, script)
    return address


def evaluate(server: SqlServer, expression: str) -> Any:
    code = f"{PRELUDE}\nprint(json.dumps({expression}))"
    return json.loads(server.web.manage("shell", "--verbosity", "0", "-c", code, timeout=RUN_S))


def column(server: SqlServer, query: str, **options: str) -> list[Any]:
    with server.connect(**options) as connection:
        return [value for (value,) in connection.execute(query.encode())]


def definitions(address: str) -> dict[str, list[str]]:
    return {str(obj): obj.statements for obj in dump_schema(Source(address))}


def the_one(findings: list[str], text: str) -> str:
    (finding,) = [finding for finding in findings if text in finding]
    return finding


@pytest.mark.long
def test_a_usual_database_has_no_obstacle_and_the_check_leaves_nothing_behind(server: SqlServer, shop: str) -> None:
    execute(make_conninfo(**server.options()), "CREATE DATABASE txstore_move_check")  # as after a killed check
    databases = set(column(server, "SELECT datname FROM pg_database")) - {"txstore_move_check"}
    roles = column(server, "SELECT rolname FROM pg_roles ORDER BY 1")
    schema = definitions(shop)

    report = evaluate(server, f"checked({shop!r}, 'checked')")

    assert report["obstacles"] == []
    assert re.search(r"has planned [2-9], and refuses 0", report["text"])
    assert "Odd schema.log; to" in the_one(report["differences"], "replica identity")
    assert "admin becomes checked_admin" in the_one(report["differences"], "other names")
    assert "extension pg_buffercache" in the_one(report["differences"], "left out")
    assert "for_the_warehouse" in the_one(report["differences"], "Logical replication")
    assert set(column(server, "SELECT datname FROM pg_database")) == databases >= set(BUILT_IN)
    assert column(server, "SELECT rolname FROM pg_roles ORDER BY 1") == roles
    assert definitions(shop) == schema


def test_each_obstacle_is_listed_once(server: SqlServer, source_server: str) -> None:
    address = new_source(source_server, "hard", schema_sources.OBSTACLES)
    execute(address, *schema_sources.REFUSED_QUERIES)

    report = evaluate(server, f"checked({address!r}, 'postgres')")

    expected = [
        "name postgres", "extension cube", "rule public.fine kept", "first_wheel, sequence public.second_wheel",
        "public.scratch", "public.events", "public.heir", "public.secrets", "large objects", "txstore_move_0123abcd",
        "SELECT ctid", "SELECT txid_current", "SELECT lo_create", "larger: 1 in public.fine", "not: 1 in public.fine",
        "objects: 1 in public.audit", "view public.lent: the owner pg_monitor", "public.txstore_notes", "CREATE CAST",
    ]  # fmt: skip
    assert sorted(the_one(report["obstacles"], text) for text in expected) == sorted(report["obstacles"])
    assert "were not tried, as they need a refused one" in report["text"]
    assert "public.in_steps" in the_one(report["differences"], "body of a routine")
    checks = "one: future of public.remarks, past of public.birthday, refers of public.remarks."
    assert checks in the_one(report["differences"], "These CHECKs")
    assert "txstore_move_x.own" in the_one(report["obstacles"], "belong to the store")
    assert "txstore_move_x" not in the_one(report["obstacles"], "of another move")


def test_the_remedies_give_a_role_all_the_rights_that_it_needs(source_server: str) -> None:
    address = new_source(
        source_server, "managed", "CREATE ROLE mover LOGIN; CREATE TABLE t (); ALTER TABLE t OWNER TO shop"
    )
    with Source(make_conninfo(address, user="mover")).connect() as conn:
        remedies = [obstacle.remedy for obstacle in catalog_obstacles(conn)]
        assert len(remedies) == 4
        execute(address, *[re.findall(r"(?:ALTER|GRANT)[^.,]+", remedy)[0] for remedy in remedies])
        assert catalog_obstacles(conn) == []


@pytest.mark.long
def test_the_copy_has_the_whole_schema_and_lets_nobody_in(server: SqlServer, shop: str) -> None:
    notes = evaluate(server, f"copied({shop!r}, 'shop')")

    original = definitions(shop)
    copy = definitions(make_conninfo(**{**server.options(), "dbname": "shop"}))
    for name in original.keys() ^ copy.keys():
        assert re.search("pg_buffercache|pg_stat_statements_reset|pg_ls_waldir", name), name
    for name in original:
        if name.startswith(("index", "constraint", "fk", "trigger", "sequence", "default", "check", "function")):
            assert copy[name] == original[name]
    assert copy["table public.of_root"][1] == "ALTER TABLE public.of_root OWNER TO postgres"
    assert "SET SESSION AUTHORIZATION shop_admin" in copy["privileges on TABLE spending"]

    ada = {"user": "ada", "password": "of ada", "dbname": "shop"}
    assert column(server, "SELECT count(*) || current_setting('timezone') FROM \"log; to\"", **ada) == [
        "0Europe/Berlin"
    ]
    with pytest.raises(psycopg.errors.InsufficientPrivilege):
        column(server, "SELECT id FROM orders", **ada)  # at the source, she is in pg_read_all_data
    bob = {"user": "bob", "password": "of bob", "dbname": "shop"}
    assert column(server, "SELECT username FROM auth_user", **bob) == []
    with pytest.raises(psycopg.errors.InsufficientPrivilege):
        column(server, "SELECT id FROM orders", **bob)  # the source's `writers` are not the store's
    with pytest.raises(psycopg.errors.ReadOnlySqlTransaction, match="is a copy"):
        column(
            server, "INSERT INTO orders DEFAULT VALUES RETURNING id", user="shop", password="of the shop", dbname="shop"
        )
    refused = {"admin": "of another admin", "root": "of root", "expired": "of old", "stranger": "of a stranger"}
    for user, password in refused.items():
        with pytest.raises(psycopg.OperationalError, match="password"):
            server.connect(user, password=password)
    assert "ada in pg_read_all_data" in the_one(notes, "memberships")
    assert "expired" in the_one(notes, "no password")
    assert "log_min_duration_statement" in the_one(notes, "settings of the database")


@pytest.mark.long
def test_a_copy_replaces_only_the_database_of_its_own_move(server: SqlServer, source_server: str) -> None:
    address = new_source(source_server, "small", "CREATE TABLE t (id int PRIMARY KEY)")
    execute(make_conninfo(**server.options()), "CREATE DATABASE taken")
    steps = f"""[
        copied({address!r}, 'taken'), schema.drop_database(cluster, 'taken'),
        (outdated := guard_of('small')) and copied({address!r}, 'small'), cluster.databases('small')[0].namespace,
        copied({address!r}, 'small', outdated), cluster.databases('small')[0].namespace,
        copied({address!r}, 'small'), cluster.databases('small')[0].namespace,
        schema.drop_database(cluster, 'small'), schema.drop_database(cluster, 'small'),
    ]"""

    foreign, _, _, first, outdated, kept, notes, second, _, _ = evaluate(server, steps)

    assert "this move has not created" in foreign
    assert outdated.startswith("ExpectationFailed")
    assert isinstance(notes, list)
    assert first == kept != second
    assert set(column(server, "SELECT datname FROM pg_database")) - {"shop", "wide", *BUILT_IN} == {"taken"}


@pytest.mark.long
def test_two_hundred_tables_are_copied(server: SqlServer, source_server: str) -> None:
    address = new_source(
        source_server, "wide", f"GRANT ALL ON SCHEMA public TO shop; {schema_sources.wide_schema(200)}"
    )

    notes = evaluate(server, f"copied({address!r}, 'wide')")

    assert isinstance(notes, list), notes
    assert definitions(make_conninfo(**{**server.options(), "dbname": "wide"})) == definitions(address)


@pytest.mark.long
def test_a_source_with_a_linguistic_collation_has_only_differences(server: SqlServer) -> None:
    with postgres.server(*SETTINGS, "timezone=Asia/Tokyo") as source_server:
        creation = "CREATE DATABASE shop TEMPLATE template0 LOCALE_PROVIDER icu ICU_LOCALE 'de'"
        execute(source_server, schema_sources.ROLES, creation)
        address = make_conninfo(source_server, dbname="shop")
        execute(address, schema_sources.SHOP, "ALTER DATABASE shop RESET timezone", *schema_sources.SHOP_QUERIES)

        # An earlier test may have left the role of another server.
        report = evaluate(server, f"checked({address!r}, 'checked', dict(shop='shop'))")

    assert report["obstacles"] == []
    assert "collation de," in the_one(report["differences"], "ranges of texts")
