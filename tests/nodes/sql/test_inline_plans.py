"""Compares the parameters of inline writes with PostgreSQL. scripts/inline_plans.sql has statements without any."""

from __future__ import annotations

import random
from ipaddress import IPv6Address
from itertools import product

import psycopg
import pytest

from nodes.sql.values import inet, intervals, jsonb
from tests.nodes.sql.differential import difference
from txstore.errors import ConstraintViolation

pytestmark = pytest.mark.slow

_SCALARS = (
    "0", "-0", "-0.0", "0.0", "1.5", "1.50", "1e2", "1E2", "1e-07", "1e+16", "01", "1.", "9" * 30, "0." + "3" * 20,
    "NaN", "-Infinity", "true", "null", "nul", "", "\f1", " 1\r\n", "\ufeff1", "1\u0661",
)  # fmt: skip
_STRINGS = (
    "", "a", "b", "aa", "é", "z\x7f", "\uffffa", "😀", "\t", "\u2028", r"\u0061", r"\u0000", r"\u001F", r"\ud83d",
    r"\ude00", r"\ud83d\ude00", r"\/\b\f\n\r\t\"\\", r"\x", r"\u+123", r"\u1_23",
)  # fmt: skip


def document(rng: random.Random, depth: int) -> str:
    kind = rng.randrange(4 if depth else 2)
    items = range(rng.randrange(4))
    if kind < 2:
        return f'"{rng.choice(_STRINGS)}"' if kind else rng.choice(_SCALARS)
    if kind == 2:
        return f"[{','.join(document(rng, depth - 1) for _ in items)}]"
    return "{" + " ,".join(f'"{rng.choice(_STRINGS)}":{document(rng, depth - 1)}' for _ in items) + "}"


def test_a_normalized_document_is_what_postgresql_prints(nodes):
    rng = random.Random(1)
    found = {text: ours for _ in range(20_000) if (ours := jsonb.normalized(text := document(rng, 2)))}
    theirs = nodes("event loop").theirs.query("SELECT unnest($1::text[])::jsonb::text", [list(found)])
    assert len(found) > 500
    assert theirs.rows == [[each] for each in found.values()]


def test_a_normalized_interval_is_what_postgresql_prints(nodes):
    days = ("", "0 days ", "1 day ", "+1 days ", "-1 day ", "-0 days ", "99999 days ", "+0 months -2 days ")
    times = (
        "",
        "0:00:00",
        "+23:59:59.999999",
        "1:02:03.50",
        "10:00:00.000",
        "86399.000010 seconds",
        "+10 microseconds",
    )
    found = {
        text: ours for day in days for time in times if (ours := intervals.normalized(text := (day + time).strip()))
    }
    theirs = nodes("event loop").theirs.query("SELECT unnest($1::text[])::interval::text", [list(found)])
    assert len(found) > 35
    assert theirs.rows == [[each] for each in found.values()]
    assert [intervals.normalized(each) for each in found.values()] == list(found.values())


def test_a_normalized_address_is_what_postgresql_prints(nodes):
    texts = [str(IPv6Address(":".join(words))) for words in product(("0", "1", "ffff"), repeat=8)]
    texts += ["10.0.0.1", "0.0.0.0/32", "10.0.0.1/8", "::1/128", "::1/32", "010.0.0.1", "1.2.3.4/", "fe80::1%1", ""]
    found = {text: ours for text in texts if (ours := inet.normalized(text))}
    theirs = nodes("event loop").theirs.query("SELECT format('%s', unnest($1::text[])::inet)", [list(found)])
    assert len(found) > 6_500
    assert theirs.rows == [[each] for each in found.values()]


def test_a_value_that_needs_postgresql_gets_its_answer(databases):
    databases.run("CREATE TABLE t (id INT PRIMARY KEY, a TEXT UNIQUE, b VARCHAR(3) NOT NULL, j JSONB, i INTERVAL)")
    databases.run("CREATE INDEX ON t (lower(b))")
    databases.run("CREATE TABLE u (id INT PRIMARY KEY, a TEXT UNIQUE, b VARCHAR(3) NOT NULL, j JSONB, i INTERVAL)")
    rows = [
        ["a", "x", {"bb": 1, "c": [1.5]}, None],
        ["b", "Y", {"n": 1e-7}, None],
        ["c", "Y", None, "60 min"],
        ["f", "Y", None, "-1 day 2:03:04.50"],
        ["d", "long", None, None],
        ["e" * 5_000, "Y", None, None],
        [random.Random(1).randbytes(2_000).hex(), "Y", None, None],
    ]
    for table in "tu":
        save = f"UPDATE {table} SET a = $2 || '!', b = $3, j = $4, i = $5 WHERE id = $1"
        for id, row in enumerate(rows):
            for sql, key in ((f"INSERT INTO {table} VALUES ($1, $2, $3, $4, $5)", id), (save, 0), (save, 99)):
                assert not difference(*databases.query(sql, [key, *row]), is_ordered=False)
            assert not difference(*databases.query(f"SELECT * FROM {table} WHERE lower(b) IN ('y')"), is_ordered=False)
            assert not difference(*databases.query(f"SELECT * FROM {table}"), is_ordered=False)
    for sql in ("INSERT INTO u VALUES (9)", "UPDATE u SET a = a, b = NULL, j = j, i = i WHERE id = 1"):
        with pytest.raises(psycopg.IntegrityError) as theirs:
            databases.theirs.connection.execute(sql)
        with pytest.raises(ConstraintViolation) as ours:
            databases.ours.execute(sql)
        assert ours.value.info.detail["more"] == theirs.value.diag.message_detail


def test_an_insert_of_unnested_arrays_gets_postgresqls_answer(databases):
    columns = "id SERIAL PRIMARY KEY, a BIGINT UNIQUE CHECK (a > 0), s VARCHAR(3) NOT NULL, up INT REFERENCES t"
    databases.run(f"CREATE TABLE t ({columns}, n NUMERIC(4, 1) DEFAULT 1.25)")
    source = "FROM unnest($1::int2[]::bigint[], $2::text[])"
    for sql, numbers, texts in [
        (f"(a, s) SELECT * {source} RETURNING *", [1, None, 2], ["a", "b", "c  "]),
        (f"(a, s) SELECT * {source} ON CONFLICT DO NOTHING RETURNING *", [3, 1, 3], ["a", "b", "c"]),
        (f"(a, s) SELECT * {source} ON CONFLICT DO NOTHING RETURNING *", [4, 5], ["a", "b"]),
        (f"(a, s) SELECT * {source} RETURNING *", [6], ["a", "b"]),
        (f"(a, s) SELECT * {source} RETURNING *", [], []),
        (f"(a, s) SELECT * {source} RETURNING *", None, ["a"]),
        (f"(a, s) SELECT * {source} RETURNING *", list(range(100, 151)), ["a"] * 51),
        (f"(a, s) SELECT * {source} RETURNING id, $2", [9, 10], ["a", "b"]),
        (f"(a, s) SELECT * {source} LIMIT 1 RETURNING *", [11, 12], ["a", "b"]),
        (f"(a, s) SELECT * {source} ORDER BY 1 RETURNING *", [14, 13], ["a", "b"]),
        (f"(a, s) SELECT DISTINCT * {source} RETURNING *", [15, 15], ["a", "a"]),
        (f"(a, s) SELECT * {source} AS u (a, s) WHERE a > 16 RETURNING *", [16, 17], ["a", "b"]),
        (f"(s, a) SELECT s, a {source} AS u (a, s) RETURNING *", [18, 19], ["a", "b"]),
        (f"(up, s, a) SELECT * {source} WITH ORDINALITY ON CONFLICT DO NOTHING", [1, 1], ["a", "b"]),
        (f"(n, s) SELECT * {source} RETURNING *", [20, 21], ["a", "b"]),
        (f"(up, s) SELECT * {source} RETURNING *", [1, 999], ["a", "b"]),
        (f"(a, s) SELECT * {source}", [22, 1], ["a", "b"]),
        (f"(a, s) SELECT * {source}", [22, 0], ["a", "b"]),
        (f"(a, s) SELECT * {source}", [22, 23], ["a", None]),
        (f"(a, s) SELECT * {source}", [22, 23], ["a", "long"]),
    ]:
        assert not difference(*databases.query(f"INSERT INTO t {sql}", [numbers, texts]), is_ordered=True), sql
    nested = f"INSERT INTO t (id, s) SELECT * {source}"
    databases.theirs.query(nested, ["{{777},{888}}", ["a", "b"]])
    assert databases.ours.query(nested, [[[777], [888]], ["a", "b"]]).row_count == 2
    assert not difference(*databases.query("SELECT * FROM t"), is_ordered=False)


def test_a_clients_array_is_a_list_of_keys(nodes):
    databases = nodes("event loop")
    databases.clear()
    databases.run("CREATE TABLE t (id BIGINT PRIMARY KEY)")
    explained = databases.ours.explain("SELECT * FROM t WHERE id = ANY($1::int2[]::bigint[])", [[1, 2]])
    assert "by key" in explained
    assert "PostgreSQL" not in explained


def test_a_clients_array_finds_the_rows_that_postgresql_finds(databases):
    databases.run("CREATE TABLE t (id BIGINT PRIMARY KEY, a INT UNIQUE, s VARCHAR(3))")
    databases.run("INSERT INTO t SELECT i, nullif(i, 3), 's' || i FROM generate_series(1, 9) AS i")
    statements = [
        "SELECT * FROM t WHERE id = ANY($1::int2[]::bigint[])",
        "SELECT id, a = ANY($1::int[]), a <> ALL($1) FROM t WHERE id IN (1, 2, 3)",
        "SELECT * FROM t WHERE a = ANY($1::int[]::int2[])",
        "UPDATE t SET s = id WHERE a = ANY($1::int[]) RETURNING *",
        "UPDATE t SET a = a WHERE id = 2 AND NOT a = ANY($1::int[])",
    ]
    arrays = [[1, 3, 1], [], [2, None], None, "{{1},{2}}", "[2:3]={1,2}", [40_000], list(range(2, 2_000))]
    for sql, array in product(statements, arrays):
        assert not difference(*databases.query(sql, [array]), is_ordered=False), (sql, array)
    assert not difference(*databases.query("SELECT id FROM t WHERE s = ANY($1)", [["2", "s3", "long"]]), False)


def test_unnested_documents_are_stored_as_postgresql_prints_them(databases):
    databases.run("CREATE TABLE t (id SERIAL PRIMARY KEY, j JSONB)")
    sql = "INSERT INTO t (j) SELECT * FROM unnest($1::jsonb[])"
    documents = [{"bb": 1, "c": [2]}, None, "a", [1, [2]]]
    databases.ours.execute(sql, [documents])
    rows = databases.ours.query("SELECT j::text FROM t ORDER BY id").rows
    assert rows == [['{"c": [2], "bb": 1}'], [None], ['"a"'], ["[1, [2]]"]]


def test_an_insert_of_unnested_arrays_draws_no_value_that_it_does_not_need(databases):
    databases.run("CREATE SEQUENCE s")
    databases.run("CREATE TABLE t (a INT UNIQUE, b INT8 DEFAULT CASE WHEN now() < '2000-01-01' THEN nextval('s') END)")
    databases.run("INSERT INTO t (a) SELECT * FROM unnest($1::int[])", [[1, 2]])
    assert databases.ours.query("SELECT nextval('s')").rows == [[1]]


def test_a_join_without_rows_reports_the_errors_of_its_parameters(databases):
    databases.run("CREATE TABLE t (id INT PRIMARY KEY, up INT)")
    for tail in ("HAVING count(*) + 1 > 1 / ($1 + 1)", "GROUP BY a.id + 1 / ($1 + 1)", "LIMIT 0 OFFSET $1"):
        sql = f"SELECT count(*) FROM t AS a JOIN t AS b ON b.id = a.up {tail}"
        for value in (-1, 1):
            assert not difference(*databases.query(sql, [value]), is_ordered=False)
