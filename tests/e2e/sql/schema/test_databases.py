"""Tests databases and the search path through SQL sessions (docs/architecture/sql.md#catalog)."""

from __future__ import annotations

from typing import Any

import psycopg
import pytest
from psycopg import errors

from tests.e2e.sql.sessions import differences
from tests.support.sql_server import PASSWORD, SqlServer

PATHS = """
CREATE SCHEMA a; CREATE SCHEMA "B-1"; CREATE TABLE items (id int PRIMARY KEY, v text)
INSERT INTO items VALUES (1, 'public')
SET search_path = 'B-1', missing, A, public
SHOW search_path
SELECT current_schema, current_schemas(true)
SELECT v FROM items WHERE id = 1
B SET search_path = a; CREATE TYPE mood AS ENUM ('ok')
B CREATE TABLE items (id serial PRIMARY KEY, v text, m mood UNIQUE)
B INSERT INTO items (v, m) VALUES ('a', 'ok') RETURNING id, tableoid::regclass::text
SELECT v FROM items WHERE id = 1
CREATE VIEW shown AS SELECT v FROM items
B SELECT * FROM "B-1".shown
B SELECT * FROM shown -- fails
SELECT relnamespace::regnamespace::text, pg_table_is_visible(oid) FROM pg_class WHERE relname = 'items' ORDER BY 1
BEGIN; DROP TABLE items CASCADE; SELECT v FROM items WHERE id = 1; ROLLBACK
BEGIN; SET LOCAL search_path = public; SELECT v FROM items; COMMIT
ALTER TABLE items ADD other mood DEFAULT 'ok', ADD parent int CONSTRAINT up REFERENCES items DEFERRABLE
BEGIN; SET CONSTRAINTS up DEFERRED; UPDATE items SET parent = 7; UPDATE items SET parent = 1; COMMIT
B CREATE SCHEMA missing; CREATE TABLE missing.items (id int PRIMARY KEY, v text)
SELECT v FROM items WHERE id = 1
SELECT set_config('search_path', 'nowhere', false)
CREATE TABLE lost () -- fails
SELECT set_config('search_path', 'a b', false) -- fails
RESET search_path
DROP SCHEMA a, "B-1", missing CASCADE; DROP TABLE items
"""
PUBLIC = """
LISTEN news
CREATE TABLE up (id serial PRIMARY KEY); CREATE SCHEMA s; CREATE TABLE s.down (id int REFERENCES up)
CREATE VIEW s.v AS TABLE up
DROP SCHEMA public -- fails
BEGIN; DROP SCHEMA public CASCADE; ROLLBACK; TABLE up
DROP SCHEMA public CASCADE
SELECT current_schema, to_regnamespace('public'), to_regclass('s.v')
INSERT INTO s.down VALUES (1); NOTIFY news
CREATE TABLE up () -- fails
CREATE TABLE up (txstore_id int) -- fails
DROP SCHEMA public -- fails
CREATE SCHEMA public; CREATE TABLE up (id int)
SELECT nspacl, obj_description(oid) FROM pg_namespace WHERE nspname = 'public'
DROP SCHEMA s, public CASCADE; CREATE SCHEMA public AUTHORIZATION pg_database_owner
COMMENT ON SCHEMA public IS 'standard public schema'; GRANT USAGE ON SCHEMA public TO PUBLIC
SELECT nspacl, obj_description(oid), to_regclass('up') FROM pg_namespace WHERE nspname = 'public'
"""
COMMANDS = """
CREATE DATABASE one ENCODING 'UTF8' TEMPLATE template0 LOCALE 'C'
CREATE DATABASE one -- fails
CREATE DATABASE two TEMPLATE missing -- fails
CREATE DATABASE two colour 'red' -- fails
CREATE DATABASE two ENCODING 'LATIN1' -- refused
CREATE DATABASE two; SELECT 1 -- fails
CREATE DATABASE -- fails
CREATE DATABASE 'two' -- fails
CREATE DATABASE two CONNECTION LIMIT - -- fails
CREATE DATABASE two ENCODING 'UTF8' ENCODING 'UTF8' -- fails
COMMENT ON DATABASE one 'text' -- fails
DROP DATABASE one, two -- fails
ALTER DATABASE one SET lock_timeout = -- fails
ALTER DATABASE one SET lock_timeout 5 -- fails
ALTER DATABASE one SET lock_timeout FROM CURRENT -- refused
ALTER DATABASE one SET my.option = +1; ALTER DATABASE one SET lock_timeout TO DEFAULT
ALTER DATABASE one SET search_path = 'A', public; COMMENT ON DATABASE one IS 'it''s'
ALTER DATABASE one SET lock_timeout = 'never' -- fails
BEGIN; ALTER DATABASE one RESET ALL; ROLLBACK
ALTER DATABASE one RENAME TO "T w/o"
SELECT datcollate, datistemplate, shobj_description(oid, 'pg_database') FROM pg_database WHERE datname = 'T w/o'
SELECT setconfig FROM pg_db_role_setting JOIN pg_database ON oid = setdatabase WHERE datname = 'T w/o'
DROP DATABASE one -- fails
DROP DATABASE IF EXISTS one
DROP DATABASE template1 -- fails
DROP DATABASE "T w/o"
CREATE TABLE "@postgres#0/t" () -- refused
"""


@pytest.mark.parametrize(
    "script", [PATHS, COMMANDS, pytest.param(PUBLIC, marks=pytest.mark.long)], ids=["paths", "commands", "public"]
)
def test_sessions_answer_as_in_postgresql(server: SqlServer, database: str, script: str) -> None:
    assert not (found := differences(server, database, script)), found


# The schema is named like the database, so a name of three parts may be a table or a column.
PREFIXED = """
CREATE SCHEMA protocol; CREATE TYPE protocol.protocol.pair AS (a int)
CREATE TABLE "protocol"."protocol"."t" (id serial PRIMARY KEY, p protocol.protocol.pair)
INSERT INTO protocol.protocol.t VALUES (pg_catalog.nextval('protocol.protocol.t_id_seq')), (2)
SELECT protocol.t.id, PROTOCOL.protocol.t.id, 'protocol.protocol.t' FROM protocol . protocol.t WHERE id = 1
SELECT protocol.t.id, PROTOCOL.protocol.t.id, 'protocol.protocol.t' FROM protocol . protocol.t WHERE id = 2
CREATE TABLE protocol.public.t AS (SELECT protocol.pg_catalog.abs(-id) AS id FROM protocol.protocol.t)
SELECT protocol.t.*, public.t.id FROM protocol.t JOIN protocol.public.t ON protocol.t.id < public.t.id
COMMENT ON COLUMN protocol.t.id IS 'one'; COMMENT ON COLUMN protocol.public.t.id IS 'other'
SELECT col_description('protocol.protocol.t'::regclass, 1), col_description(to_regclass('protocol.public.t'), 1)
CREATE VIEW protocol.public.v AS TABLE protocol.public.t; ALTER TABLE protocol.public.v RENAME TO w
CREATE INDEX ON protocol.public.t (id); GRANT SELECT ON protocol.public.w TO PUBLIC; ANALYZE protocol.public.t
BEGIN; LOCK protocol.public.t; DELETE FROM protocol.public.t WHERE id = 1; TRUNCATE protocol.protocol.t; COMMIT
TABLE protocol.public.w
CREATE TYPE protocol.mid AS (p protocol.pair); CREATE TYPE protocol.top AS (m protocol.mid)
ALTER TABLE protocol.t ADD protocol protocol.top, ADD m protocol.mid
INSERT INTO protocol.t (protocol.m.p.a) VALUES (5) RETURNING protocol::text, m::text
SELECT (quote_ident(table_catalog) || '.' || quote_ident(table_schema) || '.' \
|| quote_ident(table_name))::regclass::text \
FROM information_schema.tables WHERE table_schema = 'protocol' ORDER BY 1
TABLE txstore.public.t -- fails
DROP TABLE txstore.public.t -- fails
DROP TABLE IF EXISTS protocol.public.t, protocol.protocol.t CASCADE
"""


def test_a_name_may_have_the_current_database_in_front(
    server: SqlServer, connection: psycopg.Connection[Any], database: str
) -> None:
    connection.execute("CREATE DATABASE protocol")
    assert not (mismatches := differences(server, database, PREFIXED, dbname="protocol")), mismatches
    with server.connect(dbname="protocol") as session, psycopg.connect(database, autocommit=True) as theirs:
        theirs.execute("DROP SCHEMA protocol CASCADE")
        session.execute("CREATE TABLE t (id int)")
        with session.cursor().copy("COPY protocol.public.t FROM STDIN") as copy:
            copy.write_row([7])
        assert session.execute("TABLE protocol.public.t").fetchall() == [(7,)]
        with pytest.raises(errors.FeatureNotSupported, match="the current database in front of a name in code"):
            session.execute("DO $$ BEGIN DELETE FROM protocol.public.t; END $$")
    with pytest.raises(errors.FeatureNotSupported, match="cross-database references"):
        connection.execute("TABLE protocol.public.t")
    connection.execute("DROP DATABASE protocol (FORCE)")


@pytest.mark.smoke
def test_a_copy_has_the_rows_and_sequences_of_its_template(
    server: SqlServer, connection: psycopg.Connection[Any]
) -> None:
    connection.execute("CREATE DATABASE shop")
    with server.connect(dbname="shop") as shop:
        shop.execute("CREATE SCHEMA admin; CREATE TABLE t (id serial PRIMARY KEY, v text UNIQUE, up int REFERENCES t)")
        shop.execute("INSERT INTO t (v) VALUES ('a'), ('b')")
        assert shop.execute("SELECT schemaname, tablename FROM pg_tables WHERE schemaname !~ '_'").fetchall() == [
            ("admin", "t")
        ]
    connection.execute("CREATE DATABASE copied TEMPLATE shop")
    connection.execute("ALTER DATABASE copied SET TIME ZONE 'Asia/Tokyo'")
    connection.execute("DROP DATABASE shop")
    with pytest.raises(psycopg.OperationalError, match='database "shop" does not exist'):
        server.connect(dbname="shop")
    with server.connect(dbname="copied") as copied:
        assert copied.execute("SHOW timezone").fetchall() == [("Asia/Tokyo",)]
        added = copied.execute("INSERT INTO t (v, up) VALUES ('c', 2) RETURNING id, current_database()")
        assert added.fetchall() == [(3, "copied")]
        with pytest.raises(errors.UniqueViolation):
            copied.execute("INSERT INTO t (v) VALUES ('a')")
        copied.execute("LISTEN news; BEGIN; DELETE FROM t; NOTIFY news, 'here'; COMMIT")
        assert [each.payload for each in copied.notifies(timeout=30, stop_after=1)] == ["here"]
        connection.execute("DROP DATABASE copied (FORCE)")
        with pytest.raises(psycopg.OperationalError):
            copied.execute("SELECT 1")


def test_the_owner_of_a_database_can_be_dropped_right_after_it(server: SqlServer) -> None:
    with server.connect() as admin:
        admin.execute("CREATE USER leaving")
        admin.execute("CREATE DATABASE left_behind")
        with server.connect(dbname="left_behind") as inside:
            inside.execute("CREATE TABLE t (id int PRIMARY KEY); ALTER TABLE t OWNER TO leaving")
        with pytest.raises(errors.DependentObjectsStillExist):
            admin.execute("DROP USER leaving")
        admin.execute("ALTER DATABASE left_behind OWNER TO leaving")
        admin.execute("DROP DATABASE left_behind WITH (FORCE)")
        admin.execute("DROP USER leaving")


@pytest.mark.parametrize("other", ["guest", "admin"])
def test_force_needs_the_right_to_end_each_session(server: SqlServer, other: str) -> None:
    with server.connect() as admin:
        admin.execute(f"CREATE USER keeper CREATEDB PASSWORD '{PASSWORD}'")
        admin.execute(f"CREATE USER guest PASSWORD '{PASSWORD}'")
        with server.connect("keeper") as keeper:
            keeper.execute("CREATE DATABASE kept")
            with server.connect("keeper", dbname="kept") as own, server.connect(other, dbname="kept") as foreign:
                if other == "admin":
                    admin.execute("GRANT pg_signal_backend TO keeper")
                with pytest.raises(errors.InsufficientPrivilege, match="permission denied to terminate process"):
                    keeper.execute("DROP DATABASE kept WITH (FORCE)")
                assert [session.execute("SELECT 1").fetchone() for session in (own, foreign)] == [(1,), (1,)]
                if other == "admin":
                    foreign.close()
                else:
                    admin.execute("GRANT pg_signal_backend TO keeper")
                keeper.execute("DROP DATABASE kept WITH (FORCE)")
                with pytest.raises(psycopg.OperationalError):
                    own.execute("SELECT 1")
        admin.execute("DROP USER keeper, guest")
