"""Functions and views describe the client's session, in whatever statement they appear."""

from __future__ import annotations

from typing import Any

import psycopg
import pytest

from tests.support.sql_server import SqlServer


def test_defaults_checks_and_views_know_the_session(connection: psycopg.Connection[Any]) -> None:
    connection.execute("CREATE TABLE audit (who text DEFAULT current_user CHECK (who = user), pid int)")
    connection.execute("CREATE VIEW mine AS SELECT *, current_catalog FROM audit WHERE who = session_user")
    connection.execute("INSERT INTO audit (pid) VALUES (pg_backend_pid())")
    assert connection.execute("TABLE mine").fetchall() == [("admin", connection.info.backend_pid, "txstore")]


def test_a_view_of_the_catalogs_knows_the_session(connection: psycopg.Connection[Any]) -> None:
    connection.execute("CREATE VIEW here AS SELECT user, datname FROM pg_database WHERE datname = current_catalog")
    assert connection.execute("TABLE here").fetchall() == [("admin", "txstore")]


def test_views_and_defaults_see_the_settings_of_the_session(connection: psycopg.Connection[Any]) -> None:
    settings = ", ".join(f"current_setting('{name}')" for name in ("search_path", "TimeZone", "server_version"))
    seen = f"concat_ws('|', current_schema, {settings})"
    connection.execute(f"CREATE VIEW path AS SELECT {seen}; CREATE TABLE paths (seen text DEFAULT {seen})")
    for path in ("DEFAULT", "pg_catalog, public", "''"):
        connection.execute(f"SET search_path = {path}; SET TIME ZONE 'GMT'")
        for sql in ("TABLE public.path", "INSERT INTO public.paths DEFAULT VALUES RETURNING seen"):
            assert connection.execute(sql).fetchall() == connection.execute(f"SELECT {seen}").fetchall()


def test_a_view_is_refused_a_setting_of_the_embedded_postgresql(connection: psycopg.Connection[Any]) -> None:
    connection.execute("CREATE VIEW unknown AS SELECT current_setting('txstore.session', true)")
    with pytest.raises(psycopg.errors.FeatureNotSupported, match=r"txstore\.session"):
        connection.execute("TABLE unknown")
    assert connection.execute("SELECT current_setting('txstore.typo', true) || ''").fetchone() == (None,)


def test_the_current_schema_follows_the_search_path(connection: psycopg.Connection[Any]) -> None:
    system = "pg_catalog"
    both = ["pg_catalog", "public"]
    paths = [
        (system, system, [system]),
        ("''", None, [system]),
        ("pg_catalog, public", system, both),
        ("DEFAULT", "public", both),
    ]
    for path, first, searched in paths:
        connection.execute(f"SET search_path = {path}")
        found = connection.execute("SELECT current_schema, current_schema(), current_schemas(true)").fetchone()
        assert found == (first, first, searched)


def test_a_writer_finds_its_tables_by_their_owner(connection: psycopg.Connection[Any]) -> None:
    connection.execute("CREATE TABLE owned ()")
    found = connection.execute("SELECT tablename FROM pg_tables WHERE tableowner = current_user").fetchall()
    assert ("owned",) in found
    assert ("pg_class",) not in found


def test_expressions_and_catalogs_know_the_session(server: SqlServer, connection: psycopg.Connection[Any]) -> None:
    expected = {
        "upper(current_setting('application_name'))": "IT'S ME",
        "current_setting('transaction_isolation') || current_setting('transaction_read_only')": "read committedon",
        "setting FROM pg_settings WHERE name = 'statement_timeout'": "120000",
        "count(*) FROM pg_settings WHERE name = 'wal_buffers'": 0,
        "max(datname) FROM pg_database WHERE has_database_privilege(datname, 'connect')": "txstore",
        "DISTINCT catalog_name::text FROM information_schema.schemata": "txstore",
        "usename FROM pg_user WHERE usename = current_user": "reader",
        "has_table_privilege(user, 'seen', 'select') AND NOT has_table_privilege('seen', 'insert')": True,
        "count(*) FROM pg_tables WHERE tableowner = current_user": 0,
        "n_dead_tup FROM pg_stat_user_tables WHERE relname = 'seen'": None,
    }
    server.add_users()
    connection.execute("CREATE TABLE seen ()")
    with server.connect("reader", application_name="it's me", options="-c statement_timeout=2min") as reader:
        columns = ", ".join(f"(SELECT {each})" for each in expected)
        assert dict(zip(expected, reader.execute(f"SELECT {columns}").fetchone(), strict=True)) == expected


@pytest.mark.parametrize("begin", ["BEGIN", "BEGIN READ ONLY"])
def test_a_transaction_has_one_time_and_each_statement_its_own(connection: psycopg.Connection[Any], begin: str) -> None:
    connection.execute(begin)
    first = connection.execute("SELECT now(), statement_timestamp(), pg_sleep(0.002)").fetchone()
    second = connection.execute("SELECT now(), statement_timestamp(), 'now'::timestamptz").fetchone()
    assert first[0] == second[0] == second[2] <= first[1] < second[1]
