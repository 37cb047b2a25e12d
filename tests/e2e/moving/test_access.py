"""A database that is being moved refuses the changes that would make it differ from its source, on every way in."""

from __future__ import annotations

import io
import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import psycopg
import pytest
from msgspec.structs import replace

from monitoring.server.backups.archive import BackupError
from monitoring.server.backups.targets import Target
from monitoring.server.moving.access import (
    Access,
    access_change,
    closed_creation,
    find_database,
    mover_statement,
)
from tests.support.backups import back_up, restore_from
from tests.support.cluster import LocalCluster
from tests.support.rest import PATH, ApiClient
from tests.support.sql_server import SqlServer
from tests.support.undo import commit, undo
from tests.support.waiting import TIMEOUT_S, eventually
from tests.support.web import WebServer
from txstore.client import Cluster
from txstore.errors import BadRequest, Conflict, NotSupported, StoreError, TransactionAborted
from txstore.protocol.applications import RIGHTS
from txstore.protocol.requests import Reply, Request, Statement

CUTOVER = "is a copy of a PostgreSQL database"
FINISH = "txstore move finish"
SCHEMA = [
    "CREATE TABLE orders (id serial PRIMARY KEY, total int, code text)",
    "CREATE UNIQUE INDEX orders_code ON orders (code)",
    "CREATE TABLE notes (id int PRIMARY KEY, body text)",
    "CREATE SEQUENCE tickets",
    "CREATE VIEW large AS SELECT * FROM orders WHERE total > 100",
    "CREATE MATERIALIZED VIEW totals AS SELECT sum(total) FROM orders",
    """CREATE FUNCTION ensure_note(wanted int) RETURNS int LANGUAGE plpgsql AS $$ BEGIN
        PERFORM FROM notes WHERE id = wanted;
        IF NOT FOUND THEN INSERT INTO notes VALUES (wanted, 'new'); END IF;
        RETURN wanted;
    END $$""",
    """CREATE FUNCTION ticket() RETURNS bigint LANGUAGE plpgsql AS $$
        DECLARE drawn bigint := nextval('tickets'); BEGIN RETURN drawn; END $$""",
    """CREATE FUNCTION add_note() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER AS $$
        BEGIN INSERT INTO notes VALUES (NEW.id, 'fired'); RETURN NEW; END $$""",
    "CREATE PROCEDURE forget() LANGUAGE sql AS 'DELETE FROM notes'",
]
CONTENTS = """SELECT (SELECT array_agg(o ORDER BY id)::text FROM orders AS o),
    (SELECT array_agg(n ORDER BY id)::text FROM notes AS n),
    (SELECT last_value FROM tickets), (SELECT is_called FROM tickets), (SELECT last_value FROM orders_id_seq)"""
WRITES = [
    "INSERT INTO notes VALUES (2, 'b')",
    "INSERT INTO orders (total) VALUES (5)",
    "INSERT INTO large (total) VALUES (500)",
    "UPDATE notes SET body = 'b' WHERE id = 1",
    "DELETE FROM orders",
    "WITH gone AS (DELETE FROM notes RETURNING id) SELECT * FROM gone",
    "MERGE INTO notes USING orders ON notes.id = orders.id WHEN MATCHED THEN DELETE",
    "SELECT * FROM notes FOR UPDATE",
    "SELECT nextval('tickets')",
    "SELECT setval('tickets', 9)",
    "SELECT ensure_note(2)",
    "SELECT ticket()",
    "CALL forget()",
    "DO $$ BEGIN PERFORM setval('tickets', 9); END $$",
    "DO $$ BEGIN EXECUTE 'DELETE FROM notes'; EXCEPTION WHEN OTHERS THEN NULL; END $$",
]
ALLOWED_WITH_WAY_BACK = [
    "TRUNCATE notes",
    "REFRESH MATERIALIZED VIEW totals",
]
SCHEMA_CHANGES = [
    "CREATE INDEX orders_total ON orders (total)",
    "COMMENT ON TABLE orders IS 'moved'",
    "CREATE TABLE more (id int)",
    "CREATE TABLE more AS SELECT 1",
    "SELECT 1 AS one INTO more",
    "ALTER TABLE orders ADD COLUMN more int",
    "ALTER SEQUENCE tickets INCREMENT 2",
    "DROP TABLE notes",
    "DROP INDEX orders_code",
    "DROP SCHEMA public CASCADE",
    "CREATE SCHEMA more",
    "CREATE OR REPLACE PROCEDURE forget() LANGUAGE sql AS 'SELECT 1'",
    "DO $$ BEGIN CREATE TABLE more (id int); END $$",
]


def submit(client: Cluster, *statements: Statement) -> Reply:
    return client.submit(Request(list(statements), round(TIMEOUT_S * 1000)))


def as_mover(client: Cluster, *texts: str) -> None:
    submit(client, *[mover_statement("shop", sql) for sql in texts])


def set_access(client: Cluster, access: Access) -> int:
    """Returns the timestamp of the change."""
    return submit(client, access_change("shop", access)).commit_ts


def refusal(connection: psycopg.Connection[Any], sql: str) -> tuple[str | None, str]:
    """Returns the statement's error code, and the command that its message names."""
    try:
        connection.execute(sql)
    except psycopg.Error as error:
        return error.sqlstate, next((command for command in (CUTOVER, FINISH) if command in str(error)), str(error))
    return None, "it has run"


@pytest.fixture(scope="module")
def server(local_cluster: LocalCluster) -> Iterator[SqlServer]:
    with local_cluster.operator() as operator, SqlServer(local_cluster) as started:
        submit(operator, closed_creation("shop", "txstore_move_1", "TEMPLATE template0"))
        as_mover(operator, *SCHEMA)
        as_mover(operator, "INSERT INTO orders (total) VALUES (10)")
        yield started


@pytest.fixture
def shop(server: SqlServer, client: Cluster) -> Cluster:
    """Returns a client in the CLOSED database, which has one note."""
    set_access(client, Access.CLOSED)
    as_mover(client, "DELETE FROM notes", "INSERT INTO notes VALUES (1, 'a')")
    return client.in_database("shop")


@pytest.fixture
def connection(server: SqlServer, shop: Cluster) -> Iterator[psycopg.Connection[Any]]:
    with server.connect(dbname="shop") as connected:
        yield connected


def test_a_database_has_its_move_until_it_is_opened_and_the_mover_can_drop_it(client: Cluster) -> None:
    submit(client, closed_creation("it's new", "txstore_move_2"))
    created = find_database(client, "it's new")
    assert created is not None
    assert (created.access, created.move) == (Access.CLOSED, "txstore_move_2")
    submit(client, access_change("it's new", Access.OPEN))
    assert find_database(client, "it's new") == replace(created, access=Access.OPEN, move="")
    submit(client, access_change("it's new", Access.CLOSED))
    submit(client, mover_statement("txstore", 'DROP DATABASE "it\'s new"'))
    assert find_database(client, "it's new") is None
    with pytest.raises(NotSupported, match="built-in database txstore"):
        submit(client, access_change("txstore", Access.CLOSED))


def test_a_closed_database_refuses_every_change_of_a_superuser(connection: psycopg.Connection[Any]) -> None:
    before = connection.execute(CONTENTS).fetchall()
    refused = [*WRITES, *ALLOWED_WITH_WAY_BACK, *SCHEMA_CHANGES]
    assert {sql: refusal(connection, sql) for sql in refused} == dict.fromkeys(refused, ("25006", CUTOVER))
    with (
        pytest.raises(psycopg.errors.ReadOnlySqlTransaction),
        connection.cursor().copy("COPY notes FROM STDIN") as copy,
    ):
        copy.write_row([2, "b"])
    assert connection.execute(CONTENTS).fetchall() == before


def test_a_closed_database_allows_reads_and_privileges(connection: psycopg.Connection[Any]) -> None:
    assert connection.execute("SELECT ensure_note(1), count(*) FROM notes").fetchall() == [(1, 1)]
    for sql in ("EXPLAIN DELETE FROM notes", "ANALYZE", "NOTIFY moved", "CREATE TABLE IF NOT EXISTS notes ()"):
        connection.execute(sql)
    connection.execute("GRANT SELECT ON notes TO PUBLIC")
    assert connection.execute("SELECT has_table_privilege('public', 'notes', 'SELECT')").fetchall() == [(True,)]
    connection.execute("REVOKE SELECT ON notes FROM PUBLIC")


def test_temporary_tables_work_but_do_not_lead_into_a_closed_database(connection: psycopg.Connection[Any]) -> None:
    connection.execute("CREATE TEMP TABLE scratch AS SELECT id FROM notes")
    connection.execute("ALTER TABLE scratch ADD number serial UNIQUE")
    assert connection.execute("INSERT INTO scratch VALUES (7) RETURNING number").fetchall() == [(2,)]
    assert refusal(connection, "INSERT INTO scratch VALUES (nextval('tickets'))") == ("25006", CUTOVER)
    connection.execute("""CREATE CONSTRAINT TRIGGER noted AFTER INSERT ON scratch INITIALLY DEFERRED
        FOR EACH ROW EXECUTE FUNCTION add_note()""")
    assert refusal(connection, "INSERT INTO scratch VALUES (8)") == ("25006", CUTOVER)
    connection.execute("DISCARD TEMP")
    assert connection.execute("SELECT id FROM notes").fetchall() == [(1,)]


def test_the_way_back_allows_writes_but_no_schema_change_until_the_mover_has_described_the_source(
    client: Cluster, connection: psycopg.Connection[Any]
) -> None:
    write = "UPDATE notes SET body = 'b' WHERE id = 1"
    assert refusal(connection, write) == ("25006", CUTOVER)
    set_access(client, Access.FOLLOWED)
    assert connection.execute(write).rowcount == 1
    for sql in ["SELECT ticket(), ensure_note(2)", *ALLOWED_WITH_WAY_BACK]:
        connection.execute(sql)
    assert {sql: refusal(connection, sql) for sql in SCHEMA_CHANGES} == dict.fromkeys(SCHEMA_CHANGES, ("55000", FINISH))
    set_access(client, Access.OPEN)
    connection.execute("CREATE SCHEMA more; DROP SCHEMA more")


@pytest.mark.parametrize("access", [Access.CLOSED, Access.FOLLOWED])
def test_a_restricted_database_keeps_its_name(client: Cluster, shop: Cluster, access: Access) -> None:
    set_access(client, access)
    for sql in ("DROP DATABASE shop WITH (FORCE)", "ALTER DATABASE shop RENAME TO other"):
        with pytest.raises(BadRequest, match=r"is being moved.*txstore move abandon"):
            client.execute(sql)


def test_only_the_clusters_own_programs_act_as_the_mover(
    local_cluster: LocalCluster, server: SqlServer, client: Cluster, shop: Cluster
) -> None:
    opening = access_change("shop", Access.OPEN)
    secret = local_cluster.application("migrations", *RIGHTS)
    with Cluster.connect(local_cluster.endpoints(), secret=secret, timeout=TIMEOUT_S) as application:
        for intruder in (application, client.on_behalf_of(1)):
            for statement in (opening, mover_statement("shop", "DELETE FROM notes")):
                with pytest.raises(BadRequest, match="permission denied to act as the mover"):
                    submit(intruder, statement)
        with pytest.raises(BadRequest, match=CUTOVER):
            application.in_database("shop").execute("DELETE FROM notes")
    with server.connect() as superuser:
        for sql in (opening.sql, closed_creation("other", "txstore_move_3").sql):
            with pytest.raises(psycopg.errors.SyntaxError, match="not recognized"):
                superuser.execute(sql)
    assert find_database(client, "shop").access == Access.CLOSED


def test_the_client_and_a_load_cannot_write(shop: Cluster) -> None:
    with pytest.raises(BadRequest, match=CUTOVER):
        shop.execute("SELECT ensure_note(2)")
    with pytest.raises(BadRequest, match=CUTOVER), shop.transaction() as txn:
        txn.execute("DELETE FROM notes")
    with pytest.raises(BadRequest, match=CUTOVER):
        shop.load("notes", io.BytesIO(b"id,body\n2,b\n"), format="csv")
    assert shop.execute("SELECT id FROM notes").rows == [[1]]


def test_closing_aborts_an_open_transaction_and_commits_with_other_rows(
    client: Cluster, shop: Cluster, connection: psycopg.Connection[Any]
) -> None:
    client.execute("CREATE TABLE phases AS SELECT 'moved' AS phase")
    set_access(client, Access.FOLLOWED)
    with client.transaction(TIMEOUT_S) as undone:
        undone.submit([access_change("shop", Access.CLOSED)])
        undone.rollback()
    connection.execute("BEGIN; INSERT INTO notes VALUES (2, 'late')")
    with client.transaction(TIMEOUT_S) as closing:
        closing.execute("UPDATE phases SET phase = 'returning'")
        closing.submit([access_change("shop", Access.CLOSED)])
    with pytest.raises(psycopg.errors.SerializationFailure):
        connection.execute("COMMIT")
    assert shop.execute("SELECT id FROM notes").rows == [[1]]
    assert client.execute("SELECT phase FROM phases").rows == [["returning"]]


def test_no_write_of_any_node_commits_after_the_closing(
    local_cluster: LocalCluster, client: Cluster, shop: Cluster
) -> None:
    set_access(client, Access.FOLLOWED)
    has_written: set[tuple[int, str]] = set()

    def write_until_refused(node: int, sql: str) -> None:
        with local_cluster.client(node) as writer:
            while True:
                try:
                    writer.in_database("shop").execute(sql)
                    has_written.add((node, sql))
                except Conflict, TransactionAborted:
                    continue
                except BadRequest as error:
                    if CUTOVER in str(error):
                        return
                    raise

    texts = ["INSERT INTO orders (total) VALUES (1)", "UPDATE notes SET body = body || '!'", "SELECT ticket()"]
    writers = [(node, sql) for node in local_cluster.addresses for sql in texts]
    with ThreadPoolExecutor(len(writers)) as pool:
        running = [pool.submit(write_until_refused, *writer) for writer in writers]
        try:
            eventually(lambda: len(has_written) == len(writers))
        finally:
            closed_at = set_access(client, Access.CLOSED)
        at_closing = shop.execute(CONTENTS).rows
        for future in running:
            future.result()
    assert shop.execute(CONTENTS).rows == at_closing
    for query in ("SELECT count(*) FROM orders", "SELECT body FROM notes"):
        assert list(shop.query(query, as_of=closed_at)) == list(shop.query(query))


def test_a_copy_of_a_closed_database_is_open(client: Cluster, shop: Cluster) -> None:
    client.execute("CREATE DATABASE trial TEMPLATE shop", timeout=TIMEOUT_S)
    assert client.in_database("trial").execute("DELETE FROM notes").row_count == 1
    client.execute("DROP DATABASE trial", timeout=TIMEOUT_S)


@pytest.mark.long
def test_rest_cannot_write(web: WebServer, shop: Cluster) -> None:
    body = json.dumps({"statements": [{"sql": "DELETE FROM notes"}]}).encode()
    response = ApiClient(web.address, web.token).request("POST", f"{PATH}?dbname=shop", body)
    assert (response.status, response.body["sqlstate"]) == (400, "25006")
    assert CUTOVER in response.body["detail"]


@pytest.mark.long
def test_an_undo_cannot_write(client: Cluster, shop: Cluster) -> None:
    set_access(client, Access.FOLLOWED)
    deletion = commit(shop, "DELETE FROM notes")
    set_access(client, Access.CLOSED)
    with pytest.raises((StoreError, BackupError), match=CUTOVER):
        undo(client, deletion)
    assert shop.execute("SELECT id FROM notes").rows == []


@pytest.mark.long
def test_a_backup_is_restored_as_an_open_database_but_not_into_the_closed_one(
    client: Cluster, shop: Cluster, tmp_path: Path
) -> None:
    archive = back_up(client, tmp_path)
    with pytest.raises((StoreError, BackupError), match=CUTOVER):
        restore_from(client, archive, Target(database="shop", table="notes"), "old_notes")
    restore_from(client, archive, Target(database="shop"), "restored")
    assert client.in_database("restored").execute("DELETE FROM notes").row_count == 1


@pytest.mark.long
def test_the_access_survives_a_restart_of_all_nodes(local_cluster: LocalCluster, shop: Cluster) -> None:
    local_cluster.kill(*local_cluster.addresses)
    local_cluster.stabilize()
    with pytest.raises(BadRequest, match=CUTOVER):
        shop.execute("DELETE FROM notes")
