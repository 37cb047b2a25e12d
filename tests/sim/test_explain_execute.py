"""Tests EXPLAIN of a prepared statement, which only its session knows."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.sim.lockstep import lockstep, roles_sql
from tests.sim.sql_sessions import SimServer, SimSession
from tests.support.raw_protocol import SYNC, bind, describe, execute, parse

READ = "SELECT n FROM t WHERE id = 1"


@pytest.fixture(scope="module")
def session() -> Iterator[SimSession]:
    table = "CREATE TABLE t (id int PRIMARY KEY, n int)"
    with lockstep(roles_sql(), table, "INSERT INTO t VALUES (1, 0)", "GRANT ALL ON t TO app") as cluster:
        session = SimServer(cluster).connect()
        session.run("PREPARE reading (int, text) AS SELECT n FROM t WHERE id = $1")
        session.run("PREPARE setting (int) AS UPDATE t SET n = $1 WHERE id = 1")
        yield session


@pytest.mark.parametrize("options", ["", "VERBOSE", "(COSTS OFF, FORMAT JSON)", "-- why\n"])
def test_it_explains_the_statement_with_its_values(session: SimSession, options: str) -> None:
    text = f"EXPLAIN {options} EXECUTE reading (1, 'unused')"
    for messages in ([text], [parse(text), describe("S"), bind(), execute(), SYNC]):
        first, *_, tag = session.run(*messages)
        assert tag == "EXPLAIN"
        assert ('"Actual Rows": 1' if "JSON" in options else "by key (rows=1 ") in first[0]


def test_only_analyze_carries_out_a_write(session: SimSession) -> None:
    assert session.run("EXPLAIN EXECUTE setting (1)")[-1] == "EXPLAIN"
    assert session.run(READ)[0] == ["0"]
    assert session.run("EXPLAIN ANALYZE EXECUTE setting (2)")[-1] == "EXPLAIN"
    assert session.run("BEGIN; EXPLAIN (ANALYZE) EXECUTE setting (3); ROLLBACK")[-2:] == ["EXPLAIN", "ROLLBACK"]
    assert session.run(READ)[0] == ["2"]
    assert session.run("BEGIN READ ONLY; EXPLAIN ANALYZE EXECUTE setting (4)", "ROLLBACK")[1] == "25006"


@pytest.mark.parametrize(
    ("call", "sqlstate"),
    [("missing", "26000"), ("setting", "42601"), ("setting ('x')", "22P02"), ("1", "42601")],
)
def test_it_has_the_errors_of_execute(session: SimSession, call: str, sqlstate: str) -> None:
    assert session.run(f"EXPLAIN EXECUTE {call}") == session.run(f"EXECUTE {call}") == [sqlstate]


def test_an_unknown_option_is_an_error(session: SimSession) -> None:
    for explained in ("EXECUTE setting (1)", "EXECUTE reading (1, '')", READ):
        assert session.run(f"EXPLAIN (NOPE) {explained}") == ["42601"]


@pytest.mark.parametrize("query", ["(VALUES (1))", "(TABLE t)", "((SELECT 1))"])
def test_a_query_in_parentheses_is_no_list_of_options(session: SimSession, query: str) -> None:
    assert session.run(f"PREPARE q AS {query}; EXPLAIN EXECUTE q", "DEALLOCATE q")[-2] == "EXPLAIN"
    assert session.run(f"EXPLAIN {query}")[-1] == "EXPLAIN"
