"""Runs the same statements in several time zones and styles on the SQL server and on PostgreSQL, to compare them."""

from __future__ import annotations

from datetime import timedelta
from itertools import product
from typing import Any

import psycopg
import pytest

from tests.support.sql_server import SqlServer
from tests.support.tiers import long, sampled

ZONES = ["'Europe/Berlin'", "'america/st_johns'", "'Australia/Lord_Howe'", "-3.5", "2", "'GMT+02:00'", "'UTC'"]
# Berlin's clocks skip the second of these times, and repeat the fourth.
TIMES = [
    "2024-03-30 02:30", "2024-03-31 02:30", "2024-10-26 02:30", "2024-10-27 02:30", "2024-10-27 00:30+00",
    "1880-01-01 12:00:00+00:53:28", "2100-07-01 23:59:59.5", "2024-06-01", "infinity",
]  # fmt: skip
CREATE = """CREATE TABLE zoned (id int PRIMARY KEY, at timestamptz, local timestamp, day date, ats timestamptz[],
    since timestamptz DEFAULT '2020-02-02 02:02')"""
PUSHED_DOWN = """at, at::text, at::date, at::timestamp, local::timestamptz, day::timestamptz, date_trunc('day', at),
    since, at + interval '1 day', at - interval '1 day -3 hours', at + interval '24 hours'"""
GATHERED = "ats, date_trunc('hour', at), to_char(at, 'HH24 OF'), at > local, at > day, to_json(at)::text"
CHANGES = [
    "UPDATE zoned SET local = at + interval '1 month', ats = ats || at WHERE id % 2 = 0",
    "INSERT INTO zoned (id, at) VALUES (1, '2024-05-05 05:05') ON CONFLICT (id) DO UPDATE SET at = excluded.at",
    "DELETE FROM zoned WHERE at::date = '2024-06-01'",
    "ALTER TABLE zoned ADD added timestamptz DEFAULT timestamp '2021-01-01', ALTER local TYPE timestamptz",
]
STYLES = [
    ("SQL, DMY", "sql_standard"),
    ("German", "iso_8601"),
    ("Postgres", "postgres_verbose"),
    ("DMY", "postgres"),
]
STYLED = [
    "CREATE DOMAIN due AS date DEFAULT '2024-12-25'",
    "CREATE DOMAIN stamp AS timestamptz DEFAULT '2024-02-03 00:00+00'",
    "CREATE DOMAIN delay AS interval DEFAULT '-1 day -2 hours'",
    'CREATE TYPE "DAY" AS (day date)',
    """CREATE TABLE styled (id int PRIMARY KEY, day date DEFAULT '01/02/2024' CHECK (day <> '11/12/2024'), days date[],
        at timestamptz, span interval DEFAULT '-1 2:03:04', during daterange, note text, due due, stamp stamp,
        delay delay, whole "DAY" DEFAULT '(2024-02-03)')""",
    "INSERT INTO styled (id) VALUES (1) RETURNING *",
    """INSERT INTO styled VALUES (2, '12/11/2024', '{03/04/2024}', '05/06/2024 07:08', '1 year -2 days',
        '[01/02/2024,03/04/2024)') RETURNING *""",
    "UPDATE styled SET note = at::text WHERE day = '12/11/2024'",
    "UPDATE styled SET note = concat(note, day, span, during), days = days || day",
    "ALTER TABLE styled ADD added date DEFAULT '07/08/2024', ADD shown text DEFAULT date '07/08/2024'::text",
    "SELECT * FROM styled ORDER BY id",
    "SELECT whole FROM styled WHERE id = 2",
    "SELECT at::text, day::text FROM styled WHERE id = 2",
]


@pytest.mark.parametrize("zone", [each if each == "'Europe/Berlin'" else long(each) for each in ZONES])
def test_times_are_read_computed_and_shown_in_the_sessions_zone(connection, database: str, zone: str) -> None:
    def rows(connection: psycopg.Connection[Any], sql: str) -> list[list[bytes | None]]:
        results = [connection.pgconn.exec_params(sql.encode(), [], result_format=format) for format in (0, 1)]
        assert not results[0].error_message
        return [[it.get_value(row, at) for at in range(it.nfields)] for it in results for row in range(it.ntuples)]

    def responses(connection: psycopg.Connection[Any]) -> list[Any]:
        for sql in (f"SET TIME ZONE {zone}", "DROP TABLE IF EXISTS zoned", CREATE):
            connection.execute(sql)
        for id, time in enumerate(TIMES):
            connection.execute("INSERT INTO zoned VALUES (%s, %s, %s, %s)", [id, time, time, time])
            connection.execute("UPDATE zoned SET ats = %s WHERE id = %s", [f'{{"{time}"}}', id])
        found = [connection.info.parameter_status("TimeZone")]
        found += [rows(connection, f"SELECT {each} FROM zoned ORDER BY id") for each in (PUSHED_DOWN, GATHERED)]
        for change in CHANGES:
            connection.execute(change)
            found.append(rows(connection, "SELECT * FROM zoned ORDER BY id"))
        connection.execute("SET TIME ZONE 'UTC'")
        return [*found, rows(connection, "SELECT * FROM zoned ORDER BY id")]

    with psycopg.connect(database, autocommit=True) as reference:
        assert responses(connection) == responses(reference)


@pytest.mark.parametrize("style", sampled(STYLES, len(STYLES)), ids=str)
def test_times_are_read_and_shown_in_the_sessions_style(connection, database: str, style: tuple[str, str]) -> None:
    dates, intervals = style

    def rows(connection: psycopg.Connection[Any], sql: str) -> list[list[bytes | None]]:
        result = connection.pgconn.exec_(sql.encode())
        assert not result.error_message
        return [[result.get_value(row, at) for at in range(result.nfields)] for row in range(result.ntuples)]

    def responses(connection: psycopg.Connection[Any]) -> list[Any]:
        connection.execute('DROP TABLE IF EXISTS styled; DROP TYPE IF EXISTS due, stamp, delay, "DAY"')
        connection.execute(f"SET DateStyle = {dates}; SET IntervalStyle = {intervals}; SET TIME ZONE 'Asia/Tokyo'")
        found = [connection.info.parameter_status(name) for name in ("DateStyle", "IntervalStyle")]
        found += [rows(connection, sql) for sql in STYLED]
        connection.execute("INSERT INTO styled (id, day, span) VALUES (9, %s, %s)", ["2024-03-04", "-1 2:03:04"])
        connection.execute("RESET ALL; SET TIME ZONE 'UTC'")
        rows(connection, "INSERT INTO styled (id) VALUES (10)")
        return [*found, rows(connection, "SELECT * FROM styled ORDER BY id")]

    with psycopg.connect(database, autocommit=True) as reference:
        assert responses(connection) == responses(reference)


@pytest.mark.parametrize("order", ["DMY", "MDY", "YMD"])
def test_a_date_in_a_parameter_follows_the_style(connection, database: str, order: str) -> None:
    dates = ["03.04.2026", "3/4/26", "03-04-05", "1.2.69", "70.01.02", "1/2/70", "13/04/2026", "2026/4/3", "1.2.345"]
    texts = [*dates, "31.02.2026", "1.2.00", "1.2.0000", "1.2.03 BC", " 03.04.2026 23:30 ", "3/4/26 23:30:15.5-02"]

    def responses(connection: psycopg.Connection[Any]) -> list[Any]:
        connection.execute(f"SET DateStyle = 'ISO, {order}'; SET timezone = 'Europe/Berlin'")
        found = []
        for text in texts:
            try:
                sql = "SELECT concat_ws(', ', %s::date, %s::timestamp, %s::timestamptz, %s::date[])"
                found.append(connection.execute(sql, [text, text, text, f'{{"{text}"}}']).fetchone())
            except psycopg.DataError, psycopg.NotSupportedError:
                found.append(f"{text} is refused")
        connection.execute("CREATE TEMP TABLE kept AS SELECT %s::timestamptz AS at", ["03.04.05"])
        return [*found, connection.execute("SELECT at::text FROM kept").fetchone()]

    with psycopg.connect(database, autocommit=True) as reference:
        expected = responses(reference)
    # The store has no years before Christ.
    expected[texts.index("1.2.03 BC")] = "1.2.03 BC is refused"
    assert responses(connection) == expected


def test_a_missing_locale_is_refused_when_it_is_set(connection: psycopg.Connection[Any]) -> None:
    with pytest.raises(psycopg.errors.InvalidParameterValue, match="lc_time"):
        connection.execute("SET lc_time = 'xx_XX.UTF-8'")
    connection.execute("SET lc_numeric = 'C.UTF-8'")
    shown = "SELECT current_setting('lc_time'), current_setting('lc_numeric')"
    assert connection.execute(shown).fetchone() == ("C", "C.UTF-8")


def test_what_cannot_follow_a_style_is_refused(connection: psycopg.Connection[Any]) -> None:
    connection.execute("CREATE TABLE jobs (id int PRIMARY KEY, day date)")
    connection.execute("INSERT INTO jobs VALUES (1, '2024-03-04'); SET DateStyle = 'SQL, DMY'")
    assert connection.execute("SELECT day FROM jobs FOR UPDATE SKIP LOCKED").pgresult.get_value(0, 0) == b"04/03/2024"
    with pytest.raises(psycopg.errors.FeatureNotSupported, match="RESET DateStyle"):
        connection.execute("UPDATE jobs SET day = day + 1 RETURNING day", binary=True)
    with pytest.raises(psycopg.errors.FeatureNotSupported, match="ISO 8601"):
        connection.execute("UPDATE jobs SET day = %s", ["5 March 2024"])
    assert connection.execute("SELECT id FROM jobs WHERE day = '4/3/2024' FOR UPDATE SKIP LOCKED").fetchall() == [(1,)]


@pytest.mark.smoke
def test_the_shards_compute_with_the_zone_themselves(server: SqlServer) -> None:
    with server.connect(options="-c timezone=Asia/Tokyo") as connection:
        connection.execute(CREATE.replace("zoned", "pushed"))
        pushed_down, gathered = (
            connection.execute(f"EXPLAIN SELECT {each} FROM pushed").fetchall() for each in (PUSHED_DOWN, "ats")
        )
        assert ("PostgreSQL" in str(pushed_down), "PostgreSQL" in str(gathered)) == (False, True)
        sources = ("", "FROM generate_series(1, 1)")
        first, second = (connection.execute(f"SELECT now() {source}").fetchone()[0] for source in sources)
        assert timedelta() <= second - first < timedelta(minutes=30)
        assert str(second.tzinfo) == "Asia/Tokyo"


def test_a_row_passes_its_checks_in_the_zone_of_its_writer(server: SqlServer) -> None:
    with server.connect(options="-c timezone=Asia/Tokyo") as connection:
        connection.execute("CREATE TABLE dated (id int PRIMARY KEY, at timestamptz, day date, CHECK (at::date = day))")
        connection.execute("CREATE DOMAIN late AS timestamptz CHECK (extract(hour FROM VALUE) >= 9)")
        connection.execute("CREATE TABLE lately (id int PRIMARY KEY, at late)")
        connection.execute("INSERT INTO dated VALUES (0, '2024-01-02 01:00', '2024-01-02')")
        connection.execute("INSERT INTO lately VALUES (0, '2024-01-02 10:00')")
        connection.execute("ALTER TABLE dated ADD CHECK (extract(hour FROM at) = 1)")
        with pytest.raises(psycopg.errors.CheckViolation):
            connection.execute("INSERT INTO dated VALUES (1, '2024-01-02 01:00', '2024-01-01')")
        connection.execute("SET TIME ZONE 'UTC'")
        with pytest.raises(psycopg.errors.CheckViolation):
            connection.execute("UPDATE dated SET day = day")
        assert connection.execute("DELETE FROM dated USING lately").rowcount == 1


@pytest.mark.parametrize("zone", ["Mars/Olympus", "../../etc/passwd", "Europe", "99", "", "UTC'; --"])
def test_an_unknown_zone_is_refused(connection: psycopg.Connection[Any], zone: str) -> None:
    with pytest.raises(psycopg.errors.InvalidParameterValue):
        connection.execute("SELECT set_config('timezone', %s, false)", [zone])


def test_a_local_time_may_lie_outside_the_years_that_can_be_stored(connection, database: str) -> None:
    def texts(connection: psycopg.Connection[Any]) -> list[bytes | None]:
        connection.execute("CREATE TABLE edges (at timestamptz PRIMARY KEY)")
        connection.execute("INSERT INTO edges VALUES ('0001-01-01 00:00+00'), ('9999-12-31 23:59:59.5+00')")
        found = []
        for zone, format in product(["Europe/Berlin", "America/New_York"], [0, 1]):
            connection.execute(f"SET TIME ZONE '{zone}'")
            result = connection.pgconn.exec_params(
                b"SELECT at, at::text t FROM edges ORDER BY 1", [], None, None, format
            )
            assert not result.error_message
            found += [result.get_value(row, at) for row, at in product([0, 1], repeat=2)]
        return found

    with psycopg.connect(database, autocommit=True) as reference:
        assert texts(connection) == texts(reference)
