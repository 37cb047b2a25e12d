"""Advisory locks, notifications, settings and `currval` work anywhere in a statement.

See docs/architecture/sql.md#effects.
"""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import psycopg
import pytest

from tests.e2e.sql.sessions import differences
from tests.support.sql_server import SqlServer
from tests.support.tiers import long
from tests.support.waiting import TIMEOUT_S, eventually
from txstore.errors import ConstraintViolation

SCRIPTS = {
    "sequences": """
        CREATE TABLE drawn (id serial PRIMARY KEY, n int8 CHECK (n > 0)); CREATE SEQUENCE "Other" START 50
        SELECT lastval() -- fails
        INSERT INTO drawn (n) VALUES (1), (2)
        SELECT currval('drawn_id_seq'), lastval(), currval(pg_get_serial_sequence('drawn', 'id'))
        B SELECT currval('drawn_id_seq') -- fails
        BEGIN; INSERT INTO drawn (n) VALUES (3); ROLLBACK; SELECT lastval()
        INSERT INTO drawn (n) SELECT nextval('"Other"') FROM generate_series(1, 3)
        B SELECT lastval() -- fails
        SELECT currval('drawn_id_seq'), lastval(), nextval('drawn_id_seq'), lastval()
        SELECT setval('"Other"', 70); SELECT lastval(), currval('"Other"')
        INSERT INTO drawn (n) VALUES (4); UPDATE drawn SET n = lastval() WHERE id = 1 RETURNING n
        INSERT INTO drawn (n) VALUES (0) -- fails
        SELECT lastval()
        CREATE TABLE refused (id serial PRIMARY KEY, n int UNIQUE REFERENCES drawn INITIALLY DEFERRED)
        INSERT INTO refused (n) VALUES (1)
        INSERT INTO refused (n) VALUES (1) -- fails
        SELECT lastval()
        INSERT INTO refused (n) SELECT generate_series(99, 99) -- fails
        SELECT lastval()
        BEGIN; INSERT INTO refused (n) VALUES (1) -- fails
        ROLLBACK; SELECT lastval()
        DISCARD SEQUENCES; SELECT lastval() -- fails
    """,
    "settings": """
        CREATE TABLE tenants (name text DEFAULT current_setting('app.tenant') || current_setting('lock_timeout'))
        INSERT INTO tenants DEFAULT VALUES -- fails
        SET app.tenant = 'a'; INSERT INTO tenants DEFAULT VALUES RETURNING name
        SELECT set_config('app.tenant', name, false), current_setting('App.Tenant') FROM tenants; SHOW app.tenant
        B SELECT current_setting('app.tenant', true) || ''
        BEGIN; SELECT set_config('a.b.c', n::text, true) FROM generate_series(1, 3) AS n; SHOW a.b.c; END; SHOW a.b.c
        UPDATE tenants SET name = set_config('lock_timeout', 1000 || 'ms', false) RETURNING name
        UPDATE tenants SET name = set_config('lock_timeout', name || 'x', false) -- fails
        SELECT set_config('app.tenant', 'b', false), 1 / (length(name) - 2) FROM tenants -- fails
        SHOW lock_timeout; SHOW app.tenant; RESET app.tenant; SHOW app.tenant
        SELECT set_config('TimeZone', 'Asia/' || 'Tokyo', false), to_timestamp(0)::text; SHOW timezone
        BEGIN DEFERRABLE; SHOW transaction_deferrable; COMMIT; SHOW transaction_deferrable
        SELECT set_config('search_path', 'pg_' || 'catalog', true), current_schema
        SELECT current_schema, count(*) FROM tenants
        SELECT 1, set_config('nothing', '', false) -- fails
        SELECT 1, set_config('role', 'txstore', false) -- refused
        SELECT 1, set_config('txstore.session', '{}', false) -- refused
        UPDATE tenants SET name = set_config('timezone', 'UTC', false) -- refused
    """,
    "locks": """
        CREATE TABLE queued (id serial PRIMARY KEY); INSERT INTO queued SELECT FROM generate_series(1, 3)
        B SELECT pg_advisory_lock(2), pg_advisory_lock(2), pg_advisory_lock_shared(1, 2), pg_advisory_lock(NULL)
        BEGIN; SELECT id FROM queued WHERE pg_try_advisory_xact_lock(id) ORDER BY id
        B SELECT pg_try_advisory_lock(3), pg_advisory_unlock(2) FROM queued
        COMMIT; SELECT pg_try_advisory_lock(1, 2), pg_try_advisory_lock_shared(1, 2), pg_try_advisory_xact_lock(2)
        INSERT INTO queued DEFAULT VALUES RETURNING id, pg_advisory_lock(id)
        SELECT pg_advisory_lock(9), 1 / (id - 1) FROM queued WHERE id = 1 -- fails
        B SELECT n, pg_try_advisory_xact_lock(n) FROM unnest('{3, 4, 9}'::int[]) AS n
        SELECT 1, pg_advisory_unlock_all(), pg_advisory_unlock(4)
        B SELECT pg_try_advisory_xact_lock(4)
    """,
    "code": """
        CREATE TABLE fired (id serial PRIMARY KEY); CREATE TABLE trail (id serial, what text)
        CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN PERFORM pg_advisory_lock(5, NEW.id); \
            INSERT INTO trail (what) VALUES (concat(currval('fired_id_seq'), current_setting('a.b', true))); \
            PERFORM set_config('a.last', NEW.id::text, false); RETURN NEW; END $$
        CREATE CONSTRAINT TRIGGER note AFTER INSERT ON fired INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION note()
        INSERT INTO fired DEFAULT VALUES
        SHOW a.last; SELECT currval('trail_id_seq')
        BEGIN; INSERT INTO fired DEFAULT VALUES; SET LOCAL a.b = 'late'; COMMIT; SHOW a.last
        BEGIN; INSERT INTO fired DEFAULT VALUES; SET CONSTRAINTS ALL IMMEDIATE; INSERT INTO fired DEFAULT VALUES; END
        SELECT * FROM trail ORDER BY id
        B SELECT pg_try_advisory_xact_lock(5, n) FROM generate_series(1, 5) AS n
        DO $$ BEGIN PERFORM set_config('a.b', 'kept', false); BEGIN PERFORM set_config('a.b', 'undone', false), \
            pg_advisory_lock(51); RAISE 'no'; EXCEPTION WHEN OTHERS THEN END; END $$
        SELECT current_setting('a.b'), pg_advisory_unlock(51), pg_advisory_unlock(51)
        CREATE MATERIALIZED VIEW frozen AS TABLE fired; CREATE TEMP TABLE scratch AS TABLE frozen
        CREATE FUNCTION both_counts() RETURNS int8 SET search_path = public LANGUAGE plpgsql AS \
            'BEGIN RETURN (SELECT count(*) FROM frozen, scratch); END'
        CREATE TABLE computed AS SELECT both_counts(); TABLE computed
        DO 'BEGIN DELETE FROM frozen; END' -- fails
        DO 'BEGIN CREATE TABLE fired (); EXCEPTION WHEN duplicate_table THEN END'
        DO 'BEGIN DELETE FROM fired; REFRESH MATERIALIZED VIEW frozen; END'; TABLE frozen
        DO 'BEGIN CREATE TEMP TABLE more (); END' -- refused
    """,
}


@pytest.mark.parametrize("name", ["sequences", long("settings"), "locks", long("code")])
def test_sessions_get_the_answers_of_postgresql(server: SqlServer, database: str, name: str) -> None:
    assert not (found := differences(server, database, SCRIPTS[name])), found


def test_a_write_whose_setting_is_too_large_is_reported_as_committed(connection) -> None:
    connection.execute("CREATE TABLE long_settings (t text)")
    with pytest.raises(psycopg.Error, match="is committed"):
        connection.execute("INSERT INTO long_settings VALUES (set_config('a.b', repeat('x', 40000), false))")
    assert connection.execute("SELECT count(*) FROM long_settings").fetchone() == (1,)


def test_a_statement_that_waits_for_a_lock_leaves_its_rows_to_the_holder(server: SqlServer, connection) -> None:
    connection.execute("CREATE TABLE guarded (id int PRIMARY KEY, key int); INSERT INTO guarded VALUES (1, 71)")
    connection.execute("SELECT pg_advisory_lock(71)")
    with server.connect() as waiter, server.cluster.client() as client, ThreadPoolExecutor() as pool:
        waiter.execute("BEGIN")
        waiting = pool.submit(waiter.execute, "SELECT key, pg_advisory_lock(key) FROM guarded FOR UPDATE")
        eventually(lambda: len(client.locks("advisory:71")) == 2)
        connection.execute("UPDATE guarded SET key = 72")
        connection.execute("SELECT pg_advisory_unlock(71)")
        assert waiting.result(TIMEOUT_S).fetchall() == [(72, "")]
        assert [len(client.locks(f"advisory:{key}")) for key in (71, 72)] == [0, 1]


def test_only_the_last_run_of_a_committed_statement_notifies_on_every_way_in(server: SqlServer, connection) -> None:
    upsert = "INSERT INTO told VALUES (1, 1) ON CONFLICT (id) DO UPDATE SET n = told.n + 1"
    notifying = " RETURNING pg_notify('told', n::text)"
    connection.execute("CREATE TABLE told (id int PRIMARY KEY, n int)")
    with server.connect() as listener, server.cluster.client() as client:
        client.execute(upsert + notifying)
        listener.execute("LISTEN told")
        connection.execute(upsert + notifying)
        client.execute(upsert + notifying)
        with suppress(ConstraintViolation):
            client.execute("INSERT INTO told VALUES (1, 0)" + notifying)
        with client.transaction() as txn:
            txn.execute(upsert + notifying)
            txn.savepoint("before")
            txn.execute(upsert + notifying)
            txn.rollback_to("before")
        client.execute("SELECT pg_notify('told', 'end')")
        got = [(each.payload, each.pid) for each in listener.notifies(timeout=TIMEOUT_S, stop_after=4)]
    assert got == [("2", connection.info.backend_pid), ("3", 0), ("4", 0), ("end", 0)]


@pytest.mark.long
@pytest.mark.parametrize("timing", ["IMMEDIATE", "DEFERRED"])
def test_a_trigger_notifies_with_its_transaction(server: SqlServer, connection, timing: str) -> None:
    connection.execute(f"""DROP TABLE IF EXISTS jobs; CREATE TABLE jobs (id serial PRIMARY KEY);
        CREATE OR REPLACE FUNCTION tell() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            PERFORM pg_notify('jobs', NEW.id || '/' || count(*)) FROM jobs;
            BEGIN NOTIFY jobs, 'undone'; RAISE 'no'; EXCEPTION WHEN OTHERS THEN RETURN NEW; END; END $$;
        CREATE CONSTRAINT TRIGGER tell AFTER INSERT ON jobs INITIALLY {timing} FOR EACH ROW EXECUTE FUNCTION tell()""")
    insert = "INSERT INTO jobs DEFAULT VALUES"
    with server.connect() as listener, server.cluster.client() as client:
        listener.execute("LISTEN jobs")
        connection.execute(insert)
        connection.execute(f"BEGIN; {insert}; ROLLBACK; BEGIN; {insert}; COMMIT")
        client.execute(insert)
        with client.transaction() as txn:
            txn.execute(insert)
        got = [each.payload for each in listener.notifies(timeout=TIMEOUT_S, stop_after=4)]
    assert got == ["1/1", "3/2", "4/3", "5/4"]
