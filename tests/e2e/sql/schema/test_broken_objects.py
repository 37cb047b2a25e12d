"""A definition that cannot be loaded, as version 0.4.0 could store it, stops nothing else and can be dropped."""

from __future__ import annotations

import subprocess

import psycopg
import pytest

from monitoring.server.backups.targets import Target
from tests.support.backups import back_up, restore_from
from tests.support.waiting import TIMEOUT_MS
from txstore.protocol.requests import Request, Statement, StatementContext

SCHEMA = """CREATE SCHEMA ext; CREATE EXTENSION ltree SCHEMA ext;
    CREATE TABLE sound (id int PRIMARY KEY, path ext.ltree);
    CREATE TABLE checked (id serial PRIMARY KEY, path ext.ltree); CREATE TABLE child (id int REFERENCES checked);
    CREATE FUNCTION pass() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NEW; END';
    INSERT INTO sound VALUES (1, 'a'); INSERT INTO checked VALUES (1, 'b')"""
# PostgreSQL prints these without the schema of their operator.
UNLOADABLE = (
    "CREATE VIEW paths AS SELECT nullif(path, 'x') FROM sound",
    "CREATE TRIGGER moved BEFORE INSERT ON sound FOR EACH ROW WHEN (nullif(NEW.path, 'x') ISNULL)"
    " EXECUTE FUNCTION pass()",
    "ALTER TABLE checked ADD CHECK (path IS DISTINCT FROM 'x')",
)


@pytest.fixture(scope="module")
def client(server):
    with server.cluster.client() as client:
        client.execute("CREATE DATABASE old")
        with server.connect(dbname="old") as db:
            db.execute(SCHEMA)
        context = StatementContext(database="old", search_path=("public", "ext"))
        client.submit(Request([Statement(sql, context=context, is_restore=True) for sql in UNLOADABLE], TIMEOUT_MS))
        yield client
        for name in ("old", "restored"):
            client.execute(f"DROP DATABASE IF EXISTS {name}")


def reported(client) -> set[str]:
    return {text for node in client.status()["nodes"] for text in node["broken_objects"]}


def test_only_the_statements_that_need_it_fail(server, client):
    with server.connect(dbname="old") as db:
        assert db.execute("SELECT id AS paths, rank() OVER () FROM sound").fetchall() == [(1, 1)]
        for sql in ("TABLE paths", "INSERT INTO sound VALUES (2)", "TABLE checked", "ALTER TABLE sound DROP path"):
            with pytest.raises(psycopg.errors.InvalidObjectDefinition, match="cannot be loaded"):
                db.execute(sql)
    assert "view paths in the database old" in reported(client)


@pytest.mark.long
def test_a_dump_goes_on_and_names_it(server, client):
    done = subprocess.run(["pg_dump", "old"], env=server.environment(), capture_output=True, text=True, check=True)
    assert "1\ta\n" in done.stdout
    assert done.stderr.count("the view paths cannot be loaded") == 1


@pytest.mark.long
def test_a_restore_goes_on_and_keeps_its_rows(client, tmp_path, caplog):
    assert restore_from(client, back_up(client, tmp_path), Target(database="old"), "restored")[:2] == (3, 2)
    assert client.in_database("restored").execute("TABLE checked").rows == [["1", "b"]]
    assert "the view paths is left out" in caplog.text


def test_it_can_be_dropped(server, client):
    with server.connect(dbname="old") as db:
        with pytest.raises(psycopg.errors.InsufficientPrivilege):
            db.execute("SET ROLE txstore_writer; DROP VIEW paths")
        db.execute("DROP TRIGGER moved ON public.sound")
        db.execute("INSERT INTO sound VALUES (2)")
        for table in ("checked", "sound"):
            with pytest.raises(psycopg.errors.DependentObjectsStillExist):
                db.execute(f"DROP TABLE {table}")
            db.execute(f"DROP TABLE IF EXISTS {table} CASCADE")
        db.execute("INSERT INTO child VALUES (9); CREATE TABLE paths (); CREATE SEQUENCE checked_id_seq")
    assert not reported(client)


@pytest.mark.long
def test_it_goes_with_the_tables_of_its_foreign_key_and_with_the_schema_public(server, client):
    client.execute("CREATE DATABASE emptied")
    with server.connect(dbname="emptied") as db:
        db.execute(SCHEMA)
        db.execute("CREATE TABLE parent (id int UNIQUE); ALTER TABLE checked ADD parent int REFERENCES parent (id)")
        db.execute("CREATE TABLE second_child (id int REFERENCES checked)")
        context = StatementContext(database="emptied", search_path=("public", "ext"))
        client.submit(Request([Statement(sql, context=context, is_restore=True) for sql in UNLOADABLE], TIMEOUT_MS))
        db.execute("DROP TABLE second_child")
        with pytest.raises(psycopg.errors.InvalidObjectDefinition, match="cannot be loaded"):
            db.execute("ALTER TABLE parent DROP CONSTRAINT parent_id_key")
        for sql in ("DROP TABLE parent", "DROP SCHEMA public"):
            with pytest.raises(psycopg.errors.DependentObjectsStillExist):
                db.execute(sql)
        db.execute("DROP TABLE parent CASCADE")
        db.execute("DROP SCHEMA public CASCADE")
        db.execute("CREATE SCHEMA public; CREATE TABLE paths (); CREATE TABLE checked (); CREATE TABLE sound ()")
        assert db.execute("TABLE paths").fetchall() == []
    client.execute("DROP DATABASE emptied")
