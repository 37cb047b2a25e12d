"""Sends what tools and drivers ask of a session to the store and to PostgreSQL, which must answer alike."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import psycopg
import pytest

from nodes.pgwire import tuning
from txstore.protocol.limits import MAX_SQL_CONNECTIONS

Connection = psycopg.Connection[Any]


@pytest.fixture
def reference(database: str) -> Iterator[Connection]:
    with psycopg.connect(database, autocommit=True) as connected:
        yield connected


def answer(connection: Connection, sql: str) -> object:
    """Returns the rows, the tag of a command, or the sqlstate of an error."""
    try:
        cursor = connection.execute(sql)
    except psycopg.Error as error:
        return error.sqlstate
    return cursor.fetchall() if cursor.description else cursor.statusmessage


def test_tuning_settings_take_and_show_the_values_that_postgresql_does(reference: Connection) -> None:
    texts = ["-2", "-1", "0", "1", "2.5", "63", "100", "1001", "1025", "10001", "1e6", "715827883", "1073741824", "3e9"]
    texts += ["1024MB", "1.5 GB", "100000B", "1mb", "1s", "", "ON", "no", "partition", "Force_Custom_Plan", "nan"]
    for name, (_, validate) in tuning.SETTINGS.items():
        for text in texts:
            try:
                shown: object = [(validate(text),)]
            except (ValueError, KeyError):
                shown = "22023"
            assert shown == answer(reference, f"SELECT set_config('{name}', '{text}', true)"), (name, text)


def test_a_session_keeps_its_tuning_settings(connection: Connection, reference: Connection) -> None:
    names = "'maintenance_work_mem', 'effective_cache_size', 'enable_seqscan', 'random_page_cost'"
    shown = (
        f"SELECT name, setting, reset_val, current_setting(name) FROM pg_settings WHERE name IN ({names}) ORDER BY 1"
    )
    script = [
        "SET maintenance_work_mem = '1024MB'", "SHOW maintenance_work_mem", "SET effective_cache_size = 1000", "BEGIN",
        "SET LOCAL enable_seqscan = false", "SELECT 1, set_config('random_page_cost', '1.10', false)", shown, "COMMIT",
        shown, "SET work_mem = 'much'", "SET max_connections = 5", "RESET maintenance_work_mem", shown,
        "RESET ALL", shown,
    ]  # fmt: skip
    for sql in script:
        assert answer(connection, sql) == answer(reference, sql), sql


def test_show_and_the_catalog_agree_on_every_setting(connection: Connection) -> None:
    rows = connection.execute("SELECT name, current_setting(name) FROM pg_settings").fetchall()
    assert tuning.SETTINGS.keys() <= dict(rows).keys()
    assert rows == [(name, *connection.execute(f'SHOW "{name}"').fetchall()[0]) for name, _ in rows]
    limit = str(MAX_SQL_CONNECTIONS)
    facts = (
        "SELECT setting, reset_val FROM pg_settings WHERE name ~ '^(fsync|max_conn|synchronous_commit)' ORDER BY name"
    )
    assert answer(connection, facts) == [("on", "on"), (limit, limit), ("on", "on")]


KEYS = """
CREATE TYPE size AS ENUM ('s', 'm');
CREATE TABLE plain (id int, "user" text, note text, PRIMARY KEY (id, "user"));
CREATE TABLE keyed (
    id int PRIMARY KEY, "eMail" varchar(9) UNIQUE, nick text, size size, day date, flag bool,
    place int UNIQUE DEFERRABLE, UNIQUE NULLS NOT DISTINCT (size, day, flag)
);
CREATE UNIQUE INDEX ON keyed (lower(nick));
INSERT INTO plain VALUES (1, 'a');
INSERT INTO keyed VALUES (1, 'a', 'A', 's', '2020-01-02', true, 1), (2, 'b', 'B', 'm', NULL, false, 2)
"""
DUPLICATES = [
    "INSERT INTO plain VALUES (1, 'a')",
    f"INSERT INTO plain VALUES {', '.join(f'({id}, chr(97))' for id in range(20, 0, -1))} RETURNING 7",
    "INSERT INTO plain VALUES (5, 'x'), (6, 'x'), (5, 'x')",
    "INSERT INTO plain SELECT n, 'a' FROM generate_series(30, 1, -1) AS n",
    "INSERT INTO plain VALUES (1, 'a', repeat('x', 2000000))",
    "INSERT INTO keyed (id) VALUES (1)",
    """INSERT INTO keyed (id, "eMail") VALUES (3, 'a')""",
    "INSERT INTO keyed (id, nick) VALUES (3, 'a')",
    "INSERT INTO keyed (id, size, day, flag) VALUES (3, 's', '2020-01-02', true)",
    "INSERT INTO keyed (id, size, flag) VALUES (3, 'm', false)",
    "INSERT INTO keyed (id, place) VALUES (3, 1)",
    """UPDATE keyed SET "eMail" = 'a' WHERE id = 2""",
    "UPDATE keyed SET id = 1 WHERE id = 2",
    """DO $$ BEGIN INSERT INTO keyed (id, "eMail") VALUES (3, 'b'); END $$""",
]


def test_a_duplicate_shows_its_key_to_the_roles_that_may_read_it(connection: Connection, reference: Connection) -> None:
    def details(connection: Connection) -> list[str | None]:
        shown = []
        for sql in DUPLICATES:
            with pytest.raises(psycopg.errors.UniqueViolation) as caught:
                connection.execute(sql)
            shown.append(caught.value.diag.message_detail)
        return shown

    def details_by_grant(connection: Connection) -> list[list[str | None]]:
        connection.execute(KEYS)
        connection.execute("CREATE ROLE key_writer")
        shown = [details(connection)]
        for grant in ("INSERT, UPDATE, SELECT (id) ON plain, keyed", 'SELECT ("eMail", nick) ON keyed'):
            connection.execute(f"GRANT {grant} TO key_writer")
            connection.execute("SET ROLE key_writer")
            shown.append(details(connection))
            connection.execute("RESET ROLE")
        connection.execute("DROP TABLE plain, keyed")
        connection.execute("DROP ROLE key_writer")
        return shown

    assert details_by_grant(connection) == details_by_grant(reference)


def test_pgadmin_opens_a_session(connection: Connection, reference: Connection) -> None:
    """The statements have the forms of those that pgAdmin 9 sends while it connects."""
    script = [
        "SET DateStyle=ISO; SET client_min_messages=notice; SELECT set_config('bytea_output','hex',false)"
        " FROM pg_show_all_settings() WHERE name = 'bytea_output'; SET client_encoding='utf-8';",
        "SELECT datallowconn, has_database_privilege(oid, 'CREATE'), datistemplate FROM pg_catalog.pg_database"
        " WHERE datname = current_database()",
        "SELECT CASE WHEN usesuper AND pg_is_in_recovery() THEN pg_is_wal_replay_paused() ELSE false END"
        " FROM pg_catalog.pg_user WHERE usename = current_user",
        "SELECT count(*) FROM pg_catalog.pg_replication_slots",
        "SELECT set_config(name, setting, false) FROM pg_settings"
        " WHERE name ~ '^(bytea_output|default_table|standard_conforming|xmloption)' ORDER BY name",
    ]
    for sql in script:
        assert answer(connection, sql) == answer(reference, sql), sql
    assert answer(connection, "SELECT 1, set_config('bytea_output', 'escape', false)") == "0A000"
