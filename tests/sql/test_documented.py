"""The examples and limits in docs/sql.md are true."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from nodes.errors import NotSupported, TooLarge
from nodes.sql.ddl import SYSTEM_TABLE
from nodes.sql.plan import plan
from tests.sql.store import Store

PAGE = (Path(__file__).parents[2] / "docs" / "sql.md").read_text(encoding="utf-8")
BLOCKS = re.findall(r"^```sql( refused)?\n(.*?)^```$", PAGE, re.MULTILINE | re.DOTALL)


def statements(refused: bool) -> list[str]:
    blocks = [text for mark, text in BLOCKS if bool(mark) is refused]
    return [statement.strip() for text in blocks for statement in re.split(r";\n", text) if statement.strip()]


def test_the_supported_examples_run():
    store = Store()
    given = [store.execute(sql) for sql in statements(refused=False)]
    assert len(given) > 10
    assert sum(result.row_count for result in given) == 18
    assert list(store.tables) == [SYSTEM_TABLE.name]


@pytest.mark.parametrize("sql", statements(refused=True))
def test_the_unsupported_examples_are_refused(sql):
    with pytest.raises(NotSupported) as caught:
        Store().execute(sql)
    assert caught.value.info.sqlstate == "0A000"


def insert(first, count):
    return "INSERT INTO t VALUES " + ", ".join(f"({number}, 2, 3, 4)" for number in range(first, first + count))


# Maps the pattern of a documented limit to a function that builds a statement of that size with its parameters.
BOUNDS = {
    r"an INSERT of ([\d,]+) rows of four values": lambda count: (insert(0, count),),
    r"text has at most ([\d,]+) characters": lambda count: (f"SELECT '{'a' * (count - 9)}'",),
    r"and ([\d,]+)\s+words, values and signs": lambda count: (
        f"SELECT {'-' * (count % 2)}1 IN ({', '.join(['1'] * ((count - 4) // 2))})",
    ),
    r"patterns up to ([\d,]+) characters": lambda count: ("SELECT $1 LIKE $1", "a" * count),
    r"exact, up to ([\d,]+) digits": lambda count: (f"SELECT 1e{count // 2} * 1e{(count - 1) // 2}",),
    r"written with up to ([\d,]+) characters": lambda count: ("SELECT $1::numeric", "9" * count),
}


def number_told(pattern):
    (found,) = re.findall(pattern, PAGE)
    return int(found.replace(",", ""))


@pytest.fixture
def store():
    made = Store()
    made.execute("CREATE TABLE t (a INT, b INT, c INT, d INT, PRIMARY KEY (a, b)) SHARD BY (b)")
    return made


@pytest.mark.parametrize("pattern", BOUNDS)
def test_each_limit_is_as_documented(store, pattern):
    count = number_told(pattern)
    (sql, *params), (longer, *others) = map(BOUNDS[pattern], (count, count + 1))
    store.execute(sql, params)
    with pytest.raises((TooLarge, NotSupported)):
        store.execute(longer, others)


def test_the_limit_on_result_rows_is_as_documented(store):
    count = number_told(r"result has at most ([\d,]+) rows")
    for first in range(0, count, 500):
        store.execute(insert(first, 500))
    assert store.execute("SELECT a FROM t").row_count == count
    store.execute(insert(count, 1))
    with pytest.raises(TooLarge, match=f"{count} rows .* on each shard"):
        store.execute("SELECT a FROM t")


def test_the_limits_on_row_locks_are_as_documented(store):
    def locks(*counts):
        lists = [", ".join(map(str, range(count))) for count in counts]
        bound = plan("DELETE FROM t WHERE a IN ({}) AND b IN ({})".format(*lists), store).bind(0, [], store.shards)
        return sum(len(fragment.locks) for fragment in bound.fragments.values())

    one = number_told(r"up to ([\d,]+) values of one list")
    several = number_told(r"or ([\d,]+)\s+combinations of several")
    assert locks(1, one) > one > locks(1, one + 1)
    assert locks(2, several // 2) > several > locks(2, several // 2 + 1)
