"""Tests schema changes within transactions, as drivers and Django's migrations send them."""

from __future__ import annotations

import sys
from contextlib import closing
from pathlib import Path
from subprocess import PIPE, Popen
from typing import Any

import psycopg
import pytest
from psycopg import errors
from psycopg.types.composite import CompositeInfo, register_composite
from psycopg.types.enum import EnumInfo, register_enum

from tests.support.cluster import ROOT
from tests.support.raw_protocol import SYNC, RawConnection, bind, describe, execute, parse
from tests.support.sql_server import PASSWORD, SqlServer, serve_sql
from tests.support.tiers import long
from tests.support.waiting import TIMEOUT_S, eventually
from txstore.protocol.ids import from_text, node_of

pytestmark = pytest.mark.smoke


Connection = psycopg.Connection[Any]

COLUMNS = "SELECT attname FROM pg_attribute WHERE attrelid = %s::oid AND attnum > 0 ORDER BY attnum"


def rows(connection: Connection, sql: str, *params: Any, binary: bool = False) -> list[Any]:
    return connection.execute(sql, params or None, binary=binary).fetchall()


def start_migration(server: SqlServer, app: str) -> Popen[str]:
    command = [sys.executable, "-m", "tests.e2e.sql.schema.stock_migration", app]
    return Popen(command, cwd=ROOT, env=server.environment(), stdin=PIPE, stdout=PIPE, stderr=PIPE, text=True)


@pytest.mark.parametrize(("app", "error"), [("fail", "RuntimeError"), long("kill", "AdminShutdown")])
def test_a_django_migration_happens_completely_or_not_at_all(server: SqlServer, app: str, error) -> None:
    def run(sql: str, *params: Any) -> list[Any]:
        with server.connect() as connection:  # a lasting one could be in the node that is killed
            cursor = connection.execute(sql, params or None)
            return cursor.fetchall() if cursor.description else []

    def state() -> list[Any]:
        names = run("SELECT relname FROM pg_class WHERE relname ^@ %s ORDER BY 1", f"{app}_")
        return [names, run(f"TABLE {app}_person ORDER BY id")]

    run(f"CREATE TABLE {app}_person (id int PRIMARY KEY, town text NOT NULL)")
    run(f"INSERT INTO {app}_person VALUES (1, 'Bern'), (2, 'Oslo'), (3, 'Bern')")
    before = state()
    applied = f"SELECT name FROM django_migrations WHERE app = '{app}'"
    with start_migration(server, app) as migration:
        txn = migration.stdout.readline().strip()
        assert txn, migration.stderr.read()
        assert state() == before
        if app == "kill":
            server.cluster.kill(node_of(from_text(txn)))
        assert error in migration.communicate(f"{app}\n", 3 * TIMEOUT_S)[1]
    server.cluster.stabilize()
    assert (state(), run(applied)) == (before, [])
    with start_migration(server, app) as migration:
        assert migration.communicate("\n", 3 * TIMEOUT_S)[1] == ""
    joined = f"SELECT p.id, name FROM {app}_person AS p JOIN {app}_town AS t ON t.id = home_id ORDER BY 1"
    assert (run(joined), run(applied)) == (before[1], [("0002_towns",)])
    with pytest.raises(errors.ForeignKeyViolation):
        run(f"INSERT INTO {app}_person VALUES (4, 99)")


def test_a_query_or_a_pipeline_that_fails_undoes_its_schema_changes(connection: Connection) -> None:
    connection.execute("CREATE TABLE kept (a int); INSERT INTO kept VALUES (1)")
    for sql in ("TRUNCATE kept", "DELETE FROM kept; ALTER TABLE kept DROP a"):
        with pytest.raises(errors.DivisionByZero):
            connection.execute(f"{sql}; SELECT 1 / 0")
    with pytest.raises(errors.ActiveSqlTransaction):
        connection.execute("CREATE INDEX CONCURRENTLY ON kept (a); SELECT 1")
    with closing(RawConnection(connection)) as raw:
        run = bind(), execute()
        assert "E 42P01" in raw.send(parse("DROP TABLE kept"), *run, parse("TABLE kept"), *run, SYNC)
    assert rows(connection, "TABLE kept") == [(1,)]


def test_copy_writes_and_reads_an_uncommitted_table(connection: Connection) -> None:
    expected = [(1, "a"), (2, "b")]
    connection.execute("BEGIN; CREATE TABLE copied (id serial PRIMARY KEY, name text)")
    with connection.cursor().copy("COPY copied (name) FROM STDIN (FREEZE)") as copy:
        copy.write("a\nb\n")
    with connection.cursor().copy("COPY copied TO STDOUT (FORMAT binary)") as copy:
        copy.set_types(["int4", "text"])
        assert sorted(copy.rows()) == expected
    connection.execute("COMMIT")
    assert rows(connection, "TABLE copied ORDER BY id") == expected


def test_a_prepared_statement_follows_the_schema_of_its_transaction(connection: Connection) -> None:
    connection.execute("BEGIN; CREATE TABLE described (day date); SAVEPOINT narrow")
    run = bind(statement="s"), execute(), SYNC
    with closing(RawConnection(connection)) as raw:
        raw.send(parse("INSERT INTO described DEFAULT VALUES RETURNING *", "s"), describe("S", "s"), SYNC)
        connection.execute("ALTER TABLE described ADD n int")
        assert "E 0A000" in raw.send(*run)
        connection.execute("ROLLBACK TO narrow")
        raw.send(*run)
        assert rows(connection, "TABLE described") == [(None,)]
        connection.pgconn.prepare(b"", b"SELECT day FROM described WHERE day = $1")
        described = connection.pgconn.describe_prepared(b"")
        assert described.param_type(0) == described.ftype(0) == psycopg.adapters.types["date"].oid
        connection.execute("ROLLBACK")
        assert "E 42P01" in raw.send(*run)


@pytest.mark.long
def test_an_uncommitted_type_has_a_binary_format_and_keeps_its_id(connection: Connection) -> None:
    connection.execute("BEGIN; CREATE TYPE suit AS ENUM ('hearts'); CREATE TYPE card AS (suit suit, rank int)")
    connection.execute("CREATE TABLE hands (card card)")
    register_enum(suit := EnumInfo.fetch(connection, "suit"), connection)
    register_composite(card := CompositeInfo.fetch(connection, "card"), connection)
    register_composite(CompositeInfo.fetch(connection, "hands"), connection)
    seven = card.python_type(suit.enum.hearts, 7)
    connection.execute("INSERT INTO hands VALUES (%b)", [seven])
    assert rows(connection, "SELECT card, hands FROM hands", binary=True) == [(seven, (seven,))]
    connection.execute("COMMIT")
    assert rows(connection, "SELECT card, hands FROM hands", binary=True) == [(seven, (seven,))]


def test_the_catalogs_show_an_uncommitted_change_only_to_its_transaction(server: SqlServer, connection) -> None:
    connection.execute("CREATE TABLE listed (a int)")
    connection.execute("BEGIN; ALTER TABLE listed ADD b int")
    with server.connect() as other:
        ours, theirs = (rows(each, "SELECT 'listed'::regclass::oid")[0][0] for each in (connection, other))
        assert rows(connection, COLUMNS, ours) == [("a",), ("b",)]
        assert rows(other, COLUMNS, theirs) == [("a",)]
    connection.execute("ROLLBACK")
    assert rows(connection, COLUMNS, theirs) == [("a",)]


@pytest.mark.parametrize(("count", "is_replaced"), [(20, False), long(3_000, True)])
def test_a_truncate_replaces_only_large_tables(connection: Connection, count: int, is_replaced: bool) -> None:
    connection.execute("CREATE TABLE up (id int UNIQUE); CREATE TABLE down (id int REFERENCES up (id))")
    connection.execute(f"INSERT INTO up SELECT generate_series(1, {count})")
    version = "SELECT version FROM txstore_tables WHERE name = 'up'"
    before = rows(connection, version)
    counts = "SELECT count(*), (SELECT count(*) FROM down) FROM up"
    connection.execute("BEGIN ISOLATION LEVEL READ COMMITTED; INSERT INTO down VALUES (1)")
    connection.execute("SAVEPOINT s; TRUNCATE up, down")
    assert rows(connection, counts) == [(0, 0)]
    connection.execute("ROLLBACK TO s")
    assert rows(connection, counts) == [(count, 1)]
    connection.execute("TRUNCATE up CASCADE; INSERT INTO up VALUES (1); COMMIT")
    assert (rows(connection, counts), rows(connection, version) != before) == ([(1, 0)], is_replaced)
    connection.execute("DROP TABLE up, down")


@pytest.mark.long
def test_a_silent_transaction_lasts_as_long_as_its_sql_server(tmp_path: Path) -> None:
    with (
        serve_sql(tmp_path, nodes=1, replicas=1, constants={"interactive_idle_ms": 2_000}) as server,
        server.cluster.client() as client,
        closing(server.connect()) as connection,
    ):
        connection.execute(f"CREATE USER analyst PASSWORD '{PASSWORD}'")
        connection.execute("CREATE TABLE seen (a int); GRANT SELECT ON seen TO analyst")
        with closing(server.connect("analyst")) as reader:  # its pause must not stop the writers
            reader.execute("BEGIN; TABLE seen")
            connection.execute("INSERT INTO seen VALUES (1)")
        connection.execute("BEGIN; CREATE TABLE t (a int)")
        younger = client.transaction()
        younger.begin()
        eventually(lambda: client.txn_status(younger.id).state == "aborted")
        connection.execute("COMMIT; BEGIN; DROP TABLE t")
        server.process.kill()
        client.execute("INSERT INTO t VALUES (1)")
