"""The examples and limits in docs/reference/sql.md are true."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from nodes.storage.sqlite.connection import RESULT_ROWS
from tests.nodes.sql.differential import REFUSED
from tests.support.embedded_postgres import Schema
from tests.support.tiers import sampled
from txstore.protocol.lexer import split_statements

pytestmark = pytest.mark.slow

PAGE = (Path(__file__).parents[3] / "docs" / "reference/sql.md").read_text(encoding="utf-8")
BLOCKS = re.findall(r"^```sql\n(.*?)^```$", PAGE, re.MULTILINE | re.DOTALL)


TABLE = "CREATE TABLE t (a INT, b INT, PRIMARY KEY (a, b)) SHARD BY (b)"


def test_the_examples_run(store):
    statements = [text[each[0].start : each[-1].end] for text in BLOCKS for each in split_statements(text)]
    assert statements
    for sql in statements:
        store.execute(sql)


def test_statements_about_a_session_are_refused_without_one(store):
    assert {store.query(sql).error for sql in ("SET TIME ZONE 'CET'", "START TRANSACTION")} == {REFUSED}


def documented_number(pattern):
    (found,) = re.findall(pattern.replace(" ", r"\s+"), PAGE)
    return int(found.replace(",", ""))


# Maps the pattern of a documented limit to a function that builds a statement of that size with its parameters.
BOUNDS = {
    r"([\d,]+) characters, [\d,]+ parameters": lambda count: (f"SELECT 1 --{'a' * (count - 11)}", []),
    r"characters, ([\d,]+) parameters": lambda count: (f"SELECT 1 IN ({', '.join('?' * count)})", [1] * count),
    r"NUMERIC of up to ([\d,]+) digits": lambda count: (
        "SELECT $1::numeric * $2",
        [f"1e{count // 2}", f"1e{(count - 1) // 2}"],
    ),
    r"columns of a table \| ([\d,]+)": lambda count: (
        f"CREATE TABLE t{count} (a INT PRIMARY KEY{''.join(f', c{at} INT' for at in range(1, count))})",
        [],
    ),
}


@pytest.mark.parametrize("pattern", sampled(BOUNDS, 3))
def test_each_limit_is_as_documented(store, pattern):
    count = documented_number(pattern)
    store.execute(*BOUNDS[pattern](count))
    assert store.query(*BOUNDS[pattern](count + 1)).error[:2] in ("54", "0A")


@pytest.mark.long
def test_a_result_may_have_more_rows_than_the_shards_can_merge(store):
    count = RESULT_ROWS
    store.execute(TABLE)
    store.execute("INSERT INTO t SELECT b, b FROM generate_series(0, $1::int) AS b", [count])
    assert store.execute("SELECT a FROM t WHERE a > 0").row_count == count
    assert store.execute("SELECT a FROM t ORDER BY a LIMIT $1", [count]).row_count == count
    for sql in ("SELECT a FROM t", "SELECT a FROM t ORDER BY a", "SELECT a, count(*) FROM t GROUP BY a"):
        assert sorted(row[0] for row in store.execute(sql).rows) == list(range(count + 1))


def test_the_limit_on_row_locks_is_as_documented():
    def locks(count):
        bound = schema.bind(f"DELETE FROM t WHERE b = 1 AND a IN ({', '.join(map(str, range(count)))})")
        return sum(len(fragment.locks) for fragment in bound.fragments.values())

    schema = Schema(TABLE)
    limit = documented_number(r"locks those keys \(up to ([\d,]+)")
    assert locks(limit) > limit > locks(limit + 1)
