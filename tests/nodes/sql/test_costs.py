"""No text from a client can keep a node or its workers busy. These inputs once took seconds or minutes.

Each input used to exceed the limit many times over. Only `make test-long` measures the time.
"""

from __future__ import annotations

import contextlib
import time
from contextlib import contextmanager, suppress

import pytest

from nodes.sql.text import MAX_LENGTH, ParameterStyle, read
from nodes.sql.values import types
from nodes.sql.values.patterns import like
from tests.nodes.sql.differential import REFUSED, difference
from tests.support.embedded_postgres import Schema
from tests.support.samples import ACCOUNTS
from tests.support.tiers import long
from txstore.errors import BadRequest, TooLarge

pytestmark = pytest.mark.slow

MAX_SECONDS = 5.0
LONG = 1_000_000  # characters
SHORT = 1_000


@contextmanager
def limited_cpu_time():
    started = time.thread_time()
    yield
    assert time.thread_time() - started < MAX_SECONDS


@pytest.fixture(params=[pytest.param(contextlib.nullcontext, id="result"), long(limited_cpu_time, id="time")])
def time_limit(request):
    return request.param


@pytest.mark.parametrize("type", ["INT", "BIGINT", "BOOLEAN", "NUMERIC", "DOUBLE PRECISION", "BYTEA", "UUID"])
@pytest.mark.parametrize("text", ["9", "0", " ", ".", "1.9", "\\x", "a "], ids=repr)
def test_a_long_invalid_literal_is_refused_quickly(time_limit, type, text):
    whole = text + text[-1] * LONG + "!"
    with time_limit(), pytest.raises(BadRequest):
        types.from_text(whole if type != "BYTEA" else "\\x" + whole, type)


@pytest.mark.parametrize(
    ("text", "pattern"),
    [
        ("a" * LONG, "%" + "a" * 50_000 + "b%"),
        ("a" * LONG, "%a" * 40_000 + "b"),
        ("ab" * LONG, "%" + "ab" * 40_000 + "bb%"),
        ("a" * LONG, "a_" * 50_000),
    ],
    ids=["a long run", "many runs", "a run that nearly repeats", "a run at the beginning"],
)
def test_a_like_mismatch_is_found_quickly(time_limit, text, pattern):
    with time_limit():
        assert like(text, pattern, "\\") == 0


@pytest.mark.parametrize("pattern", ["%a_b%", "%" + "a_" * 5_000 + "b%", "%" + "a" * 50_000 + "_b%"], ids=len)
def test_the_cost_of_a_pattern_with_underscores_is_bounded(time_limit, pattern):
    with time_limit(), pytest.raises(TooLarge):
        like("a" * LONG, pattern, "\\")
    prose = "The quick brown fox jumps over the lazy dog. " * 20_000
    assert like(prose, "%quick_brown%lazy_dog_%", "\\") == 1
    assert like(prose, "%e_x%", "\\") == 0


def test_a_number_with_very_many_digits_gets_the_answer_of_postgresql_or_is_refused(databases):
    for sql, *params in [
        ("SELECT 1e-4400 + 1",),
        ("SELECT 1e999 * 1e999 * 1e999 * 1e999 * 1e999",),
        ("SELECT 1e-3000 * 1e-3000",),
        (f"SELECT -{'9' * 4301}",),
        (f"SELECT 1 ORDER BY {'9' * 4301}",),
        (f"SELECT 1 WHERE 1 < {'9' * 4301}",),
        (f"SELECT 1 LIMIT {'9' * 4301}",),
        ("SELECT '1e999999'::numeric",),
    ]:
        assert not difference(*databases.query(sql, params), is_ordered=True), sql[:50]
    for sql, value in [("SELECT 1.0 * $1 * $1 * $1 * $1", "1e1500"), ("SELECT $1 + 1.5", "1e-4400")]:
        assert databases.ours.query(sql, [value]).error == REFUSED


def test_arithmetic_works_on_numbers_with_many_digits(store):
    found = store.execute("SELECT 1e-1990 * 1e-1990 > 0, 1e990 * 1e990 / 3e1980 < 1, 1e990 % 7, -1e-990 < 0")
    assert found.rows == [[True, True, str(10**990 % 7), True]]


@pytest.fixture(scope="module")
def schema() -> Schema:
    return Schema(ACCOUNTS, f"CREATE TABLE wide (a INT PRIMARY KEY, {', '.join(f'c{i} INT' for i in range(999))})")


def nested(text: str, innermost: str) -> str:
    for _ in range(16):
        innermost = text.format(innermost)
    return innermost


@pytest.mark.long
@pytest.mark.parametrize(
    "sql",
    [
        nested("CASE {} WHEN 1 THEN 1 WHEN 2.5 THEN 2 END", "id"),
        nested("coalesce(({}) BETWEEN open AND true, open)", "open"),
        nested("coalesce(({}) IN (open, true, false, NOT open), open)", "open"),
        nested("nullif({}, 1)", "id"),
        nested("date_trunc('day', {})", "now()"),
        nested("(balance < 1.5 OR ({}))", "open"),
        nested("((id, (id, {}) > (1, true)) > (1, true))", "open"),
    ],
    ids=["CASE", "BETWEEN", "IN", "nullif", "date_trunc", "OR", "rows"],
)
def test_repeated_operands_do_not_double_with_each_nesting_level(time_limit, schema, sql):
    with time_limit(), suppress(TooLarge):
        schema.plan(f"SELECT {sql} FROM accounts")


@pytest.mark.long
@pytest.mark.parametrize("part", ["(", "'", "$a", "/*", "1,", '"', "e'\\", "?", ":a "])
def test_a_long_text_is_split_quickly_and_one_beyond_the_limit_is_refused(time_limit, part):
    with time_limit(), suppress(BadRequest, TooLarge):
        read(part * (LONG // 10), ParameterStyle.QUESTION_MARKS)
    with pytest.raises(TooLarge):
        read(part * (MAX_LENGTH + 1), ParameterStyle.QUESTION_MARKS)


def repeated(head: str, unit: str, tail: str = "", separator: str = ",") -> str:
    """Repeats `unit` as often as it fits into SHORT characters."""
    count = (SHORT - len(head + tail)) // len(unit + separator)
    return head + separator.join([unit] * count) + tail


def enclosed(before: str, innermost: str, after: str, head: str = "SELECT ") -> str:
    depth = (SHORT - len(head + innermost)) // len(before + after)
    return head + before * depth + innermost + after * depth


@pytest.mark.parametrize(
    "sql",
    [
        enclosed("text(", "1", ")"),
        enclosed("lower(", "'a'", ")"),
        enclosed("(", "1", ")"),
        "SELECT 1 FROM accounts " + " ".join(f"JOIN accounts a{at} USING (id)" for at in range(30)),
        enclosed("(SELECT ", "id", " FROM accounts)"),
        repeated("SELECT ", "1"),
        repeated("SELECT * FROM wide ORDER BY ", "a"),
        repeated("SELECT * FROM wide GROUP BY ", "a"),
        repeated("SELECT 1 FROM wide GROUP BY ", "a", separator="+"),
        repeated("SELECT a FROM wide WHERE 1/a IN (", "1/a", ")"),
        repeated("INSERT INTO wide VALUES ", "(1)"),
        repeated("SELECT ", "1e999*1e999*1e999*1e990/7"),
    ],
    ids=lambda sql: sql[:30],
)
def test_a_short_text_is_planned_with_little_work(time_limit, schema, sql):
    with time_limit():
        schema.plan(sql)


def test_a_thousand_rows_may_be_inserted_at_once(bank):
    rows = ", ".join(f"({number}, 'owner {number}', 100)" for number in range(1_000, 2_000))
    assert bank.execute(f"INSERT INTO accounts (id, owner, balance) VALUES {rows}").row_count == 1_000


@pytest.mark.long
def test_a_table_may_have_many_checks_without_names():
    checks = ", ".join(["CHECK (id > 0)"] * 1_000)
    table = Schema(f"CREATE TABLE checked (id INT PRIMARY KEY, {checks})").table("checked")
    assert len({check.name for check in table.checks}) == 1_000
