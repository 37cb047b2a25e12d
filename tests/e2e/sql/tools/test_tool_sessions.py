"""Sends what tools and drivers ask of a session to the store and to PostgreSQL, which must answer alike."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import nullcontext
from typing import Any

import asyncpg
import psycopg
import pytest

from nodes.pgwire import tuning
from tests.support.sql_server import SqlServer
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
            except ValueError, KeyError:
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
    listed = connection.execute("SHOW ALL", prepare=True)
    assert [column.name for column in listed.description or ()] == ["name", "setting", "description"]
    assert [row[:2] for row in listed] == sorted(rows, key=lambda row: row[0].lower())
    limit = str(MAX_SQL_CONNECTIONS)
    facts = (
        "SELECT setting, reset_val FROM pg_settings WHERE name ~ '^(fsync|max_conn|synchronous_commit)' ORDER BY name"
    )
    assert answer(connection, facts) == [("on", "on"), (limit, limit), ("on", "on")]


def test_the_catalog_has_the_values_to_which_reset_returns(server: SqlServer) -> None:
    with server.connect(options="-c lock_timeout=2s -c work_mem=1MB -c TimeZone=Asia/Tokyo") as connection:
        initial = answer(connection, "SELECT name, setting FROM pg_settings ORDER BY name")
        connection.execute("SET lock_timeout = 5; SET statement_timeout = 0; SET search_path = ''; SET TimeZone = UTC")
        assert answer(connection, "SELECT name, reset_val FROM pg_settings ORDER BY name") == initial


def test_settings_describe_the_server_without_its_paths(connection: Connection) -> None:
    assert answer(connection, "SHOW shared_buffers") == [("16MB",)]
    assert answer(connection, "SET shared_buffers = '1GB'") == "0A000"
    paths = "SELECT name FROM pg_settings WHERE concat(setting, boot_val, reset_val, sourcefile) ~ '/'"
    assert answer(connection, paths) == []
    for name in ("data_directory", "config_file", "unix_socket_directories", "extension_control_path"):
        assert answer(connection, f"SHOW {name}") in ("42501", "0A000"), name


def test_no_function_gets_more_work_mem_than_a_statement(connection: Connection) -> None:
    def define(name: str, size: str) -> str:
        return (
            f"CREATE FUNCTION {name}() RETURNS text SET work_mem = '{size}' LANGUAGE sql"
            " AS $$SELECT current_setting('work_mem')$$"
        )

    with connection.transaction(force_rollback=True):
        connection.execute("; ".join([define("greedy", "900MB"), define("odd", "0xfffff"), define("modest", "1MB")]))
        assert answer(connection, "SELECT greedy(), odd(), modest()") == [("32MB", "32MB", "1MB")]
        connection.execute("ALTER FUNCTION modest SET work_mem = '1TB'")
        # A query of the catalogs runs in another embedded database.
        with_catalog = "SELECT modest(), proconfig FROM pg_proc WHERE proname = 'modest'"
        assert answer(connection, with_catalog) == [("32MB", ["work_mem=32MB"])]
        connection.execute(f"DO $do$ BEGIN {define('hasty', '900MB')}; ASSERT hasty() = '32MB'; END $do$")


KEYS = """
CREATE TYPE size AS ENUM ('s', 'm');
CREATE TABLE plain (id int, "user" text, note text, PRIMARY KEY (id, "user"));
CREATE TABLE keyed (
    id int PRIMARY KEY, "eMail" varchar(9) UNIQUE, nick text, size size, day date, flag bool,
    place int UNIQUE DEFERRABLE, UNIQUE NULLS NOT DISTINCT (size, day, flag)
);
CREATE UNIQUE INDEX ON keyed (lower(nick));
CREATE EXTENSION citext;
CREATE TABLE folded (id int, "eMail" citext PRIMARY KEY, price numeric(5, 2), UNIQUE (id, price));
INSERT INTO folded VALUES (1, 'Ann', 1.5), (1, 'Bob', 2);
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
    "INSERT INTO folded VALUES (2, 'aNN')",
    "INSERT INTO folded VALUES (2, 'Cy'), (3, 'Di'), (4, 'CY')",
    "INSERT INTO folded VALUES (1, 'Cy', 1.5)",
    "UPDATE folded SET price = 2",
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
        for grant in ("INSERT, UPDATE, SELECT (id) ON plain, keyed, folded", 'SELECT ("eMail", nick) ON keyed'):
            connection.execute(f"GRANT {grant} TO key_writer")
            connection.execute("SET ROLE key_writer")
            shown.append(details(connection))
            connection.execute("RESET ROLE")
        connection.execute("DROP TABLE plain, keyed, folded")
        connection.execute("DROP EXTENSION citext")
        connection.execute("DROP ROLE key_writer")
        return shown

    assert details_by_grant(connection) == details_by_grant(reference)


# The entries of these indexes collide only if the rows' primary keys do.
TIED_INDEXES = [
    "INDEX ON repeated (price)",
    "INDEX ON repeated (data, lower(note))",
    "INDEX ON repeated USING hash (note)",
    "UNIQUE INDEX ON repeated (missing, price)",
]


@pytest.mark.parametrize("index", TIED_INDEXES)
def test_a_row_that_is_inserted_twice_violates_its_primary_key(
    connection: Connection, reference: Connection, index: str
) -> None:
    """The rows and their entries are on various shards, so either side may notice the duplicate first."""

    def row(number: int) -> str:
        return f"({number}, {number}.50, {number + 3}, '[{number}]', 'N{number}', NULL)"

    def errors(connection: Connection) -> list[tuple[str | None, ...]]:
        columns = "id int PRIMARY KEY, price numeric, amount int, data jsonb, note text, missing int"
        connection.execute(f"CREATE TABLE repeated ({columns})")
        connection.execute(f"CREATE {index}")
        connection.execute(f"INSERT INTO repeated VALUES {', '.join(map(row, range(8)))}")
        shown = []
        for number in range(8):
            for rows in (row(number), f"{row(number + 10)}, {row(number)}"):
                for block in (nullcontext, connection.transaction):
                    with pytest.raises(psycopg.errors.UniqueViolation) as caught, block():
                        connection.execute(f"INSERT INTO repeated VALUES {rows}")
                    diag = caught.value.diag
                    shown.append((diag.message_primary, diag.message_detail, diag.table_name, diag.constraint_name))
        connection.execute("DROP TABLE repeated")
        return shown

    assert errors(connection) == errors(reference)


def test_pgadmin_opens_a_session(connection: Connection, reference: Connection) -> None:
    """The statements have the forms of those that pgAdmin 9 sends while it connects and opens its tree."""
    script = [
        "SET DateStyle=ISO; SET client_min_messages=notice; SELECT set_config('bytea_output','hex',false)"
        " FROM pg_show_all_settings() WHERE name = 'bytea_output'; SET client_encoding='utf-8';",
        "SELECT datallowconn, has_database_privilege(oid, 'CREATE'), datistemplate FROM pg_catalog.pg_database"
        " WHERE datname = current_database()",
        "SELECT CASE WHEN usesuper AND pg_is_in_recovery() THEN pg_is_wal_replay_paused() ELSE false END"
        " FROM pg_catalog.pg_user WHERE usename = current_user",
        "SELECT count(*) FROM pg_catalog.pg_replication_slots",
        "SELECT e.oid, e.xmin, e.evtname FROM pg_catalog.pg_event_trigger e",
        "SELECT gss_authenticated, encrypted FROM pg_catalog.pg_stat_gssapi WHERE pid = pg_backend_pid()",
        "SELECT state FROM pg_stat_activity WHERE pid = pg_backend_pid()",
        "SELECT set_config(name, setting, false) FROM pg_settings"
        " WHERE name ~ '^(bytea_output|default_table|standard_conforming|xmloption)' ORDER BY name",
    ]
    for sql in script:
        assert answer(connection, sql) == answer(reference, sql), sql
    assert answer(connection, "SELECT 1, set_config('bytea_output', 'escape', false)") == "0A000"


PETS = """
CREATE TYPE kind AS ENUM ('cat', 'dog');
CREATE TABLE pets (id int PRIMARY KEY, name varchar(20), kind kind, born date, tags text[]);
CREATE FUNCTION age_of(INOUT born date, OUT days int) LANGUAGE sql AS 'SELECT $1, 7';
INSERT INTO pets VALUES (1, 'a "b", (c) \\', 'cat', '2020-01-02', '{x,NULL}'), (2, '', NULL, NULL, '{}')
"""
RECORDS = [
    "SELECT ROW(1, 'a'::text, NULL::int, 2.50, 5000000000)",
    "SELECT (id, name, born, tags, id > 1, name IS NULL) FROM pets ORDER BY id",
    "SELECT (id, name) FROM pets WHERE id = 1",
    "SELECT array_agg((id, (name, ARRAY[(born, 1)])) ORDER BY id) FROM pets",
    "SELECT ARRAY(SELECT (p.id, q.name, ARRAY(SELECT 1), (SELECT 1.5)) FROM pets AS q ORDER BY id)"
    " FROM pets AS p ORDER BY id",
    "SELECT s, array_agg(s) OVER (ORDER BY id) FROM (SELECT id, born FROM pets) AS s ORDER BY id",
    "WITH w AS (SELECT id, (id, name) AS r FROM pets) SELECT (SELECT r FROM w WHERE id = 1), r"
    " FROM w JOIN pets USING (id) GROUP BY w.r ORDER BY 2",
    "SELECT CASE WHEN id = 1 THEN (id, born) END FROM pets UNION ALL SELECT (3, NULL::date) ORDER BY 1",
    "VALUES ((1, true)), ((2, false))",
    """SELECT json_each('{"a": [1]}'), pair FROM jsonb_each_text('{"b": null}') AS pair""",
    "SELECT age_of(born), (id, point(id, 0.5)) FROM pets ORDER BY id",
    "UPDATE pets SET name = name WHERE id = 2 RETURNING (id, name)",
]


def test_anonymous_records_have_postgresqls_binary_form(
    server: SqlServer, connection: Connection, reference: Connection
) -> None:
    def cells(connection: Connection, sql: str) -> list[bytes | None]:
        result = connection.pgconn.exec_params(sql.encode(), [], result_format=1)
        assert result.ntuples, result.error_message
        return [result.get_value(row, column) for row in range(result.ntuples) for column in range(result.nfields)]

    async def read_with_asyncpg() -> object:
        options = server.options()
        driver = await asyncpg.connect(database=options.pop("dbname"), **options)
        await driver.fetch("SELECT kind FROM pets")  # asyncpg can decode only the types that it has looked up
        value = await driver.fetchval("SELECT array_agg((id, 'a', $1::int, kind) ORDER BY id) FROM pets", 7)
        await driver.close()
        return value

    connection.execute(PETS)
    reference.execute(PETS)
    for sql in RECORDS:
        assert cells(connection, sql) == cells(reference, sql), sql
    assert asyncio.run(read_with_asyncpg()) == [(1, "a", 7, "cat"), (2, "a", 7, None)]
    with pytest.raises(psycopg.errors.FeatureNotSupported, match="binary format of the type record"):
        connection.execute("SELECT (1, 2) UNION ALL SELECT (1, true)", binary=True)


def test_pgadmin_finds_a_schema_and_its_owner_again_after_a_change(connection: Connection) -> None:
    connection.execute("CREATE ROLE browser")
    connection.execute("CREATE SCHEMA browsed AUTHORIZATION browser; COMMENT ON SCHEMA browsed IS 'kept'")
    ((schema_id,),) = connection.execute("SELECT oid FROM pg_namespace WHERE nspname = 'browsed'")
    connection.execute("GRANT USAGE ON SCHEMA browsed TO PUBLIC; CREATE TABLE browsed.t (id int)")
    found_again = f"""SELECT relname, obj_description(relnamespace, 'pg_namespace'), refobjid::regrole::text, deptype
        FROM pg_class JOIN pg_shdepend ON objid = relnamespace
        WHERE relnamespace = {schema_id} AND dbid = (SELECT oid FROM pg_database WHERE datname = current_database())"""
    assert answer(connection, found_again) == [("t", "kept", "browser", "o")]
    with connection.transaction():
        connection.execute("CREATE SCHEMA browsed_too; CREATE SCHEMA browsed_also")  # their ids are not final yet
        assert answer(connection, found_again) == [("t", "kept", "browser", "o")]
        connection.execute("DROP SCHEMA browsed, browsed_too, browsed_also CASCADE")
    connection.execute("DROP ROLE browser")


RARE_VALUES = {
    "point": ["(1.5,-2e+300)", "(NaN,-Infinity)"], "lseg": ["[(1,2),(3,4)]"], "box": ["(3,4),(1,2)"],
    "path": ["[(1,2),(3,4)]", "((1,2))"], "polygon": ["((0,0),(1,1),(2,0))"], "line": ["{1,-1,0}"],
    "circle": ["<(1,2),3>"], "point[]": ['{"(1,2)",NULL}'], "varbit": ["", "00000001", "010000001"], "bit(3)": ["011"],
    "tid": ["(4294967295,7)"], "pg_lsn": ["16/B374D848"], "xid8": ["5000000000"], "money": ["-1234.05"],
    "macaddr8": ["08:00:2b:01:02:03:04:05"], "jsonpath": ["$.a"], "int2vector": ["1 -2"], "oidvector": ["23 25"],
    '"char"': ["", "r", "\\", "\\377"],
}  # fmt: skip


def test_rare_types_have_postgresqls_binary_form(connection: Connection, reference: Connection) -> None:
    values = [(type, text.encode()) for type, texts in RARE_VALUES.items() for text in texts]
    sql = "SELECT " + ", ".join([f"${number}::{type}" for number, (type, _) in enumerate(values, 1)])

    def converted(connection: Connection, params: list[Any], is_binary: bool) -> list[Any]:
        formats = [int(is_binary)] * len(params)
        result = connection.pgconn.exec_params(sql.encode(), params, None, formats, result_format=int(not is_binary))
        assert result.ntuples, result.error_message
        return [result.get_value(0, column) for column in range(result.nfields)]

    texts = [text for _, text in values]
    packed = converted(reference, texts, is_binary=False)
    assert converted(connection, texts, is_binary=False) == packed
    assert converted(connection, packed, is_binary=True) == converted(reference, packed, is_binary=True)


def test_an_array_of_boxes_is_also_refused_behind_a_domain(connection: Connection) -> None:
    connection.execute("CREATE DOMAIN frame AS box")
    with pytest.raises(psycopg.errors.FeatureNotSupported, match="binary format"):
        connection.execute("SELECT ARRAY['(1,1),(0,0)'::frame]", binary=True)
    connection.execute("DROP DOMAIN frame")
