"""A plan wants no index where an existing one would serve. tests/sim/test_advice_suspects.py has the runs."""

from __future__ import annotations

import pytest

from tests.support.embedded_postgres import Schema

TABLE = """CREATE TABLE t (id int, part int, a int, b int, at timestamptz NOT NULL, state text, gone date, email text,
    tags text[], PRIMARY KEY (id))"""
KEYED = "CREATE TABLE keyed (a int, b int, c int, d int, PRIMARY KEY (a, b, c))"
# Each case has an index of t, and a statement that wants one without it.
SERVED = [
    ("INDEX ON t (a, b, at)", "WHERE a = $1"),
    ("INDEX ON t (b, a, at)", "WHERE a = $1 AND b = $2"),
    ("INDEX ON t (b, a, at, state)", "WHERE a = $1 AND b = $2 AND at > $3"),
    ("INDEX ON t (a, at)", "WHERE a = $1 AND b > $2 AND at > $3"),
    ("INDEX ON t (a DESC) INCLUDE (b)", "WHERE a IN (1, 2)"),
    ("INDEX ON t USING hash (email)", "WHERE email = $1"),
    ("UNIQUE INDEX ON t (a)", "WHERE a = $1 AND b = $2 ORDER BY at LIMIT 5"),
    ("INDEX ON t (a) WHERE state = 'new'", "WHERE state = 'new' AND a = $1"),
    ("INDEX ON t (at) WHERE state = 'new'", "WHERE state = 'new' ORDER BY at LIMIT 5"),
    ("INDEX ON t (a) WHERE gone IS NULL", "WHERE gone IS NULL AND a = $1"),
    ("INDEX ON t (gone, a)", "WHERE gone IS NULL AND a = $1"),
    ("INDEX ON t (upper(email), a)", "WHERE upper(email) = upper($1)"),
    ("INDEX ON t (coalesce(a, 0), b)", "WHERE coalesce(a, 0) = $1 AND b = $2"),
    ("INDEX ON t (at)", "ORDER BY at DESC, id DESC LIMIT 100 OFFSET 2000"),
    ("INDEX ON t (at)", "ORDER BY at, b LIMIT 5"),
    ("INDEX ON t (a, at)", "WHERE a = $1 ORDER BY at DESC, id LIMIT 5"),
    ("INDEX ON t (a)", "WHERE a = $1 ORDER BY id LIMIT 5"),
]
NOT_SERVED = [
    ("INDEX ON t (b, a)", "WHERE a = $1", ("a",)),
    ("INDEX ON t (a)", "WHERE a = $1 AND b = $2", ("a", "b")),
    ("INDEX ON t (a) WHERE state = 'new'", "WHERE state = 'old' AND a = $1", ("state", "a")),
    ("INDEX ON t (lower(email))", "WHERE upper(email) = upper($1)", ("upper(email)",)),
    ("INDEX ON t (a)", "WHERE a = $1 ORDER BY at, id LIMIT 5", ("a", "at")),
]


def wanted(schema: Schema, sql: str) -> list[tuple[str, ...]]:
    return [index.columns for index in schema.plan(sql).wanted_indexes]


def test_no_index_is_wanted_where_an_existing_one_serves():
    without = Schema(TABLE)
    assert [clauses for _, clauses in SERVED if not wanted(without, f"SELECT * FROM t {clauses}")] == []
    found = {case: wanted(Schema(TABLE, f"CREATE {case[0]}"), f"SELECT * FROM t {case[1]}") for case in SERVED}
    assert {case: columns for case, columns in found.items() if columns} == {}


@pytest.mark.parametrize(("index", "clauses", "columns"), NOT_SERVED)
def test_an_index_is_wanted_beside_one_that_does_not_serve(index, clauses, columns):
    assert wanted(Schema(TABLE, f"CREATE {index}"), f"SELECT * FROM t {clauses}") == [columns]


@pytest.mark.parametrize(
    "clauses", ["WHERE b = $1 AND a = $2", "WHERE a = $1 AND d > $2 AND b > $3", "WHERE a = $1 ORDER BY b, d LIMIT 5"]
)
def test_no_index_is_wanted_where_the_primary_key_serves(clauses):
    assert wanted(Schema(KEYED), f"SELECT * FROM keyed {clauses}") == []
