"""Compares the parameters of inline writes with PostgreSQL. scripts/inline.sql has statements without parameters."""

from __future__ import annotations

import random

import psycopg
import pytest

from nodes.sql.values import jsonb
from tests.sql.differential import difference
from txstore.errors import ConstraintViolation

_SCALARS = (
    "0", "-0", "-0.0", "0.0", "1.5", "1.50", "1e2", "1E2", "1e-07", "1e+16", "01", "1.", "9" * 30, "0." + "3" * 20,
    "NaN", "-Infinity", "true", "null", "nul", "", "\f1", " 1\r\n", "\ufeff1", "1\u0661",
)  # fmt: skip
_STRINGS = (
    "", "a", "b", "aa", "é", "z\x7f", "\uffffa", "😀", "\t", "\u2028", r"\u0061", r"\u0000", r"\u001F", r"\ud83d",
    r"\ude00", r"\ud83d\ude00", r"\/\b\f\n\r\t\"\\", r"\x", r"\u+123", r"\u1_23",
)  # fmt: skip


def document(rng: random.Random, depth: int) -> str:
    kind, items = rng.randrange(4 if depth else 2), range(rng.randrange(4))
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


def test_a_value_that_needs_postgresql_gets_its_answer(databases):
    databases.run("CREATE TABLE t (id INT PRIMARY KEY, a TEXT UNIQUE, b VARCHAR(3) NOT NULL, j JSONB, i INTERVAL)")
    databases.run("CREATE INDEX ON t (lower(b))")
    databases.run("CREATE TABLE u (id INT PRIMARY KEY, a TEXT UNIQUE, b VARCHAR(3) NOT NULL, j JSONB, i INTERVAL)")
    rows = [
        ["a", "x", {"bb": 1, "c": [1.5]}, None],
        ["b", "Y", {"n": 1e-7}, None],
        ["c", "Y", None, "60 min"],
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


def test_a_join_without_rows_reports_the_errors_of_its_parameters(databases):
    databases.run("CREATE TABLE t (id INT PRIMARY KEY, up INT)")
    for tail in ("HAVING count(*) + 1 > 1 / ($1 + 1)", "GROUP BY a.id + 1 / ($1 + 1)", "LIMIT 0 OFFSET $1"):
        sql = f"SELECT count(*) FROM t AS a JOIN t AS b ON b.id = a.up {tail}"
        for value in (-1, 1):
            assert not difference(*databases.query(sql, [value]), is_ordered=False)
