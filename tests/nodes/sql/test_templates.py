"""Texts that differ only in their literals share a plan, and still get PostgreSQL's answers and errors."""

from __future__ import annotations

import random
import re
from collections.abc import Callable, Sequence
from typing import Any

import pytest
from psycopg.pq import DiagnosticField

from nodes.sql.literals import MAX_ELEMENTS, SplitText
from nodes.sql.values.types import NATIVE
from tests.nodes.sql.differential import DatabasePair, gathered
from tests.nodes.sql.expressions import Generator
from tests.support.tiers import long
from tests.support.waiting import TIMEOUT_MS
from txstore.errors import StoreError
from txstore.protocol.requests import Reply, Request, Statement, TimeSettings

SCHEMA = """CREATE TABLE t (id bigint PRIMARY KEY, a int, s varchar(5), n numeric(5, 2), d float8, u uuid, b bytea,
        at timestamptz, day date, j jsonb, "é1" smallint);
    CREATE TABLE jobs (id int PRIMARY KEY, t_id bigint REFERENCES t, state text, name text UNIQUE, rank int);
    CREATE TABLE history (delta int, at timestamp);
    CREATE TABLE prices (price numeric PRIMARY KEY);
    CREATE TABLE visits (id serial PRIMARY KEY, t_id bigint REFERENCES t, s varchar(5), ip inet, tags text[], j jsonb,
        ok bool, took interval);
    CREATE FUNCTION job_count(bigint) RETURNS bigint STABLE RETURN (SELECT count(*) FROM jobs WHERE t_id = $1);
    CREATE INDEX ON jobs (t_id);
    CREATE INDEX ON jobs (rank) WHERE state = 'new';
    CREATE INDEX ON jobs ((name || 'y'));
    INSERT INTO t SELECT i, i % 3, 's' || i, i / 2.0, i / 2.0 FROM generate_series(1, 9) AS i;
    INSERT INTO jobs SELECT i, i, 'new', 'job ' || i, i FROM generate_series(1, 9) AS i"""
ROUNDS = 80
TYPES = NATIVE | {869: "INET", 1186: "INTERVAL", 3802: "JSONB"}
UUID = "0123456789abcdef0123456789abcde"
INTERVALS = "'0:00:01'|'1 day 2:03:04.000500'|'-1 day 23:59:59.999999'|'-3 days 0:00:00'|'0:00:00'|'30 days'"

# Each case has a text, the values that share one plan, and other values. `|` separates them.
CASES = [
    ("SELECT a FROM t WHERE id = @ LIMIT 21", "1|2|007|2147483647", "-1|2147483648|1.0|1e0|0x2|1_0|1a|'2'|'x'|NULL"),
    ("SELECT a + @ FROM t WHERE id = 1", "1|2|2147483647", "2147483648|9223372036854775808|1.50|-2147483648"),
    ("SELECT a * @ FROM t WHERE id = 2", "-1|-2147483648", "-2147483649|-0|- 1|-(1)|-1::int2|-2::int2"),
    ("SELECT a-@, a / @ FROM t WHERE id = 2", "1|2|0", "-1"),
    ("""SELECT "é1" FROM t WHERE s = @ -- it's 1""", "'s1'|'s2'|'a''b'|'too long'|''|'$1 \\'", "'s'\n'1'|'s'\n'2'|'s"),
    ("SELECT id FROM t WHERE upper(s::text) LIKE upper(@) ORDER BY 1", "'s1%'|'_2'|E'\\\\s3'", "E'\\x73%'"),
    ("SELECT id FROM t WHERE s IN (@, 's9') AND id BETWEEN 1 AND 8", "'s1'|'s2'", "1"),
    ("SELECT id FROM t WHERE d > @ AND n <> @ ORDER BY id", "1.5|2.25", "2|3|'NaN'"),
    ("SELECT d * @ FROM t WHERE id = 1", "-1.5|-2.5", "-0.0"),
    ("SELECT id FROM t ORDER BY id LIMIT @ OFFSET @", "1|2|0", "-1|-2|1.5"),
    ("SELECT a + 1, count(*) FROM t WHERE id > @ GROUP BY a + 1 HAVING count(*) < @ ORDER BY 1", "2|3|4", ""),
    ("SELECT 1 AS a FROM jobs WHERE name = @ LIMIT 1", "'job 1'|'none'|'pg_class'", ""),
    ("SELECT s, name FROM jobs JOIN t ON t.id = t_id WHERE t_id = @ ORDER BY rank DESC LIMIT 10", "1|2|99", ""),
    ("SELECT id FROM t WHERE EXISTS (SELECT 1 FROM jobs WHERE t_id = t.id AND rank = @ LIMIT 1)", "1|2", ""),
    ("UPDATE t SET s = @ WHERE id = 99", "'a'|'b       '", "'too long'"),
    ("UPDATE t SET n = @ WHERE id = 9 RETURNING n", "1.005|2.5", "1000.0|7|8|1000|'1'|'x'"),
    ('UPDATE t SET "é1" = @ WHERE id = 99', "1|32767", "32768"),
    ("UPDATE t SET u = @::uuid WHERE id = 9 RETURNING u", f"'{UUID}0'|'{UUID}F'", f"'{UUID}'|'{{{UUID}1}}'"),
    ("UPDATE t SET b = @::bytea WHERE id = 9 RETURNING b", "'\\x00ff'|'\\x'", "'\\x0'|'a'"),
    ("UPDATE t SET day = @ WHERE id = 9 RETURNING day", "'2024-02-29'|'1999-01-02'", "'2023-02-29'|'Jan 8 1999'"),
    (
        "UPDATE t SET at = @::timestamptz WHERE id = 9 RETURNING at",
        "'2024-01-02 03:04:05.678901+00:00'|'2024-01-02T03:04:05-08:30'|'2024-01-02'",
        "'2024-01-02 03:04:05+16:00'|'2024-13-01'|'epoch'",
    ),
    (
        "SELECT at + @::interval, day - @::interval FROM t WHERE id = 9",
        f"{INTERVALS}|'2 days 3.000004 seconds'",
        "'1 month'|'25:00:00'|'-1:00:00'|'1 day -1:00:00'|'0:60:00'|'1 days 86400.000000 seconds'|'x'|''|'1:00'",
    ),
    ("SELECT id FROM t WHERE at < now() - @::interval AND id > 8", "'1:00:00'|'99999 days 0:00:00'", ""),
    ("SELECT t.at - @::interval FROM jobs JOIN t ON t.id = t_id WHERE name = 'job 9'", INTERVALS, ""),
    ("UPDATE t SET at = at + @::interval WHERE id = 9 RETURNING at", "'1:00:00'|'-1 day 0:00:00.5'", ""),
    ("INSERT INTO visits (took) VALUES (@::interval) RETURNING took", INTERVALS, "'1 year'|'x'"),
    ("SELECT at + interval '1 day', at + '1:00:00.6'::interval(0) FROM t WHERE id = @", "8|9", ""),
    (
        "UPDATE t SET j = @::jsonb WHERE id = 9 RETURNING j",
        """'{}'|'{"b":1.0, "a":"\\u00e9"}'""",
        """'{'|'NaN'|'"\\u0000"'|'"\\ud800"'|'[1e-99999]'|'01'|'"\t"'""",
    ),
    ("UPDATE t SET a = (CASE WHEN id = 9 THEN @ ELSE NULL END)::int WHERE id IN (9) RETURNING a", "1|2", ""),
    ("INSERT INTO history (at, delta) VALUES (CURRENT_TIMESTAMP, @) RETURNING delta", "-1|-2", "-2147483649"),
    ("INSERT INTO prices VALUES (@), (1@) RETURNING *", "1|2", ""),
    ("INSERT INTO jobs VALUES (2@, @, 'old', 'n@', 0) RETURNING *", "1|2|77", ""),
    ("INSERT INTO t (id) VALUES (9) ON CONFLICT (id) DO UPDATE SET a = @ RETURNING a", "1|2", ""),
    (
        "INSERT INTO visits (t_id, s) SELECT * FROM UNNEST((@::int2[])::bigint[], '{a,b}'::varchar[]) RETURNING t_id",
        """'{1,2}'|'{3,NULL}'|'{"4"}'|'{1,2,3}'|'{}'|'{1,99}'""",
        "'{1,x}'|'{1,32768}'|'{1, 2}'|'{{1},{2}}'|'[2:3]={1,2}'|'{1,null}'|'{1,}'|'{1}x'|NULL",
    ),
    (
        "INSERT INTO visits (t_id, s) SELECT * FROM UNNEST('{1,2}'::int[], @::text[]) RETURNING s",
        """'{a,"b c"}'|'{"NULL",NULL}'|'{"","{,}"}'|E'{"\\\\"","\\\\\\\\"}'|'{a,"too long"}'|'{é,"it''s  "}'""",
        """'{a b, c}'|'{a,"b}'|'{a\\,b,c}'""",
    ),
    ("INSERT INTO visits (j) SELECT * FROM UNNEST(@::jsonb[]) RETURNING j", """'{1,"[1, 2]"}'|'{NULL}'""", "'{x}'"),
    (
        "INSERT INTO visits (j, s) SELECT * FROM UNNEST((@::jsonb[])::jsonb[], '{a,b}'::text[]) RETURNING j",
        r"""'{"{\"bb\":1,\"c\":[]}",NULL}'|'{"null","\"NULL\""}'|'{1e2,1.50}'|'{1}'""",
        """'{null,1}'|'{{1},{2}}'|'{1,""}'""",
    ),
    ("INSERT INTO visits (ip) SELECT * FROM UNNEST(@::inet[]) RETURNING ip", "'{::ffff:1:2,NULL}'|'{::1}'", "'{x}'"),
    (
        "INSERT INTO visits (took) SELECT * FROM UNNEST(@::interval[]) RETURNING took",
        """'{0:00:01,NULL}'|'{"-1 day 1:00:00"}'""",
        """'{"1 month"}'|'{x}'""",
    ),
    ("INSERT INTO visits (t_id) SELECT * FROM UNNEST(@::bigint[]::int2[]) RETURNING t_id", "'{1}'", "'{32768}'"),
    ("INSERT INTO visits (tags) VALUES (@::text[]) RETURNING tags::text", """'{a}'|'{"b c",NULL}'|'{}'""", "'a'"),
    (
        "INSERT INTO visits (ip) VALUES (@::inet) RETURNING ip",
        "'10.0.0.1'|'2001:db8::1'|'::1'|'::ffff:102:304'|'10.0.0.2/32'",
        "'10.0.0.256'|'10.0.0.0/8'|'fe80::1%eth0'|'010.0.0.1'|'::102:304'",
    ),
    (
        "UPDATE t SET d = @, n = @ WHERE id = 9 RETURNING d, n",
        "1e-09|1.5e+02|2.5|5e-03",
        "1.e-01|1e+16|-1e-09|-0e-01|1e-400|1e+999|1e+1x|1e+ 1",
    ),
    ("SELECT n * @ FROM t WHERE id = 2", "1e-09|1.50e+01|1e+20|0e+05", ""),
    ("INSERT INTO visits (tags, s) VALUES ('{}'::text[], @) RETURNING s", "'a'|'b'", "'too long'"),
    ("INSERT INTO visits (ok) SELECT * FROM UNNEST(@::bool[]) RETURNING ok", "'{t,f}'|'{NULL}'", "'{yes}'|'{x}'"),
    ("SELECT s FROM visits JOIN jobs USING (t_id) WHERE name = @ AND ok = 't'", "'job 1'|'job 2'", ""),
    ("DELETE FROM prices WHERE price = @", "1|2|3", ""),
    ("SELECT id FROM t WHERE day < date '2000-01-01' AND id = @", "8|9", ""),
    ("SELECT id, -id FROM t WHERE id < 4 ORDER BY @", "1", "2|3"),
    ("SELECT @, n::numeric(4, @) FROM t WHERE id = 3", "1", "0|2"),
    ("SELECT a + @ FROM t WHERE id < 9 GROUP BY a + 1 ORDER BY 1", "1", "2"),
    ("SELECT a + @, count(*) FROM t WHERE id < 9 GROUP BY a + @ HAVING a + @ > 0 ORDER BY a + @", "1|2|7", "-1"),
    ("SELECT DISTINCT ON (a % @) a % @, id FROM t WHERE id < 9 ORDER BY a % @, 2", "2|3|1", "0"),
    ("SELECT a * @ AS x, a * 2 AS y FROM t WHERE id < 9 GROUP BY a * @, a * 2 ORDER BY 1, 2", "3|4", "2|5|2"),
    (
        """SELECT t.id, count(j.id), EXISTS (SELECT 1 AS a FROM jobs WHERE t_id = t.id
            AND (rank > 5 OR t.at > @::timestamptz) LIMIT 1)
        FROM t LEFT JOIN jobs j ON j.t_id = t.id WHERE t.id < 9 GROUP BY t.id ORDER BY 3, 1""",
        "'2027-01-01T10:00:00.000001+00:00'|'1999-01-01 10:00:00+00:00'",
        "'2027-02-30'",
    ),
    ("SELECT sum(CASE WHEN a > 0 THEN @ ELSE @ END) FILTER (WHERE id > @) FROM t WHERE id < 9", "1|2|99", ""),
    ("SELECT CASE a WHEN @ THEN 'x' ELSE s END FROM t WHERE id < 9 ORDER BY id", "1|2|0", "'x'"),
    ("SELECT coalesce(day, @::date), greatest(day, @) FROM t WHERE id = 1", "'2024-01-02'|'1999-12-31'", "'x'"),
    ("SELECT id, @::timestamptz AS sent, 1 AS a FROM t WHERE id = 1", "'2024-01-02'|'1999-12-31 01:02+03'", "'x'"),
    ("SELECT id FROM t WHERE id IN (SELECT id FROM t ORDER BY id LIMIT @ OFFSET @) ORDER BY 1", "1|2|0", "-1"),
    ("SELECT id FROM t JOIN (VALUES (@), (1@)) AS v (id) USING (id) ORDER BY 1", "1|2", "2147483647"),
    ("SELECT id FROM t WHERE id = ANY(@::bigint[]) ORDER BY 1", "'{1,2}'|'{3}'|'{}'|'{4,NULL}'", "'{{1},{2}}'|'{x}'"),
    ("SELECT id FROM t WHERE NOT id = ANY(@::int[]) AND id < 9 ORDER BY 1", "'{1,2}'|'{}'|'{4,NULL}'", ""),
    ("SELECT id FROM t WHERE (a, id) > (@, @) AND id < 9 ORDER BY 1", "1|2", ""),
    ("SELECT id FROM t WHERE to_tsvector('simple', s) @@ to_tsquery('simple', @)", "'s1'|'s2:*'", ""),
    ("SELECT id FROM t WHERE j -> 'b' = @::jsonb OR j ? 'c'", """'1'|'"x"'""", "'{'"),
    ("SELECT md5(s), 10 / @ AS part FROM t WHERE id = 99", "1|2|0", ""),
    ("SELECT id FROM t WHERE id = 1 AND to_tsvector(coalesce(@, '')) @@ to_tsquery(s)", "'s1'|'s2 s3'", ""),
    ("INSERT INTO visits (s, tags) VALUES (@, '{a}'::varchar(3)[]) RETURNING tags::text", "'a'|'b'", ""),
    ("INSERT INTO prices VALUES (1000 + @) RETURNING *", "1|2", "2147483647"),
    ("UPDATE t SET a = 10 / @ + 1 WHERE id = 99", "1|2", "0"),
    ("SELECT * FROM coalesce(@, 2) AS c", "1|3", ""),
    ("SELECT (SELECT max(rank) FROM jobs WHERE t_id = t.id) > @ FROM t WHERE id = 3", "1|5", ""),
    (
        "UPDATE t SET s = (CASE WHEN id = @ THEN 'a@' WHEN id = 1@ THEN 'b' END)::varchar(5) WHERE id IN (@, 1@)",
        "90|91",
        "",
    ),
    ("SELECT DISTINCT a + @ FROM t WHERE id < 9 ORDER BY a + 1", "1", "2"),
    ("SELECT id FROM t WHERE id = 99 AND a = 1 / @", "1", "0"),
    ("SELECT $$ = @ $$, /* ' */ id FROM t WHERE id = @ /* ' */", "1", "2"),
    ("UPDATE t SET j = jsonb_set(j, '{n}', to_jsonb(@::int)) WHERE id = 9 RETURNING j", "1|2", "2147483648"),
    ("SELECT to_char(n, @), format(@, s) FROM t WHERE id = 3", "'9.9'|'%s!'|''", "'%x'|'9.9.9'"),
    ("SELECT id FROM t JOIN (VALUES (@ + 1), (0)) AS v (id) USING (id)", "1", "2|2147483647"),  # the sum finds the row
    ("INSERT INTO history SELECT @, NULL FROM t WHERE id = 1 RETURNING delta", "1|2", "2147483648|'3'|'x'"),
    ("INSERT INTO visits (t_id, s) SELECT id, @ FROM t WHERE id = 1 RETURNING s", "'a'|'b     '", "'too long'|1"),
    ("INSERT INTO visits (s, j) SELECT @, '1' FROM t WHERE id = 99", "'a'|'b'", "'too long'"),
    ("INSERT INTO history (delta) SELECT @ UNION ALL SELECT 1@ RETURNING delta", "1|2", "2147483647"),
    ("INSERT INTO visits (j) SELECT to_jsonb(x) FROM (SELECT @) AS x RETURNING j", "1", "2"),
    (
        "SELECT id FROM t WHERE at < @::timestamptz + interval '6 hours' ORDER BY 1",
        "'2024-01-02'|'2024-01-02 03:04:05+00:00'",
        "'2024-02-30'|'294276-12-31 23:00:00+00'",
    ),
    ("SELECT id FROM t WHERE id < 9 AND a > 2147483646 + @", "0|1", "2"),
    ("SELECT id, job_count(id) FROM t WHERE id IN (@, 3) AND a < @ ORDER BY 1", "1|2|99", "-1"),
]


@pytest.fixture(scope="module")
def pair(nodes: Callable[[str], DatabasePair]) -> DatabasePair:
    databases = nodes("event loop")
    databases.clear()
    for sql in SCHEMA.split(";"):
        databases.run(sql)
    return databases


def submit(pair: DatabasePair, sql: str, params: Sequence[str] = (), **options: Any) -> Reply:
    """Sends the statement as the SQL server does."""
    return pair.ours.client.submit(Request([Statement(sql, list(params), as_text=True, **options)], TIMEOUT_MS))


def ours(pair: DatabasePair, sql: str) -> tuple[Any, ...]:
    try:
        (result,) = submit(pair, sql).results
    except StoreError as error:
        return error.info.sqlstate, error.info.detail.get("position", 0)
    return [(each.name, each.type) for each in result.columns], result.rows, result.row_count


def theirs(pair: DatabasePair, sql: str) -> tuple[Any, ...]:
    result = pair.theirs.connection.pgconn.exec_(sql.encode())
    if sqlstate := result.error_field(DiagnosticField.SQLSTATE):
        return sqlstate.decode(), int(result.error_field(DiagnosticField.STATEMENT_POSITION) or 0)
    fields = range(result.nfields)
    cells = [[result.get_value(row, at) for at in fields] for row in range(result.ntuples)]
    columns = [(result.fname(at).decode(), TYPES[result.ftype(at)]) for at in fields]
    return columns, [[None if each is None else each.decode() for each in row] for row in cells], result.command_tuples


def misses(pair: DatabasePair) -> float:
    return sum(each.value for each in pair.ours.client.metrics() if each.name == "txstore_sql_plans_total")


def compare(pair: DatabasePair, text: str, values: Sequence[str]) -> None:
    for sql in [re.sub("(?<!@)@(?!@)", value.replace("\\", "\\\\"), text) for value in values if value]:
        assert ours(pair, sql) == theirs(pair, sql), sql


@pytest.mark.parametrize(
    ("text", "sharing", "others"),
    [long(*each) if at % 3 else each for at, each in enumerate(CASES)],
    ids=range(len(CASES)),
)
def test_other_literals_need_no_analysis_and_get_postgresqls_answer(
    pair: DatabasePair, text: str, sharing: str, others: str
) -> None:
    assert_one_analysis(pair, text, sharing, others)


def assert_one_analysis(pair: DatabasePair, text: str, sharing: str, others: str) -> None:
    before = misses(pair)
    compare(pair, text, sharing.split("|"))
    assert misses(pair) == before + 1
    compare(pair, text, others.split("|"))


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("id = 98", "id = 99"),
        ("name = 'a'", "name = 'b'"),
        ("state = 'old' AND rank = 99", "state = 'new' AND rank = 99"),
        ("name || 'x' = '99'", "name || 'y' = '99'"),
    ],
)
def test_a_key_or_an_index_is_used_whichever_text_came_first(pair: DatabasePair, first: str, second: str) -> None:
    submit(pair, f"SELECT * FROM jobs WHERE {first}")
    assert len(submit(pair, f"SELECT * FROM jobs WHERE {second}").shards) == 1
    before = misses(pair)
    assert len(submit(pair, f"SELECT * FROM jobs WHERE {second.replace('99', '97')}").shards) == 1
    assert misses(pair) == before


@pytest.mark.parametrize(
    ("text", "sharing", "others"),
    [
        ("SELECT id FROM t WHERE id IN (@) ORDER BY 1", "1, 2|3, 3, 99, 4|5, 6, 7", "1, NULL|1, 2.0|1, '2'|1, -2|1, a"),
        ("SELECT id FROM jobs WHERE name IN (@)", """'job 1', ''|'NULL', 'a''"\\', '{,}', 'job 2'""", "1, 2"),
        ("DELETE FROM jobs WHERE t_id IN (@) AND rank < 0", "1, 2|3, 4, 5", "1, 9223372036854775808"),
        ("SELECT id FROM t WHERE (id) IN ((@)) ORDER BY 1", "1), (2|3), (4), (5", "1), (2.0|1, 2), (3, 4"),
        long(
            "SELECT id FROM t WHERE u IN (@)",
            f"'{UUID}0'::uuid, '{UUID}1'::uuid|" + ", ".join([f"'{UUID}2'::uuid"] * 3),
            "'x'::uuid, 'y'::uuid",
        ),
        long("SELECT id FROM jobs WHERE state IN ('new', 'old') AND id IN (@) ORDER BY 1", "1, 2|3, 4, 5", ""),
        long("SELECT id IN (@), count(*) FROM t WHERE id < 9 GROUP BY id IN (@) ORDER BY 1", "1, 2|3, 4, 5", ""),
        long("SELECT id FROM t WHERE (n) IN ((@)) ORDER BY 1", "1), (2|3), (4", "1), (2), (3"),
        long('SELECT id FROM t WHERE "é1" IN (@)', "1, 2|1, 2, 32768", "'1', '32768'"),
        long("SELECT id FROM t WHERE id NOT IN (@) ORDER BY 1", "1, 2|3, 4|1, 2, 3", "1, NULL"),
        long("SELECT id FROM t WHERE n IN (@) ORDER BY 1", "1, 2|3, 4", "1, 2, 3|1.50, 2.5"),
    ],
    ids=range(11),
)
def test_lists_of_any_length_share_a_plan(pair: DatabasePair, text: str, sharing: str, others: str) -> None:
    assert_one_analysis(pair, text, sharing, others)


@pytest.mark.parametrize("counts", [(2, 300, MAX_ELEMENTS), (MAX_ELEMENTS + 1, 3_000, 20_000)], ids=str)
def test_long_lists_share_a_plan(pair: DatabasePair, counts: tuple[int, ...]) -> None:
    lists = [", ".join(map(str, range(3 + at, 3 + at + count))) for at, count in enumerate(counts)]
    before = misses(pair)
    compare(pair, "SELECT id AS listed FROM t WHERE id IN (@) AND a < 9 ORDER BY 1", lists)
    assert misses(pair) == before + 1
    compare(pair, "SELECT id FROM t WHERE id IN (@) AND missing", lists[-1:])
    compare(pair, "SELECT id FROM t WHERE id IN (@) ORDER BY 1", [f"{lists[0]}, 9223372036854775808"])


@pytest.mark.parametrize(
    "text",
    [
        "SELECT u, @ AS x, -id FROM t WHERE id = 1 ORDER BY u, @",
        "SELECT DISTINCT ON (u, @) u, @ AS x, id FROM t WHERE id = 1",
    ],
)
def test_the_position_of_a_column_is_no_value_even_if_the_column_equals_it(pair: DatabasePair, text: str) -> None:
    compare(pair, text, ["2", "3", "4"])


def test_a_list_with_a_huge_number_leaves_the_key_to_later_lists(pair: DatabasePair) -> None:
    compare(pair, "SELECT id AS sought FROM t WHERE id IN (@)", ["9223372036854775808, 1"])
    assert len(submit(pair, "SELECT id AS sought FROM t WHERE id IN (2, 2)").shards) == 1


def test_equal_values_make_one_call_of_a_volatile_function(pair: DatabasePair) -> None:
    submit(pair, "SELECT random() + 1 FROM t ORDER BY random() + 2")
    (result,) = submit(pair, "SELECT random() + 1 FROM t ORDER BY random() + 1").results
    values = [float(value) for (value,) in result.rows]
    assert values == sorted(values)


def test_a_computed_name_finds_its_object(pair: DatabasePair) -> None:
    pair.run("CREATE TEXT SEARCH CONFIGURATION plain (COPY = simple)")
    text = "SELECT to_tsvector((CASE WHEN id > 0 THEN @ END)::regconfig, s)::text FROM t WHERE id = 1"
    compare(pair, text, ["'simple'", "'plain'"])


def test_the_keys_of_advisory_locks_share_a_plan(pair: DatabasePair) -> None:
    before = misses(pair)
    for key in range(3):
        submit(pair, f"SELECT pg_advisory_xact_lock({key})", is_described=True)
        submit(pair, f"SELECT pg_advisory_xact_lock({key}::bigint)::text", is_described=True)
    assert misses(pair) == before + 2


def test_literals_beside_parameters_are_replaced_once_they_have_changed(pair: DatabasePair) -> None:
    before = misses(pair)
    for offset in range(5):
        reply = submit(pair, f"SELECT id FROM t WHERE id > $1 ORDER BY id LIMIT 1 OFFSET {offset}", ["2"])
        assert reply.results[0].rows == [[str(3 + offset)]]
    assert misses(pair) == before + 2


@pytest.mark.parametrize("times", [TimeSettings("Europe/Berlin"), TimeSettings(interval_style="sql_standard")])
def test_an_interval_follows_the_settings_of_the_session(pair: DatabasePair, times: TimeSettings) -> None:
    pair.run("UPDATE t SET at = '2024-10-27 00:30:00+00' WHERE id = 7")  # Berlin's clocks show this time twice
    connection = pair.theirs.connection
    before = misses(pair)
    with connection.transaction():
        connection.execute(f"SET LOCAL TimeZone = '{times.zone or 'UTC'}'")
        connection.execute(f"SET LOCAL IntervalStyle = {times.interval_style or 'postgres'}")
        for value in INTERVALS.split("|"):
            sql = f"SELECT at + {value}::interval, at - {value}::interval FROM t WHERE id = 7"
            assert submit(pair, sql, times=times).results[0].rows == theirs(pair, sql)[1], sql
    assert misses(pair) == before + 1 or times.interval_style


def test_long_literals_get_postgresqls_answer(pair: DatabasePair) -> None:
    values = [f"'\"{each * 6_000}\"'" for each in ("ab", "é''", "\\n", "\\x", "long enough")]
    compare(pair, "INSERT INTO visits (j) VALUES (@::jsonb) RETURNING j", values)


def test_a_description_shows_no_literal_as_a_parameter(pair: DatabasePair) -> None:
    before = misses(pair)
    for id in range(3):
        (result,) = submit(pair, f"SELECT d FROM t WHERE id = {id}", is_described=True).results
        assert result.description.parameters == []
    assert misses(pair) == before + 1


def test_a_schema_change_ends_a_template(pair: DatabasePair) -> None:
    pair.run("CREATE TABLE codes (id int PRIMARY KEY, code text)")
    compare(pair, "INSERT INTO codes VALUES (@, '0@') RETURNING code", "12")
    pair.run("ALTER TABLE codes ALTER code TYPE int USING 0")
    compare(pair, "INSERT INTO codes VALUES (@, '0@') RETURNING code", "34")


# -- random statements, which replace the tables above


def with_other_literals(sql: str, rng: random.Random, known: dict[str, list[str]]) -> str:
    split = SplitText(sql)
    positions = [at for at, kind in enumerate(split.kinds) if kind]
    for at in positions:
        known.setdefault(split.kinds[at], []).append(split.literals[at])
    return split.replaced({at: rng.choice(known[split.kinds[at]]) for at in rng.sample(positions, len(positions[:1]))})


def rolled_back(pair: DatabasePair, sql: str, has_own_plan: bool = False) -> tuple[Any, ...]:
    """A statement whose parameters are a dict gets no template."""
    transaction = pair.ours.client.transaction()
    transaction.begin()
    try:
        (result,) = transaction.submit([Statement(sql, {} if has_own_plan else [], as_text=True)])
    except StoreError as error:
        return error.info.sqlstate, error.info.message, error.info.detail.get("position")
    finally:
        transaction.rollback()
    return result.columns, sorted(map(repr, result.rows)), result.row_count


@pytest.mark.long
@pytest.mark.fuzz
@pytest.mark.parametrize("shared", ["event loop"], indirect=True)
def test_a_template_answers_as_the_statements_own_plan_does(with_table: DatabasePair, seed: int) -> None:
    rng = random.Random(seed)
    known = dict[str, list[str]]()
    hits = 0
    generator = Generator(rng)
    for number in range(ROUNDS):
        sql = generator.select() if rng.random() < 0.5 else generator.write()
        sql = gathered(sql) if number % 4 == 0 else sql
        assert rolled_back(with_table, sql) == rolled_back(with_table, f"{sql} ", True), sql
        for other in sorted({with_other_literals(sql, rng, known) for _ in range(3)} - {sql}):
            before = misses(with_table)
            answer = rolled_back(with_table, other)
            if misses(with_table) == before:
                hits += 1
                assert answer == rolled_back(with_table, f"{other} ", True), f"{other} after {sql}"
    assert hits > ROUNDS // 10
