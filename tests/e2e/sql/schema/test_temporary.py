"""Tests temporary objects, and tables that get the rows of a query (docs/architecture/sql.md#effects)."""

from __future__ import annotations

from xml.etree import ElementTree

import pytest
from psycopg import errors

from tests.e2e.sql.sessions import differences
from tests.support.sql_server import SqlServer
from tests.support.tiers import long
from tests.support.waiting import eventually
from txstore.protocol import ids, temporary

SCRIPTS = {
    "shadowing": """
        CREATE TABLE shared AS SELECT 1 AS n; TABLE shared
        CREATE TEMP TABLE shared AS SELECT n + 1 AS n FROM shared
        TABLE shared; TABLE public.shared; TABLE pg_temp.shared
        B TABLE shared
        B TABLE pg_temp.shared -- fails
        CREATE MATERIALIZED VIEW lasting AS TABLE public.shared
        B TABLE lasting
        BEGIN; DISCARD TEMP; TABLE shared; ROLLBACK; TABLE shared
        DROP TABLE shared; TABLE shared
    """,
    "objects": """
        BEGIN; CREATE TEMP TABLE own (n int); ROLLBACK; TABLE own -- fails
        CREATE LOCAL TEMPORARY TABLE own (id serial PRIMARY KEY, name text UNIQUE); CREATE INDEX ON own (lower(name))
        B SELECT 5 AS id INTO TEMP own
        CREATE TEMP SEQUENCE numbers; CREATE OR REPLACE TEMP VIEW seen AS SELECT *, nextval('numbers') FROM own
        INSERT INTO own (name) VALUES ('a'); TABLE seen; SELECT nextval('pg_temp.numbers'), currval('own_id_seq')
        B TABLE own
        SELECT current_schema, current_schemas(false), to_regclass('pg_temp.own')::text
        SELECT table_type FROM information_schema.tables WHERE table_name = 'own'
        SELECT relname, relpersistence, pg_get_indexdef(oid, 1, true) FROM pg_class WHERE relname ~ '^own' ORDER BY 1
        SELECT pg_get_viewdef('seen') ~ 'FROM own', count(*) FROM information_schema.columns WHERE table_name = 'own'
        CREATE TABLE child (id int REFERENCES own) -- fails
        CREATE TEMP TABLE public.wrong () -- fails
        ALTER TABLE own SET SCHEMA public -- fails
        CREATE MATERIALIZED VIEW wrong AS TABLE own -- fails
        CREATE VIEW implied AS TABLE own; TABLE implied
        B TABLE implied -- fails
        CREATE TABLE own AS SELECT 7; SET search_path = public, pg_temp; TABLE own; RESET search_path
        CREATE EXTENSION fuzzystrmatch
        B SELECT soundex('a'); DROP EXTENSION fuzzystrmatch
        DISCARD ALL
        TABLE seen -- fails
        SET search_path = pg_temp; CREATE TABLE seen (); TABLE pg_temp.seen
    """,
    "blocks": """
        CREATE TEMP TABLE source AS SELECT 3 AS n
        DO $$ BEGIN CREATE TABLE made (n int); INSERT INTO made TABLE source; END $$
        B TABLE made
        CREATE TEMP TABLE made ()
        DO $$ BEGIN CREATE TABLE other (LIKE made); END $$ -- refused
        B DROP TABLE made
    """,
    "on commit": """
        CREATE TABLE wrong () ON COMMIT DROP -- fails
        CREATE TEMP TABLE brief (n int) ON COMMIT DROP
        BEGIN; CREATE TEMP TABLE brief ON COMMIT DROP AS SELECT pg_try_advisory_xact_lock(8); TABLE brief
        ALTER TABLE brief RENAME TO renamed; COMMIT; TABLE renamed -- fails
        CREATE TEMP TABLE emptied (n int PRIMARY KEY) ON COMMIT DELETE ROWS; CREATE TEMP TABLE kept AS SELECT 1
        CREATE TEMP TABLE inline (id serial PRIMARY KEY, n int UNIQUE) ON COMMIT DELETE ROWS
        INSERT INTO inline (n) VALUES (1)
        TABLE inline
        INSERT INTO emptied VALUES (1)
        BEGIN; INSERT INTO emptied VALUES (1); TABLE emptied; COMMIT; TABLE emptied; TABLE kept
        BEGIN; INSERT INTO emptied VALUES (1); ALTER TABLE emptied ALTER n TYPE text; COMMIT; TABLE emptied
    """,
    "roles": """
        CREATE ROLE view_owner
        GRANT CREATE ON SCHEMA public TO view_owner; CREATE TABLE hidden AS SELECT 1 AS n
        CREATE MATERIALIZED VIEW who AS SELECT current_user::text, set_config('a.b', 'c', false) FROM hidden
        ALTER MATERIALIZED VIEW who OWNER TO view_owner; REVOKE INSERT ON who FROM view_owner
        REFRESH MATERIALIZED VIEW who -- fails
        GRANT SELECT ON hidden TO view_owner; REFRESH MATERIALIZED VIEW who; TABLE who
        SELECT coalesce(current_setting('a.b', true), '')
        CREATE TEMP TABLE others (n int) ON COMMIT DELETE ROWS; CREATE TEMP SEQUENCE drawn; SELECT nextval('drawn')
        BEGIN; INSERT INTO others VALUES (1); SET ROLE view_owner; CREATE TEMP TABLE mine AS TABLE who; COMMIT
        CREATE TABLE stolen AS TABLE others -- fails
        SELECT currval('drawn') -- fails
        BEGIN; DISCARD TEMP; COMMIT; TABLE mine -- fails
        RESET ROLE; REVOKE CREATE ON SCHEMA public FROM view_owner
    """,
}


@pytest.mark.parametrize("name", ["shadowing", long("objects"), long("blocks"), long("on commit"), long("roles")])
def test_sessions_get_the_answers_of_postgresql(server: SqlServer, database: str, name: str) -> None:
    assert not (found := differences(server, database, SCRIPTS[name])), found


def test_a_temporary_table_is_private_and_ends_with_its_session(server: SqlServer, connection) -> None:
    with server.connect() as owner:
        assert owner.execute("CREATE TEMP TABLE secret AS SELECT %s AS n, %s AS t", [7, "a"]).rowcount == 1
        (schema,) = owner.execute("SELECT pg_my_temp_schema()::regnamespace::text").fetchone()
        for sql in (f"TABLE {schema}.secret", f'TABLE U&"\\0070{schema[1:]}".secret', f"DROP TABLE {schema}.secret"):
            with pytest.raises(errors.FeatureNotSupported, match="other sessions"):
                connection.execute(sql)
    with server.cluster.client() as client:
        eventually(lambda: all(temporary.schema_of(each.name) != schema for each in client.definitions()))


@pytest.mark.long
def test_a_session_with_a_temporary_schema_still_writes_in_one_round(connection) -> None:
    connection.execute("CREATE TEMP TABLE quick (n int PRIMARY KEY)")
    connection.execute("INSERT INTO quick VALUES (1)")
    (id,) = connection.execute("SHOW txstore.last_transaction").fetchone()
    assert ids.commit_group_of(ids.from_text(id)).startswith("s")  # steps would need a coordinator


def test_explain_has_the_formats_of_postgresql(connection) -> None:
    connection.execute("CREATE TABLE explained AS SELECT generate_series(1, 5) AS n")
    for query in ("SELECT n FROM explained LIMIT 2", "SELECT rank() OVER () FROM explained WHERE n < 3"):
        ([found],) = connection.execute(f"EXPLAIN (ANALYZE, FORMAT JSON) {query}").fetchone()
        (xml,) = connection.execute(f"EXPLAIN (FORMAT XML) {query}").fetchone()
        assert found["Plan"]["Plan Rows"] == 2
        assert ElementTree.fromstring(xml).findtext("{*}Query/{*}Plan/{*}Plan-Rows") == "2"
    with pytest.raises(errors.InvalidParameterValue):
        connection.execute("EXPLAIN (FORMAT CSV) SELECT 1")
