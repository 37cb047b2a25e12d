"""Compares the store with PostgreSQL on known traps and on random expressions over one table.

Each statement runs as it is, which mostly means on the shards. The traps, and a quarter of the random statements, also
run in a form that must be gathered.
"""

from __future__ import annotations

import random
from itertools import product

import pytest

from nodes.sql.values import text_format
from tests.nodes.sql.differential import PATHS
from tests.nodes.sql.expressions import Generator
from tests.nodes.sql.one_table import TRAPS, mismatches
from tests.support.tiers import long

pytestmark = pytest.mark.slow

ROUNDS = 900
PARTS = 10


WITH_LINE_BREAKS = [
    "SELECT 'a\nb' LIKE 'a_b'",
    "SELECT 2 --2\n",
    f"SELECT {', '.join(['1'] * 1_664)}",
    f"SELECT {', '.join(['1'] * 1_665)}",
    "SELECT -- x\n id /* y /* z */ */ FROM t WHERE id = 1;",
]

WITH_PARAMETERS: list[tuple[str, list[object]]] = [
    ("SELECT $1", ["x"]),
    ("SELECT $1 + 1", [5]),
    ("SELECT $1 + $2", [1, 2]),
    ("SELECT $1 || 'x'", ["a"]),
    ("SELECT $1::int + $1", [4]),
    ("SELECT id FROM t WHERE id = $1", [3]),
    ("SELECT id FROM t WHERE id IN ($1, $2) ORDER BY id", [3, 5]),
    ("SELECT $1 = $2", ["a", "a"]),
    ("SELECT id FROM t WHERE b = $1 OR a = $1", [5]),
    ("SELECT coalesce($1, a) FROM t WHERE id = 1", [None]),
    ("SELECT $1 AND true", [None]),
    ("SELECT a + $1 FROM t WHERE id = 6", [2147483647]),
    ("SELECT b - $1 FROM t WHERE id = 6", [2147483648]),
    ("SELECT 1 / $1", [0]),
    ("SELECT $1 LIKE $2", ["ab", "a%"]),
    ("INSERT INTO t (id, a, s) VALUES ($1, $2 + 1, $3) RETURNING *", [100, 5, "x"]),
    ("UPDATE t SET b = b + $1 WHERE id = $2 AND b >= $1 RETURNING b", [10, 4]),
    ("SELECT id FROM t ORDER BY id LIMIT $1 OFFSET $2", [2, 1]),
    ("SELECT count($1)", [1]),
    ("SELECT $1 IS NULL", ["x"]),
    ("SELECT $1 IS NULL AND $1 = 1", [1]),
    ("SELECT $1 = 1 AND $1 IS NULL", [1]),
    ("SELECT id FROM t WHERE false AND a = $1", [3]),
    ("UPDATE t SET a = 1 WHERE a = $1 AND false", [3]),
    ("SELECT id FROM t ORDER BY $1, id", ["x"]),
    ("SELECT CASE WHEN id = $1 THEN $2 ELSE s END FROM t WHERE id = 3", [3, "q"]),
    ("SELECT id FROM t WHERE id BETWEEN $1 AND $2 ORDER BY 1", [2, 4]),
    ("SELECT $1, a = $1 FROM t", [1]),
    ("SELECT nullif($1, 3)", [3]),
    ("SELECT length($1)", ["abc"]),
    ("SELECT -$1", [3]),
    ("SELECT $1 IN (1, 3000000000)", [3]),
    ("INSERT INTO t (id, a) VALUES ($2, $1) RETURNING id + $1, id, a", [5, 100]),
    ("INSERT INTO t (id, a) VALUES ($2, $1), ($2 + 1, $1) RETURNING id + $1, id, a", [5, 100]),
    ("SELECT $1 * 1.5, d + $1 FROM t WHERE id = 3", [2]),
    ("SELECT $1 * 1.5", [2.5]),
    ("SELECT d + $1 FROM t WHERE id = 4", [0.1]),
    ("SELECT d + $1 FROM t WHERE id = 4", ["NaN"]),
    ("SELECT $1::float8, $2::float8", [float("inf"), -0.0]),
    ("SELECT $1 + 1.5::float8", [9007199254740993]),
    ("SELECT id FROM t WHERE d = $1 ORDER BY id", [1]),
    ("SELECT id FROM t WHERE id = 3 AND d > $1", [1e300]),
    ("SELECT id FROM t WHERE i = $1", ["{0197A3B4-0000-7FFF-8000-00000000002A}"]),
    ("SELECT id FROM t WHERE i = $1", ["x"]),
    ("SELECT id FROM t WHERE y = $1 ORDER BY id", [b"\0"]),
    ("SELECT $1::bytea, $1", [b"\0\xff\\"]),
    ("SELECT id FROM t WHERE z = $1 ORDER BY id", ["2024-02-29T13:00:00+01:00"]),
    ("SELECT $1::timestamptz, $2::timestamptz", ["2024-02-29T13:00:00.5Z", None]),
    ("SELECT $1::timestamptz", ["tomorrow or so"]),
    (
        "INSERT INTO t (id, d, y, i, z) VALUES ($1, $2, $3, $4, $5) RETURNING *",
        [100, 0.1, b"ab", "0" * 32, "2024-02-29T13:00:00+01:00"],
    ),
    ("UPDATE t SET d = $1, z = $2 WHERE id = $3 RETURNING d, z", [1, "1999-12-31T23:59:59Z", 3]),
    ("SELECT f, count(*) FROM t GROUP BY f HAVING count(*) > $1 ORDER BY f LIMIT $2", [2, 5]),
    ("SELECT a + $1, count(*) FROM t WHERE a < 1000 GROUP BY a + $1 ORDER BY 1", [3]),
    ("SELECT a + $1, count(*) FROM t GROUP BY a + $2 ORDER BY 1", [3, 3]),
    ("SELECT f FROM t GROUP BY f HAVING sum(b) > $1 ORDER BY f", [100]),
    ("SELECT f FROM t GROUP BY f HAVING avg(a) > $1 ORDER BY f", [1.5]),
    ("SELECT $1, count(*) FROM t GROUP BY $1", ["x"]),
    ("SELECT $1 FROM t GROUP BY a ORDER BY a", ["x"]),
    ("SELECT sum(d) > $1 FROM t", [1]),
    ("SELECT id, id + $1::numeric FROM t WHERE id < 3 ORDER BY id", ["9" * 3_999]),
    ("SELECT max(id * $1::numeric), min(id * $1::numeric) FROM t", ["-1.50"]),
    ("SELECT max(nullif(id, 3) + $1::numeric) FROM t", ["NaN"]),
]


@pytest.mark.parametrize(
    ("shared", "part"),
    [case if case == ("event loop", 0) else long(*case) for case in product(PATHS, range(PARTS))],
    indirect=["shared"],
)
def test_known_traps_agree_with_postgresql(with_table, part):
    found = [line for sql in [*TRAPS, *WITH_LINE_BREAKS][part::PARTS] for line in mismatches(with_table, sql)]
    assert not found, "\n".join(found)


@pytest.mark.parametrize("shared", PATHS, indirect=True)
def test_parameters_take_the_types_that_postgresql_gives_them(with_table):
    found = [line for sql, params in WITH_PARAMETERS for line in mismatches(with_table, sql, params)]
    assert not found, "\n".join(found)


@pytest.mark.fuzz
@pytest.mark.parametrize("shared", ["event loop"], indirect=True)
@pytest.mark.parametrize(("type", "max_power"), [("REAL", 127), ("DOUBLE PRECISION", 1023)])
def test_floats_have_the_digits_of_postgresql(shared, seed, type, max_power):
    rng = random.Random(seed)
    numbers = [
        float(f"{rng.randint(-(10**digits), 10**digits)}e{rng.randint(-20, 21)}") for digits in [*range(17)] * 200
    ]
    numbers += [2e23, *(2.0**power for power in range(-max_power, max_power + 1))]
    query = f"SELECT n::float8, n::text FROM unnest($1::float8[]::{type}[]) AS n"
    pairs = shared.theirs.query(query, [numbers]).rows
    assert len(pairs) == len(numbers)
    assert [text for number, text in pairs if text_format._WRITERS[type](float(number)) != text] == []


@pytest.mark.long
@pytest.mark.fuzz
@pytest.mark.parametrize(("shared", "offset"), [("event loop", 1), ("workers", 2)], indirect=["shared"])
def test_random_statements_agree_with_postgresql(with_table, seed, offset):
    rng = random.Random(seed + offset)
    generator = Generator(rng)
    statements = [generator.select() if rng.random() < 0.7 else generator.write() for _ in range(ROUNDS)]
    found = [line for at, sql in enumerate(statements) for line in mismatches(with_table, sql, gathers=at % 4 == 0)]
    assert not found, "\n".join(found)


@pytest.mark.parametrize("shared", ["event loop"], indirect=True)
@pytest.mark.parametrize(
    ("name", "literal"),
    [
        ("a'b", """'"a''b"'"""),
        ("a\\b", r"""E'"a\\b"'"""),
        ("a-b", "'public.a-b'"),
        ("a-c", "$q$a-c$q$"),
        ("aé", r"U&'a\00e9'"),
        ("bé", "U&'b!+0000e9' UESCAPE '!'"),
        ("cé", r"E'\143\xc3\xa9'"),
        ("d😀😀", r"E'd\ud83d\ude00\U0001f600'"),
        ("e\tf", r"""E'"e\tf"'"""),
        ("lines", "'li'\n'nes'"),
    ],
)
def test_the_first_use_of_a_name_may_be_in_a_string_with_escapes(shared, name, literal):
    assert not shared.ours.query(f'CREATE SEQUENCE "{name}"').error
    assert shared.ours.query(f"SELECT setval({literal}, 5)").rows == [[5]]
    assert not shared.ours.query(f'DROP SEQUENCE "{name}"').error
