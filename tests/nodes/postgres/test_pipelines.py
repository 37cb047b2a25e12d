"""A statement that a worker has prepared gives the answers of one that PostgreSQL sees for the first time."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from unittest.mock import patch

import pytest

from nodes.postgres.client import prepared
from nodes.postgres.client.connection import PostgresConnection, cells
from nodes.postgres.client.prepared import Command
from nodes.postgres.client.temp_files import space
from nodes.postgres.execution.evaluation import EvaluateGathered
from nodes.postgres.worker import process
from nodes.sql.gather.read_context import ReadContext
from tests.nodes.sql.differential import REFUSED, difference
from tests.support import embedded_postgres
from txstore.errors import BadRequest

pytestmark = pytest.mark.slow

RUNS = 9  # a worker prepares the second run, and PostgreSQL tries a generic plan after five more


def assert_same(databases, sql, params=(), runs=1):
    for _ in range(runs):
        theirs, ours = databases.query(sql, params)
        assert not difference(theirs, ours, is_ordered=True), (sql, params)
    return ours


def test_loading_keeps_every_character(databases):
    """The table has the name of a built-in type."""
    databases.run("CREATE TABLE line (id int PRIMARY KEY, gone int, t text, a text[], j json, b bytea, c char(3))")
    databases.run("ALTER TABLE line DROP gone, ADD twice int GENERATED ALWAYS AS (id * 2) STORED")
    for id, text in enumerate(["", " ", "NULL", '"', "\\", '\\"', '")","(', "{,}", "\n\t\r", "\\N", "é'$1"]):
        values = (
            "$1::int, $2::text, ARRAY[$2::text, NULL], to_json($2::text), convert_to($2::text, 'UTF8'), left($2, 3)"
        )
        databases.run(f"INSERT INTO line SELECT {values}", [id, text])
    databases.run("INSERT INTO line VALUES (99)")
    assert len(assert_same(databases, "SELECT to_jsonb(l)::text FROM line AS l ORDER BY id").rows) == 12


@pytest.mark.parametrize(
    ("sql", "usual", "last", "error"),
    [
        ("SELECT j -> 'a', 1 / $1::int FROM t WHERE id = 9", 1, 0, "22012"),
        ("SELECT j -> 'a' FROM t WHERE 1 / n > 0 OR $1::bool", True, True, ""),
        ("SELECT j -> 'a' FROM t WHERE id = 9 AND s ~ $1::text", "a", "(", "2201B"),
        ("UPDATE t SET s = $1::text, j = j || '{}' WHERE id = 9", "a", "too long", "22001"),
    ],
)
def test_a_repeated_statement_evaluates_its_parameters_as_a_new_one(databases, sql, usual, last, error):
    databases.run("CREATE TABLE t (id int PRIMARY KEY, n int, s varchar(3), j jsonb)")
    databases.run("INSERT INTO t VALUES (1, 0, 'a', '{}')")
    for _ in range(RUNS):
        databases.ours.query(sql, [usual])
    assert databases.ours.query(sql, [last]).error == error


def test_a_repeated_statement_follows_its_rows_and_its_table(databases):
    query = "SELECT t.*, j -> 'n' FROM t WHERE id >= $1 ORDER BY id"
    update = "UPDATE t SET j = j || jsonb_build_object('n', (j ->> 'n')::int + 1) WHERE id = $1"
    databases.run("CREATE TABLE t (id int PRIMARY KEY, j jsonb CHECK ((j ->> 'n')::int < 12))")
    databases.run("""INSERT INTO t SELECT id, '{"n": 0}' FROM generate_series(1, 600) AS id""")
    for change in ("ALTER TABLE t ADD more int DEFAULT 7", "TRUNCATE t", "INSERT INTO t VALUES (599, '{}')"):
        for first in (599, 1, 590):
            assert_same(databases, update, [599], runs=3)  # the CHECK fails after some time
            assert_same(databases, query, [first], runs=3)
        databases.run(change)
    assert len(assert_same(databases, query, [1]).rows) == 1


@pytest.mark.parametrize("name", ["total", '"to""tal"', '"a.b"."Total"'])
@pytest.mark.parametrize("body", ["sql AS 'SELECT sum(n) FROM t'", "plpgsql AS 'BEGIN RETURN sum(n) FROM t; END'"])
def test_each_call_reads_the_rows_of_a_query_whose_plan_postgres_would_keep(databases, name, body):
    databases.run('CREATE SCHEMA "a.b"')
    databases.run("CREATE TABLE t (n int PRIMARY KEY)")
    databases.run(f"CREATE FUNCTION {name}() RETURNS int8 LANGUAGE {body}")
    for n, total in (1, 1), (2, 3), (3, 6):
        databases.run("INSERT INTO t VALUES ($1)", [n])
        assert [list(row) for row in assert_same(databases, f"SELECT {name}()").rows] == [[total]]


def test_a_repeated_query_of_the_catalogs_shows_no_check_that_code_has_left(databases):
    databases.run("CREATE TABLE t (id int PRIMARY KEY)")
    databases.run("CREATE FUNCTION f() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NEW; END'")
    databases.run("CREATE TRIGGER f BEFORE INSERT ON t FOR EACH ROW EXECUTE FUNCTION f()")
    for id in range(3):
        assert_same(databases, "SELECT conname FROM pg_constraint WHERE conrelid = 't'::regclass ORDER BY 1")
        databases.run("INSERT INTO t VALUES ($1)", [id])


@pytest.mark.parametrize(
    "sql",
    [
        "SELECT statement FROM txstore_real_pg_prepared_statement()",
        "DO $$ BEGIN EXECUTE 'CREATE TABLE u (); DEALLOCATE ALL'; RAISE 'undone'; END $$",
    ],
    ids=["read", "drop"],
)
def test_a_client_cannot_reach_the_prepared_statements_of_a_worker(databases, sql):
    databases.run("CREATE SEQUENCE s")
    query = "SELECT nextval('s'), '{}'::jsonb #> '{a}'"
    assert_same(databases, query, runs=2)
    assert databases.ours.query(sql).error == REFUSED
    assert_same(databases, query)


def test_a_join_is_not_quadratic_where_its_filter_keeps_far_more_rows_than_expected(databases):
    databases.run("CREATE TABLE page (id int PRIMARY KEY)")
    databases.run("CREATE TABLE entry (id int PRIMARY KEY, page varchar(50), title tsvector, body tsvector)")
    databases.run("INSERT INTO page SELECT generate_series(1, 600)")
    databases.run("INSERT INTO entry SELECT id, id, 'a', 'b' FROM page")
    sql = """SELECT count(*) FROM page LEFT JOIN entry ON entry.page = page.id::varchar(50)
        WHERE (title || body) @@ to_tsquery('simple', 'a & b') AND page.id / 10000 = 0"""
    assert assert_same(databases, sql).rows == [[600]]
    explained = databases.ours.explain(sql)
    assert "Join" in explained, explained
    assert "Nested Loop" not in explained, explained


@pytest.mark.parametrize(
    "sql", ["SELECT j -> 'a' FROM line WHERE id = $1 LIMIT 5", "UPDATE line SET j = j || '{\"b\": 2}' WHERE id = $1"]
)
def test_a_repeated_evaluation_is_one_round_trip_of_prepared_statements(sql):
    schema = embedded_postgres.Schema("CREATE TABLE line (id int PRIMARY KEY, j jsonb)")
    with closing(schema.engine):
        bound = schema.bind(sql, [1])
        work = EvaluateGathered(
            ReadContext(0, schema.shards), bound.gathered, bound.columns, [[b'[[1,"{}"]]']], [], b""
        )
        work.plan_id = id(work)
        work.run(schema.engine)
        connection = process.database.connection
        with (
            patch.object(connection, "send_ahead", wraps=connection.send_ahead) as pipelines,
            patch.object(connection, "run", wraps=connection.run) as scripts,
        ):
            outcome = work.run(schema.engine)
    assert (outcome.error, outcome.row_count) == (None, 1)
    assert (pipelines.call_count, scripts.call_count) == (1, 0)
    (commands,) = pipelines.call_args.args
    assert all(map(connection.prepared.name_of, commands))


@pytest.fixture
def connection() -> Iterator[PostgresConnection]:
    embedded_postgres.start()
    with closing(PostgresConnection(space.root, "pipelines")) as opened:
        yield opened


def test_the_commands_after_an_error_are_prepared_by_the_next_pipeline(connection):
    divide = Command("SELECT 6 / $1::int", ("0",))
    later = Command("SELECT 'later'")
    with pytest.raises(BadRequest, match="division by zero"):
        connection.fetch([divide, later])
    connection.send_ahead([divide, later])  # nobody reads this error
    assert list(map(cells, connection.fetch([later, divide._replace(params=("2",))]))) == [[[b"later"]], [[b"3"]]]


def test_a_session_closes_the_statements_that_it_has_not_used_for_longest(connection, monkeypatch):
    monkeypatch.setattr(prepared, "MAX_PREPARED", 2)
    first, *others = [Command(f"SELECT {number}") for number in range(4)]
    connection.fetch([first])
    name = connection.prepared.name_of(first).decode()
    assert connection.rows(f'EXECUTE "{name}"') == [["0"]]
    connection.fetch(others)
    assert cells(connection.fetch([first])[0]) == [[b"0"]]
    with pytest.raises(BadRequest, match="does not exist"):
        connection.run(f'EXECUTE "{name}"')
