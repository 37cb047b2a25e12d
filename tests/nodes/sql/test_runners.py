"""Tests the runners of `make sql-logic` and `make sql-django` on short inputs, including that they notice faults."""

from __future__ import annotations

import pytest

from tests.nodes.sql import django_replay, logic
from tests.nodes.sql.differential import QueryOutcome

LOGIC = """statement ok
CREATE TABLE t (a INT, b TEXT)

statement ok
INSERT INTO t VALUES (2, ''), (1, NULL)

# a comment
query IT rowsort
SELECT * FROM t
----
1
NULL
2
(empty)

skipif postgresql
statement ok
PRAGMA nothing

query I nosort label-1
SELECT a FROM t ORDER BY a
----
2 values hashing to 6ddb4095eb719e2a9f0a3f95677d24e0

query I nosort
SELECT total(a) FROM t
----
3
"""
DJANGO = [
    ("setup", "CREATE TABLE t (id INT PRIMARY KEY, a INT)"),
    ("C:Class", "INSERT INTO t SELECT id, id / 10 FROM generate_series(19, 0, -1) AS id"),
    ("T:Class.first", "DELETE FROM t WHERE id > 2"),
    ("T:Class.first", "INSERT INTO t VALUES (1)"),
    ("END", ""),
    ("T:Class.second", "SELECT id FROM t ORDER BY a LIMIT 11"),
    ("T:Class.second", "SELECT random()"),
    ("T:Class.second", "CREATE INDEX ON t (a)"),
    ("END", ""),
]


def corrupt_results(monkeypatch, store, change):
    """Makes the store's answers to SELECTs wrong."""
    query = store.query
    monkeypatch.setattr(
        store, "query", lambda sql, *rest: (change if "SELECT " in sql[:7] else QueryOutcome._make)(query(sql, *rest))
    )


def reversed_rows(answer):
    return answer._replace(rows=answer.rows[::-1])


@pytest.mark.parametrize(
    ("change", "counts"),
    [
        (QueryOutcome._make, {logic.RIGHT: 4, logic.AS_POSTGRES: 1}),
        (reversed_rows, {logic.RIGHT: 3, logic.AS_POSTGRES: 1, logic.WRONG: 1}),
        (lambda _: QueryOutcome("0A000"), {logic.RIGHT: 2, logic.UNANSWERED: 3}),
    ],
    ids=["right", "in the wrong order", "refused"],
)
def test_each_record_of_a_logic_test_gets_its_verdict(databases, tmp_path, monkeypatch, change, counts):
    (tmp_path / "short.test").write_text(LOGIC)
    corrupt_results(monkeypatch, databases.ours, change)
    assert logic.run(databases, tmp_path / "short.test") == counts


@pytest.mark.parametrize(
    ("change", "reason"), [(QueryOutcome._make, django_replay.TIES), (reversed_rows, django_replay.UNEXPLAINED)]
)
def test_a_different_order_is_excused_only_among_ties(databases, monkeypatch, change, reason):
    corrupt_results(monkeypatch, databases.ours, change)
    replay = django_replay.Replay(databases)
    replay.run([context, "default", sql, False, sql, None] for context, sql in DJANGO)
    assert replay.counts == {django_replay.EQUAL: 5, django_replay.NONDETERMINISTIC: 1, reason: 1}
