"""Checks the ids and the names by which clients find objects."""

from __future__ import annotations

from typing import Any

import psycopg
import pytest
from psycopg.types.composite import CompositeInfo, register_composite

from tests.support.sql_server import SqlServer

pytestmark = pytest.mark.smoke


Connection = psycopg.Connection[Any]


@pytest.mark.long
def test_the_row_type_of_a_table_keeps_its_id_and_follows_its_columns(connection: Connection) -> None:
    connection.execute("CREATE TABLE line (id int PRIMARY KEY)")  # a built-in type has this name too
    ids = set()
    for change, row in (("TRUNCATE line", (1,)), ("ALTER TABLE line ALTER id TYPE text, ADD n int", ("1", None))):
        ids.add(connection.execute("SELECT line FROM line").description[0].type_code)
        connection.execute(change)
        connection.execute("INSERT INTO line VALUES (1) ON CONFLICT DO NOTHING")
        register_composite(info := CompositeInfo.fetch(connection, "public.line"), connection)
        assert ids == {info.oid}
        for binary in (False, True):
            assert connection.execute("SELECT line, ARRAY[line] FROM line", binary=binary).fetchall() == [(row, [row])]
        assert connection.execute("SELECT (%b).id", [info.python_type(*row)]).fetchone() == row[:1]


def test_views_and_catalogs_have_row_types(connection: Connection) -> None:
    for _ in range(2):
        connection.execute("DROP VIEW IF EXISTS one; CREATE VIEW one AS SELECT 1")
        ids = connection.execute("SELECT 'one'::regtype::oid, 'pg_am'::regtype::oid FROM one").fetchone()
        assert tuple(connection.execute(f"SELECT NULL::{it}").pgresult.ftype(0) for it in ("one", "pg_am")) == ids


def test_definitions_are_shown_as_they_were_written(connection: Connection) -> None:
    check = "CHECK (((to_json(whole.*))::text <> CURRENT_USER))"
    connection.execute(f"CREATE TABLE whole (a int, CONSTRAINT whole {check})")
    shown = connection.execute("SELECT pg_get_constraintdef(oid) FROM pg_constraint WHERE conname = 'whole'")
    assert shown.fetchall() == [(check,)]


def test_other_sessions_do_not_change_the_ids_of_a_dump(server: SqlServer, connection: Connection) -> None:
    connection.execute("CREATE TABLE dumped (a int)")
    with server.connect(application_name="pg_dump") as dump:
        dump.execute("SET search_path = ''; BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY")
        ((id,),) = dump.execute("SELECT 'public.dumped'::regclass::oid")
        connection.execute("DROP TABLE dumped")
        connection.execute("SELECT count(*) FROM pg_class")
        assert dump.execute(f"SELECT relname FROM pg_class WHERE oid = {id}").fetchall() == [("dumped",)]


def test_set_constraints_tells_schemas_apart(connection: Connection) -> None:
    columns = "(a int CONSTRAINT once UNIQUE DEFERRABLE)"
    connection.execute(f"CREATE SCHEMA far; CREATE TABLE far.twins {columns}; CREATE TABLE twins {columns}")
    for name, deferred, other in (("once", "twins", "far.twins"), ("far.once", "far.twins", "twins")):
        connection.execute(f"BEGIN; SET CONSTRAINTS {name} DEFERRED; INSERT INTO {deferred} VALUES (1), (1)")
        with pytest.raises(psycopg.errors.UniqueViolation):
            connection.execute(f"INSERT INTO {other} VALUES (1), (1)")
        connection.execute("ROLLBACK")
    with pytest.raises(psycopg.errors.InvalidSchemaName):
        connection.execute("BEGIN; SET CONSTRAINTS nowhere.once DEFERRED")
    connection.execute("ROLLBACK")
