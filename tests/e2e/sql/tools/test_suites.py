"""Tests the runner of `make sql-suites` on short inputs, and the differences that it has found in the SQL server."""

from __future__ import annotations

from contextlib import closing

import pytest
from psycopg.conninfo import make_conninfo

from tests.nodes.sql.suites import isolation, regression
from tests.nodes.sql.suites.sessions import DIFFERENT, EQUAL, REFUSED, Database
from tests.support.reference import reference

SCRIPT = """CREATE TEMP TABLE t (a TEXT);  -- a comment; with a semicolon
COPY t FROM stdin;
it's; data
\\.
\\d t
CREATE FUNCTION one() RETURNS INT AS $$ SELECT 1; $$ LANGUAGE sql SET debug_print_plan = off;
SELECT one();
EXPLAIN TABLE t;
TABLE t;
SHOW server_version;
"""
SPEC = """setup { CREATE TABLE t (a INT); }
session one
step add { INSERT INTO t VALUES (1); }
session two
step look { TABLE t; }
"""


@pytest.fixture
def store(server, local_cluster):
    with local_cluster.client() as client:
        yield Database(make_conninfo(**server.options()), client)


@pytest.mark.long
def test_each_statement_of_a_regression_file_gets_its_verdict(store, database, tmp_path):
    (tmp_path / "sql").mkdir()
    (tmp_path / "sql" / "test_setup.sql").touch()
    (tmp_path / "sql" / "short.sql").write_text(SCRIPT)
    with reference() as shadow:
        verdicts = [
            each.verdict for each in regression.run(tmp_path, "short", store, Database(shadow), Database(database))
        ]
    assert verdicts == [EQUAL, EQUAL, REFUSED, regression.CASCADED, regression.SKIPPED, EQUAL, DIFFERENT]


@pytest.mark.parametrize(("started", "is_allowed"), [(1, True), (3, False)])
def test_a_read_may_miss_only_a_write_that_had_not_ended(database, started, is_allowed):
    spec = isolation.parse(SPEC)
    postgres = Database(database)
    with closing(postgres.reset()) as session:
        session.query(*spec.setup)
        look, add = ([(sql, session.query(sql))] for name in ("look", "add") for sql in spec.steps[name].statements)
    transactions = [isolation.Transaction("one", 0, 2, add), isolation.Transaction("two", started, 4, look)]
    difference = isolation.serial_difference(spec, isolation.History(transactions, {"t": ["('1',)"]}), postgres)
    assert (not difference) == is_allowed


def test_commands_of_the_session_get_the_sqlstate_of_postgresql_or_a_refusal(store):
    sqlstates = {
        "CREATE TABLE t (a SERIAL, b INT GENERATED ALWAYS AS (a) STORED)": "",
        "COPY t (b) TO STDOUT": "42P10",
        "COPY t TO STDOUT (FORMAT csv, FORMAT text)": "42601",
        "COPY t TO STDOUT (FORMAT csv, FORCE_QUOTE *)": "0A000",
        "COPY t FROM STDIN (FORMAT csv, FORCE_NULL (a))": "0A000",
        "COPY (INSERT INTO t DEFAULT VALUES) TO STDOUT": "0A000",
        "SET TIME ZONE 'CET-1CEST,M3.5.0,M10.5.0/3'": "0A000",
        "RESET lc_numeric": "",
        "RESET transaction_isolation": "0A000",
        "RESET nonsense": "42704",
    }
    with closing(store.reset()) as session:
        assert {sql: session.query(sql).error for sql in sqlstates} == sqlstates
        assert session.query("INSERT INTO t DEFAULT VALUES RETURNING a").rows == [("1",)], (
            "the refused COPY has not run"
        )
