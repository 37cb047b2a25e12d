"""Advisory locks, notifications, settings and `currval` work anywhere in a statement (decision 023)."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from tests.pgwire.sessions import differences
from tests.support.sql_server import SqlServer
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
}


@pytest.mark.parametrize("name", SCRIPTS)
def test_sessions_get_the_answers_of_postgresql(server: SqlServer, database: str, name: str) -> None:
    assert not (found := differences(server, database, SCRIPTS[name])), found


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
