"""Tests the input, the output and the arithmetic of each type."""

from __future__ import annotations

import math
import random
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from fractions import Fraction

import pytest
from hypothesis import given
from hypothesis import strategies as st

from nodes.sql.fragments import ShardRows
from nodes.sql.values import datetimes, doubles, numerics, types
from nodes.sql.values.doubles import ExactSum
from nodes.storage.merge import merge
from tests.nodes.sql.differential import StoreClient, gathered
from tests.support.embedded_postgres import Schema
from txstore.errors import BadRequest

DOUBLES = st.floats(allow_nan=False)
FINITE = st.floats(allow_nan=False, allow_infinity=False)
TABLE = """CREATE TABLE v (id INT PRIMARY KEY, d float8, y bytea, i uuid, z timestamptz DEFAULT now(), r real,
    n numeric, day date, t time, s timestamp, j jsonb, a text[], span interval)"""


@pytest.fixture
def values(store: StoreClient) -> StoreClient:
    store.execute(TABLE)
    return store


CANONICAL = [
    ("d", 1, 1.0),
    ("d", 0.1, 0.1),
    ("d", "Infinity", math.inf),
    ("d", "-Infinity", -math.inf),
    ("d", -math.inf, -math.inf),
    ("d", 2**60, float(2**60)),
    ("y", b"\0\xff", b"\0\xff"),
    ("y", b"", b""),
    ("r", 0.1, 0.1),
    ("n", Decimal("1.50"), "1.50"),
    ("n", 0.1, "0.1"),
    ("day", date(2024, 2, 29), "2024-02-29"),
    ("t", time(1, 2, 3), "01:02:03"),
    ("s", "2024-02-29 01:02:03", "2024-02-29T01:02:03"),
    ("j", {"b": [1, None], "a": "x"}, {"a": "x", "b": [1, None]}),
    ("j", "text", "text"),
    ("a", ['"', None, "NULL", "\\", ""], ['"', None, "NULL", "\\", ""]),
    ("span", timedelta(hours=25), "1 day 01:00:00"),
    ("i", "{F0000000000000000000000000000001}", "f0000000-0000-0000-0000-000000000001"),
    ("z", "2024-02-29T13:00:00+01:00", datetime(2024, 2, 29, 12, tzinfo=UTC)),
    ("z", "1969-12-31 23:59:59.999999Z", datetime(1969, 12, 31, 23, 59, 59, 999999, tzinfo=UTC)),
    ("z", datetime(2024, 2, 29, 13, tzinfo=timezone(timedelta(hours=1))), datetime(2024, 2, 29, 12, tzinfo=UTC)),
    ("z", datetime.max.replace(tzinfo=UTC), datetime.max.replace(tzinfo=UTC)),
    ("d", None, None),
    ("y", None, None),
    ("i", None, None),
    ("z", None, None),
]


@pytest.mark.parametrize("path", [str, gathered])
def test_a_value_is_returned_in_the_canonical_form_of_its_type(values, path):
    for number, (column, value, out) in enumerate(CANONICAL):
        added = values.execute(
            path(f"INSERT INTO v (id, {column}) VALUES ($1, $2) RETURNING {column}"), [number, value]
        )
        search = f"SELECT {column} FROM v WHERE id = $1 AND {column} IS NOT DISTINCT FROM $2"
        found = values.execute(path(search), [number, value])
        assert added.rows == found.rows == [[out]]
        assert type(found.rows[0][0]) is type(out)


def test_floats_keep_every_bit_on_their_way_to_postgresql_and_back(values):
    rng = random.Random(1)
    numbers = [math.ldexp(rng.uniform(-1, 1), rng.randint(-1074, 1023)) for _ in range(2_000)]
    values.execute("INSERT INTO v (d, id) SELECT * FROM unnest($1::float8[]) WITH ORDINALITY", [numbers])
    for path in (str, gathered):
        assert [d for (d,) in values.execute(path("SELECT d FROM v ORDER BY id")).rows] == numbers


def test_nan_comes_out_as_nan(values):
    for number, value in enumerate([math.nan, "NaN"]):
        values.execute("INSERT INTO v (id, d) VALUES ($1, $2)", [number, value])
    assert all(math.isnan(d) for (d,) in values.execute("SELECT d FROM v").rows)
    assert values.execute("SELECT d = 'NaN' FROM v").rows == [[True], [True]]


REFUSED = [
    ("d", True, "22P02"),
    ("d", "1.5", "22P02"),
    ("d", "nan", "22P02"),
    ("r", 1e300, "22003"),
    ("y", "not base64", "22P02"),
    ("y", "AP8", "22P02"),
    ("y", 5, "22P02"),
    ("i", "f0000000", "22P02"),
    ("i", b"0123456789abcdef", "22P02"),
    ("z", "yesterday", "0A000"),
    ("z", "2024-02-29T13:00:00", "0A000"),
    ("z", "2024-02-29", "0A000"),
    ("z", "soon", "22007"),
    ("z", "2024-02-30T13:00:00Z", "22008"),
    ("z", datetime.fromisoformat("2024-02-29T13:00:00"), "0A000"),
    ("z", 1709211600, "22P02"),
    ("z", "2024-02-29T13:00:00\0Z", "22021"),
    ("d", datetime(2024, 2, 29, tzinfo=UTC), "22P02"),
    ("id", 1.0, "22P02"),
]


def test_a_value_of_another_type_is_refused(values):
    found = [(name, value, values.query(f"UPDATE v SET {name} = $1", [value]).error) for name, value, _ in REFUSED]
    assert found == REFUSED


def test_now_is_the_same_for_all_rows_shards_and_paths(values):
    values.execute("BEGIN")
    now = values.execute("SELECT now() LIMIT $1", [1]).rows
    values.execute("INSERT INTO v (id) VALUES (1), (2), (3), (4), (5), (6)")
    values.execute("INSERT INTO v (id) SELECT generate_series(7, 12)")
    assert values.execute("SELECT DISTINCT z FROM v").rows == now
    assert values.execute("SELECT count(*) FROM v WHERE z = now()").rows == [[12]]
    assert values.execute(gathered("SELECT current_timestamp")).rows == now


# -- doubles


@given(DOUBLES)
def test_a_double_survives_a_round_trip_through_text(value):
    assert doubles.text_to_double(doubles.double_to_text(value)) == value


@given(st.lists(FINITE, max_size=20), st.integers(1, 4), st.randoms())
def test_a_sum_is_exact_however_the_rows_are_distributed(values, shards, rng):
    try:
        expected = float(sum(map(Fraction, values), Fraction()))
    except OverflowError:
        return
    rng.shuffle(values)
    parts = [ExactSum() for _ in range(shards)]
    for value in values:
        rng.choice(parts).add(value)
    merged = ExactSum()
    for part in parts:
        merged.add_parts(part.parts())
    assert merged.total() == (expected if values else None)


@pytest.mark.parametrize(
    ("values", "total"),
    [
        ([1e308, 1e308, -1e308], 1e308),
        ([math.inf, 1.0], math.inf),
        ([math.inf, -math.inf], "NaN"),
        (["NaN", math.inf], "NaN"),
        ([None, None], None),
        ([None, 0.5], 0.5),
    ],
)
def test_sums_handle_huge_values_infinity_nan_and_null(values, total):
    one = ExactSum()
    for value in values:
        one.add(value)
    merged = ExactSum()
    merged.add_parts(one.parts())
    assert (one.total(), merged.total()) == (total, total)


def test_a_sum_out_of_range_is_an_error():
    one = ExactSum()
    for _ in range(2):
        one.add(1.7e308)
    with pytest.raises(BadRequest, match="overflow"):
        one.total()


# -- numerics and times

DECIMALS = st.decimals(allow_nan=False, allow_infinity=False, min_value=-(10**20), max_value=10**20, places=6)


@given(DECIMALS, DECIMALS)
def test_numerics_compare_and_add_by_value(left, right):
    one = f"{left:f}"
    other = f"{right:f}"
    assert numerics.compare(one, other) == (left > right) - (left < right)
    total = numerics.SCALARS["pg_numeric_add"][1](one, other)
    assert Fraction(total) == Fraction(left) + Fraction(right)


@given(st.datetimes(timezones=st.just(UTC)))
def test_a_time_survives_a_round_trip_through_text(moment):
    micros = datetimes.from_datetime(moment)
    assert datetimes.to_datetime(micros) == moment
    assert datetimes.text_to_timestamptz(datetimes.timestamptz_to_text(micros)) == micros


def test_every_type_accepts_null():
    for name in (*types.NATIVE.values(), "JSONB", "INT[]", "INTERVAL"):
        assert types.encoder(name)(None) is None


def test_grouping_across_shards_gives_the_same_result_as_on_one(store):
    rng = random.Random(3)
    store.execute("CREATE TABLE g (part INT, id INT, k float8, x float8, n BIGINT, PRIMARY KEY (part, id))")
    rows = [
        [rng.choice([0.5, math.inf, math.nan, None]), rng.uniform(-1e9, 1e9), rng.getrandbits(62)] for _ in range(200)
    ]
    insert = "INSERT INTO g VALUES ($1, $2, $3, $4, $5)"
    store.client.execute_many([(insert, [part, at, *row]) for at, row in enumerate(rows, 1) for part in (0, at)])
    sql = "SELECT k, count(*), sum(x), avg(x), sum(n), avg(n), count(DISTINCT n % 7) FROM g"
    spread, together = (store.execute(f"{sql} WHERE part {sign} 0 GROUP BY k ORDER BY k").rows for sign in ">=")
    assert repr(spread) == repr(together)
    assert len(spread) == 4


def test_merging_does_not_modify_the_rows_of_the_shards():
    """The shard's record may keep the rows, and they may be merged again."""
    bound = Schema(TABLE).bind("SELECT d, z FROM v WHERE id = 1")
    rows = {1: ShardRows([["NaN", 7]], 1)}
    first = merge(bound, rows)
    second = merge(bound, rows)
    assert repr(first) == repr(second)
    assert rows == {1: ShardRows([["NaN", 7]], 1)}
