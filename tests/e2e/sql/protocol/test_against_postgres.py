"""Sends the same messages to the SQL server and to PostgreSQL, which must answer alike."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from itertools import pairwise
from typing import Any

import psycopg
import pytest
from psycopg import pq

from nodes.pgwire.messages import framed, strings
from tests.support.raw_protocol import FLUSH, SYNC, RawConnection, bind, describe, execute, parse, query
from tests.support.sql_server import SqlServer
from tests.support.tiers import sampled
from tests.support.waiting import TIMEOUT_S

pytestmark = pytest.mark.smoke


ConnectionPair = tuple[psycopg.Connection[Any], psycopg.Connection[Any]]

TABLES = """CREATE DOMAIN code AS varchar(3); CREATE TABLE t (id int PRIMARY KEY, v text);
    CREATE TABLE kids (id int PRIMARY KEY, t int REFERENCES t DEFERRABLE INITIALLY DEFERRED, c code, n varchar(2))"""
ROWS = "DELETE FROM kids; DELETE FROM t; INSERT INTO t VALUES (1, 'a'), (2, 'b'), (3, NULL)"
ALL = "SELECT * FROM t ORDER BY id"
CURSORS = "SELECT name, is_holdable, is_binary, is_scrollable FROM pg_cursors ORDER BY creation_time"
ADD = "INSERT INTO t VALUES (9, 'x')"
MOVEMENTS = [
    "PRIOR", "NEXT", "0", "BACKWARD 1", "LAST", "BACKWARD ALL", "ALL", "-2", "ABSOLUTE 2", "RELATIVE 0", "RELATIVE -1",
    "ABSOLUTE -3", "ABSOLUTE 9", "FIRST", "FORWARD 2", "ABSOLUTE 0", "RELATIVE 2", "BACKWARD -1", "ABSOLUTE -9",
]  # fmt: skip
DATE_STYLES = ["german", "sql", "'ymd'", "postgres, us", "'ISO, euro'", "iso, sql", "dmy, mdy", "french"]

# A list is sent at once, and a text as a query.
SCRIPTS: dict[str, list[str | list[bytes]]] = {
    "empty": ["", " ; -- nothing", [parse(""), bind(), describe("P"), execute(), SYNC]],
    "tags": [ADD, "UPDATE t SET v = v", "WITH d AS (SELECT 1) DELETE FROM t WHERE id > 2", "VALUES (1)", "SELECT"],
    "a query is atomic": [f"{ADD}; SELECT 1 / 0", f"{ADD}; {ALL}; {ADD}", f"{ADD}; COMMIT; {ADD}"],
    "a chain without a block": ["COMMIT AND CHAIN", f"{ADD}; END AND CHAIN", "ABORT AND CHAIN", ALL],
    "a chain after a failure": [
        "BEGIN READ ONLY", "SELEC", "COMMIT AND CHAIN", "SHOW transaction_read_only", "SET TRANSACTION READ ONLY",
        "SAVEPOINT a", "SELEC", "ABORT AND CHAIN", ADD, "ABORT AND CHAIN", ADD, "ABORT",
    ],
    "commands that need their own transaction": [
        "VACUUM t; SELECT 1", "BEGIN", "ANALYZE t", "VACUUM t", "END", [parse("VACUUM t"), bind(), execute(), SYNC],
        "BEGIN", "CREATE UNIQUE INDEX CONCURRENTLY ON t (v)", "END",
    ],
    "the texts of a session": [
        f"DECLARE c SCROLL CURSOR WITH HOLD FOR {ALL}", "SELECT statement FROM pg_cursors", f"PREPARE p AS {ALL}",
        "SELECT statement FROM pg_prepared_statements", "DISCARD ALL",
    ],
    "wrong commands": ["COPY pg_tables TO STDOUT", f"DECLARE c SCROLL NO SCROLL CURSOR WITH HOLD FOR {ALL}"],
    "a late BEGIN": [f"{ADD}; BEGIN", ALL, "ROLLBACK"],
    "a value in dollar quotes": ["SET application_name = $x$It's$x$", "SHOW application_name"],
    "a failed block": ["BEGIN", ADD, "SELEC", ALL, "SET application_name = 'x'", "COMMIT"],
    "savepoints": [
        "SAVEPOINT a", "BEGIN", "SAVEPOINT a", ADD, "SAVEPOINT b", "SAVEPOINT a", ADD, "RELEASE a", "ROLLBACK TO a",
        "RELEASE a", "DELETE FROM t", "ROLLBACK TO SAVEPOINT b", ALL, "ROLLBACK TO a", "ROLLBACK TO b", "ROLLBACK TO a",
        "UPDATE t SET v = 'z'", "COMMIT AND CHAIN", ADD, "ABORT",
    ],
    "a deferred failure": ["BEGIN", "INSERT INTO kids VALUES (1, 7)", "COMMIT", "INSERT INTO kids VALUES (1, 7)"],
    "read only": [
        "BEGIN READ ONLY", ALL, ADD, "ROLLBACK", f"SET TRANSACTION READ ONLY; {ADD}", "BEGIN",
        "SET transaction_read_only = 1", "(WITH d AS (DELETE FROM t RETURNING 1) SELECT * FROM d)", "END",
        "BEGIN READ ONLY", "SELECT * FROM t FOR UPDATE", "END", "SET default_transaction_read_only = on", ADD,
        "RESET ALL", ADD, "SELECT set_config('transaction_read_only', 'on', true)",
    ],
    "settings": [
        "SET application_name TO 'a'", "BEGIN", "SET application_name = b", "SAVEPOINT s",
        "SET LOCAL application_name = E'\\x41\\101'", "SHOW application_name", "ROLLBACK TO s", "SHOW application_name",
        "ROLLBACK", "SELECT current_setting('application_name')", "SET nothing = 1", "SET server_version = 1",
        "SHOW nothing", "SHOW block_size", "SET statement_timeout = 'soon'", "DISCARD ALL", "SHOW application_name",
        "SET client_encoding = utf_8", "SHOW client_encoding",
    ],
    "timeouts have units": [
        each for value in ("1500", "'1.5min'", "'2d'", "'0s'", "-1", "'soon'", "'30d'")
        for each in (f"SET lock_timeout = {value}", "SHOW lock_timeout")
    ],
    "the reset commands of pools": [
        "SET lock_timeout = 5", "SET SESSION AUTHORIZATION DEFAULT; RESET ALL; CLOSE ALL; UNLISTEN *",
        "SET LOCAL SESSION AUTHORIZATION DEFAULT", "SET session_authorization TO DEFAULT", "SET ROLE NONE",
        "RESET ROLE", "RESET SESSION AUTHORIZATION", "DISCARD SEQUENCES; DISCARD TEMPORARY; DISCARD PLANS",
        "DEALLOCATE ALL", "DISCARD ALL", "DISCARD ALL x", "SELECT set_config('lock_timeout', '1s', 'on')",
        "SHOW lock_timeout",
    ],
    "an empty search path": [
        ALL, "SET search_path = ''", ALL, ADD, "DROP TABLE kids", "CREATE TABLE lost ()",
        "SELECT count(*) FROM public.t", "RESET search_path",
    ],
    "the lock of pg_dump": [
        "BEGIN READ ONLY", "LOCK t, ONLY public.kids IN ACCESS SHARE MODE NOWAIT",
        "LOCK TABLE nothing IN ACCESS SHARE MODE", "END",
    ],
    "cursors": [
        f"DECLARE c CURSOR FOR {ALL}", "BEGIN", f"DECLARE c CURSOR FOR {ALL}", f"DECLARE h CURSOR WITH HOLD FOR {ALL}",
        "FETCH c", "DELETE FROM t WHERE id = 3", "MOVE 1 IN c", "FETCH FORWARD 5 FROM c", "FETCH c", "SAVEPOINT s",
        f"DECLARE gone CURSOR WITH HOLD FOR {ALL}", "ROLLBACK TO s", "COMMIT", "FETCH c", "FETCH gone", "FETCH ALL h",
        "CLOSE h", "CLOSE h",
    ],
    "a cursor scrolls": [
        f"DECLARE c SCROLL CURSOR WITH HOLD FOR {ALL}", "DELETE FROM t WHERE id = 2",
        *(f"{command} {movement} FROM c" for movement in MOVEMENTS for command in ("FETCH", "MOVE", "FETCH")), CURSORS,
    ],
    "another cursor only goes forward": [
        f"DECLARE c NO SCROLL CURSOR WITH HOLD FOR {ALL}", "FETCH 00 c", "FETCH ABSOLUTE 2 c", "MOVE 0 c",
        "FETCH RELATIVE 1 c", "MOVE 5 c", "MOVE 0 c", "FETCH PRIOR c",
        f"DECLARE d NO SCROLL CURSOR WITH HOLD FOR {ALL}", "MOVE 2 d", "FETCH FIRST d", "FETCH ABSOLUTE x d",
    ],
    "date styles": [
        *(each for style in DATE_STYLES for each in (f"SET DateStyle = {style}", "SHOW DateStyle")),
        "SET IntervalStyle = 'ISO_8601'", "SHOW IntervalStyle", "SET IntervalStyle = 'iso'",
    ],
    "encodings": [
        "INSERT INTO t VALUES (4, '\u20ac'), (5, '\u00e9')", "SET client_encoding = 'iso-8859-15'", ALL,
        "SHOW client_encoding", f"COPY ({ALL}) TO STDOUT", f"COPY ({ALL}) TO STDOUT (ENCODING 'win1252')",
        [framed(b"Q", b"INSERT INTO t VALUES (6, '\xa4')\0")],
        [parse("INSERT INTO t VALUES (7, $1) RETURNING v"), bind(b"\xa4", results=(1,)), execute(), SYNC],
        "SET NAMES 'latin1'", "SELECT v FROM t WHERE id = 5", "SET client_encoding = win1252",
        [parse("SELECT $1::text"), bind(b"\x81"), SYNC], "RESET client_encoding",
    ],
    "lengths and precisions": ["SELECT n, c, 1.5::numeric(4, 2), '{a}'::char(3)[], '1:02'::time(1) FROM kids"],
    "PREPARE": [
        "PREPARE p (int, text) AS INSERT INTO t VALUES ($1, $2)", "PREPARE p AS SELECT 1", "EXECUTE p (007, 'it''s')",
        "EXECUTE p (8, NULL)", "EXECUTE p (1)", "DEALLOCATE p", "EXECUTE p", "PREPARE q AS SELECT nothing",
    ],
    "the views of a session": [
        "BEGIN", f"DECLARE c NO SCROLL CURSOR FOR {ALL}", f"DECLARE h NO SCROLL CURSOR WITH HOLD FOR {ALL}", CURSORS,
        "COMMIT", CURSORS, "PREPARE p (int) AS SELECT $1, $2::text", [parse("SELECT $1", "s", 20), SYNC],
        "SELECT name, parameter_types::text, from_sql FROM pg_prepared_statements ORDER BY prepare_time",
        [parse("SELECT 1 FROM pg_catalog.pg_cursors WHERE name = $1"), bind(b"h"), execute(), SYNC], "DISCARD ALL",
        "SELECT 'pg_catalog.pg_cursors', count(*) FROM pg_catalog . pg_cursors",
    ],
    "a pipeline is atomic": [
        [parse("INSERT INTO t VALUES ($1)"), bind(b"7"), execute(), bind(b"1"), execute(), bind(b"8"), execute(), SYNC],
        [bind(b"7"), execute(), FLUSH, bind(b"8"), execute(), SYNC],
    ],
    "descriptions": [
        [parse("SELECT v FROM t WHERE id = $1 AND v <> $2", "s", 20), describe("S", "s"), SYNC],
        [bind(b"1", b"x", statement="s"), describe("P"), SYNC], [parse("SELECT 1", "s"), SYNC],
        [parse(ADD), describe("S"), bind(), describe("P"), execute(), SYNC], [parse("SELECT nothing", "n"), SYNC],
        [describe("S", "n"), SYNC], [bind(b"1", statement="s"), SYNC], [framed(b"C", b"S" + strings("s")), SYNC],
    ],
    "a portal is suspended": [
        "BEGIN", [parse(ALL), bind(portal="p"), execute("p", 2), SYNC], "DELETE FROM t", [execute("p", 2), SYNC],
        "ROLLBACK", [execute("p"), SYNC],
    ],
    "a failed Parse drops the unnamed statement": [
        [parse("DELETE FROM t"), SYNC], [parse("SELECT 1; SELECT 2"), SYNC], [bind(), execute(), SYNC],
    ],
    "rows that cannot be sent are not written": [[parse(f"{ADD} RETURNING id"), bind(results=(7,)), execute(), SYNC]],
    "bad parameters": [
        [parse("SELECT $1::int"), bind(b"x"), execute(), SYNC], [parse("SELECT $1::text"), bind(b"\xff"), SYNC],
        [parse("SELECT $1::time"), bind(b"24:00:01"), execute(), SYNC], "SELECT $1",
    ],
    "COPY out": [f"COPY ({ALL}) TO STDOUT", f"COPY ({ALL}) TO STDOUT (FORMAT csv, HEADER, NULL 'a')"],
}  # fmt: skip
COPIES = [
    ("t", "", b"4\ta\\tb\\\\N\\101\\x41\n5\t\\N\n\\.\n"),
    ("t", "", b"4\tno end"),
    ("t", "", b"4\n"),
    ("t", "", b"4\ta\nno number\n"),
    ("t", "", b"no number\ta\n5\tb\tc\n"),
    ("t", "", b"4\ta\tb\n"),
    ("t", "", b"4\ta\n1\tduplicate\n"),
    ("t", "", b"4\ta\r\n5\tb\r\n"),
    ("t", "", b"4\ta\n5\tb\rc\n"),
    ("t (v, id)", "WITH DELIMITER AS '|' NULL AS ''", b"|4\nx\\||5\n"),
    ("t", "CSV HEADER", b'id,v\n4,""\n5,\n6,"a,""b""\nc"\n7,x"y,"z\n'),
    ("t", "(ENCODING 'latin9')", b"4\t\xa4\n"),
    ("t", "(FORMAT csv, ENCODING 'win1252')", b"4,\x81\n"),
    ("t", "(FORMAT csv)", b'4,"never ends\n'),
    ("t", "(FORMAT csv)", b'4,"\n'),
    ("t", "(FORMAT binary)", b"PGCOPY\n\xff\r\n\0" + bytes(8) + b"\0\2\0\0\0\4\0\0\0\7\xff\xff\xff\xff\xff\xff"),
    ("t", "(FORMAT binary)", b"PGCOPY\n\xff\r\n\0" + bytes(8) + b"\xff\xffmore"),
    ("kids (id, c)", "", b"1\tabcdef\n"),
    ("kids (id, n)", "", b"1\tabcdef\n"),
    ("kids (id, t)", "", b"1\t77\n"),
]
VALUES = {
    "bool": ["t", "f"], "int2": ["-32768"], "int4": ["7"], "int8": ["-9223372036854775808"], "oid": ["4000000000"],
    "float4": ["1.1", "1e+06", "123456", "NaN", "-Infinity"], "float8": ["0.1", "1e+15", "-0", "NaN"],
    "numeric": ["0", "0.00", "-12345.678", "10000", "0.00001", "1e30", "NaN", "100000000.10"],
    "text": ["", "gr\u00fc\u00df"], "varchar": ["a"], "bytea": ["\\x", "\\x00ff"], "name": ["a"],
    "uuid": ["0197a0b1-0000-7000-8000-0000000000ff"], "date": ["2000-01-01", "0001-01-01", "infinity"],
    "time": ["24:00:00", "01:02:03.5"], "timetz": ["01:02:03+05:30", "01:02:03-08"],
    "timestamp": ["1999-12-31 23:59:59.25", "-infinity"], "timestamptz": ["2020-01-02 03:04:05+02", "2020-01-02"],
    "interval": ["0", "1 year -2 mons +3 days -04:05:06.5", "-1 day", "100:00:00"],
    "json": ['{"a":  1.50}', "null"], "jsonb": ['{"a": [1.50, null]}', '"x"'], "inet": ["10.0.0.1", "::1/64"],
    "cidr": ["10.0.0.0/8"], "macaddr": ["08:00:2b:01:02:03"], "int4range": ["empty", "[1,5)", "(,5)"],
    "tstzrange": ["[2020-01-01,2021-01-01]"], "int4multirange": ["{}", "{(,1),[3,5),[7,)}"],
    "tstzmultirange": ["{[2020-01-01,2021-01-01],(2022-01-01,infinity)}"],
    "int4[]": ["{}", "{1,NULL}", "{{1,2},{3,4}}", "[0:1]={1,2}", "{ 1, null}"],
    "text[]": ['{"a b","\\"","NULL",""}'], "numeric[]": ["{1.50}"], "timestamptz[]": ['{"2020-01-02 03:04:05+00"}'],
}  # fmt: skip


@pytest.fixture(scope="module")
def tables(server: SqlServer, database: str) -> None:
    for each in (server.connect(), psycopg.connect(database, autocommit=True)):
        with each:
            each.execute(TABLES)
            each.execute(f"CREATE TABLE every (id int PRIMARY KEY, {', '.join(f'{_column(x)} {x}' for x in VALUES)})")


@pytest.fixture
def both(connection: psycopg.Connection[Any], database: str, tables: None) -> Iterator[ConnectionPair]:
    with psycopg.connect(database, autocommit=True) as reference:
        for each in (connection, reference):
            each.execute(ROWS)
        yield connection, reference


def _without_binding(responses: list[str]) -> list[str]:
    """The store sees a parameter only when the statement runs, so it reports a wrong one after BindComplete."""
    return [each for each, after in pairwise([*responses, ""]) if (each, after[:4]) != ("2", "E 22")]


def _column(type: str) -> str:
    return f"c_{type.replace('[]', 's')}"


@pytest.mark.parametrize("name", SCRIPTS)
def test_the_answers_and_the_rows_are_those_of_postgresql(both: ConnectionPair, name: str) -> None:
    with closing(RawConnection(both[0])) as ours, closing(RawConnection(both[1])) as theirs:
        for step in [*SCRIPTS[name], ALL]:
            messages = [query(step)] if isinstance(step, str) else step
            assert _without_binding(ours.send(*messages)) == _without_binding(theirs.send(*messages)), step


@pytest.mark.parametrize(("target", "options", "data"), COPIES)
def test_copy_reads_or_refuses_what_postgresql_does(
    both: ConnectionPair, target: str, options: str, data: bytes
) -> None:
    def outcome(connection: psycopg.Connection[Any]) -> tuple[Any, ...]:
        try:
            with connection.cursor() as cursor:
                with cursor.copy(f"COPY {target} FROM STDIN {options}") as copy:
                    copy.write(data)
                reported = cursor.rowcount
        except psycopg.Error as error:
            reported = error.sqlstate
        return reported, connection.execute(ALL).fetchall(), connection.execute("TABLE kids").fetchall()

    assert outcome(both[0]) == outcome(both[1])


@pytest.mark.parametrize("type", sampled(VALUES, 3))
def test_values_have_postgresqls_text_and_binary_form(both: ConnectionPair, type: str) -> None:
    def value(
        connection: psycopg.Connection[Any], sql: str, param: bytes | None, in_format: int, out_format: int
    ) -> Any:
        params, formats = ([param], [in_format]) if param is not None else ([], [])
        result = connection.pgconn.exec_params(sql.encode(), params, param_formats=formats, result_format=out_format)
        assert result.status == pq.ExecStatus.TUPLES_OK, result.error_message
        return result.get_value(0, 0), result.ftype(0)

    ours, theirs = both
    write = f"INSERT INTO every (id, {_column(type)}) VALUES (1, $1) RETURNING {_column(type)}"
    for text in VALUES[type]:
        forms = [value(theirs, f"SELECT $1::{type}", text.encode(), 0, out_format) for out_format in (0, 1)]
        for in_format, param in enumerate((text.encode(), forms[1][0])):
            ours.execute("DELETE FROM every")
            assert value(ours, write, param, in_format, 0) == forms[0]
            for out_format, form in enumerate(forms):
                assert value(ours, f"SELECT {_column(type)} FROM every", None, 0, out_format) == form
                assert (
                    value(ours, f"SELECT $1::{type} FROM generate_series(1, 1)", param, in_format, out_format) == form
                )


def test_a_text_parameter_of_bytea_is_read_as_in_postgresql(both: ConnectionPair) -> None:
    def outcome(connection: psycopg.Connection[Any], text: str) -> bytes | None:
        result = connection.pgconn.exec_params(b"SELECT $1::bytea", [text.encode()])
        return result.error_field(pq.DiagnosticField.SQLSTATE) or result.get_value(0, 0)

    for text in (r"a\\b\001\377é", r"\400", "a\\", r"\x0", r"\xzz", r"\x 0a 0B"):
        assert outcome(both[0], text) == outcome(both[1], text), text


def test_a_write_is_undone_if_the_encoding_cannot_show_its_result(both: ConnectionPair) -> None:
    for connection in both:
        connection.execute("SET client_encoding = latin1")
        for params in (None, [0x20AC]):
            with pytest.raises(psycopg.errors.UntranslatableCharacter):
                connection.execute(f"UPDATE t SET v = chr({'%s' if params else 0x20AC}) RETURNING v", params)
        assert connection.execute(ALL).fetchall() == [(1, "a"), (2, "b"), (3, None)]


def test_the_name_of_a_column_that_the_encoding_cannot_show_is_an_error(both: ConnectionPair) -> None:
    for connection in both:
        connection.execute("SET client_encoding = latin1")
        for params in (None, [1]):
            sql = f'DELETE FROM t WHERE id = {"%s" if params else 1} RETURNING id AS U&"\\20AC"'
            with pytest.raises(psycopg.errors.UntranslatableCharacter):
                connection.execute(sql, params)
        assert connection.execute(ALL).fetchall() == [(1, "a"), (2, "b"), (3, None)]


def test_a_notification_that_the_encoding_cannot_show_ends_its_listener(both: ConnectionPair) -> None:
    for sender in both:
        with psycopg.connect(sender.info.dsn, password=sender.info.password, autocommit=True) as listener:
            listener.execute("SET client_encoding = latin1; LISTEN news")
            notices = list[tuple[str | None, str | None]]()
            listener.add_notice_handler(lambda notice, to=notices: to.append((notice.severity, notice.sqlstate)))
            sender.execute("SELECT pg_notify('news', chr(233)), pg_notify('news', chr(8364))")
            payloads = list[str]()
            with pytest.raises(psycopg.OperationalError):
                payloads.extend(each.payload for each in listener.notifies(timeout=TIMEOUT_S, stop_after=2))
            assert (payloads, notices) == (["\u00e9"], [("FATAL", "22P05")])


def test_computed_times_beyond_the_stored_years_have_a_binary_form(both: ConnectionPair) -> None:
    sql = b"SELECT make_date(-44, 3, 15), make_date(20000, 2, 29)::timestamp, make_date(-1, 1, 1)::timestamptz"
    ours, theirs = (each.pgconn.exec_params(sql, [], result_format=1) for each in both)
    assert [ours.get_value(0, at) for at in range(3)] == [theirs.get_value(0, at) for at in range(3)]


def test_an_unlogged_table_is_an_ordinary_one(connection: psycopg.Connection[Any]) -> None:
    connection.execute("CREATE UNLOGGED TABLE scratch (id int PRIMARY KEY)")
    assert connection.execute("SELECT relpersistence FROM pg_class WHERE relname = 'scratch'").fetchall() == [("p",)]


def test_an_error_has_postgresqls_fields(both: ConnectionPair) -> None:
    def fields(connection: psycopg.Connection[Any], sql: str, params: list[int] | None) -> tuple[Any, ...]:
        with pytest.raises(psycopg.Error) as caught:
            connection.execute(sql, params)
        found = caught.value.diag
        return found.sqlstate, found.message_primary, found.message_hint, found.statement_position, found.severity

    for sql, params in [
        ("SELECT 1; SELECT vv FROM t", None),
        ("SELECT %s + %s, vv FROM t", [1, 2]),
        ("COMMIT x", None),
    ]:
        assert fields(both[0], sql, params) == fields(both[1], sql, params)
