"""Calls each operator, function and cast that the shards evaluate themselves, with values at the edges of its types.

The shards find one by its name and the families of its types. So the test tries every signature that PostgreSQL has
for such a name, because a wrong match would go unnoticed otherwise.
"""

from __future__ import annotations

import math
import random
from itertools import product

import pytest

from nodes.sql.pushdown import operators
from nodes.sql.values import types
from tests.nodes.sql.one_table import mismatch
from tests.support.tiers import sampled

SAMPLES = 30  # of the combinations of values, for each signature
_TIMESTAMPS = ["0001-01-01T00:00:00", "1969-12-31T23:59:59.999999", "2024-02-29T12:30:30.5", "9999-12-31T23:59:59"]
_TEXTS = ["", "a", "A", "aé€", "a%", "_", "\\\\", " 1 ", "abc  "]
VALUES = {
    "boolean": [True, False],
    "smallint": [0, 1, -1, 7, 32767, -32768],
    "integer": [0, 1, -1, 2, -7, 32768, 2**31 - 1, -(2**31)],
    "bigint": [0, 1, -1, 7, 2**31, 2**53 + 1, 2**63 - 1, -(2**63)],
    "real": [0.0, 0.1, -1.5, 16777216.0, math.inf, math.nan],
    "double precision": [0.0, -0.0, 0.1, 2.5, -3.5, 1e15, 2.0**31, 2.0**63, 1e308, 5e-324, math.inf, math.nan],
    "numeric": ["0", "0.00", "1.50", "-2.5", "0.001", "7", "2147483647.5", "1e30", "NaN", "Infinity", "-Infinity"],
    "text": _TEXTS,
    "character varying": _TEXTS,
    "bytea": [b"", b"\0", b"a\0b", b"\xff"],
    "uuid": ["0" * 32, "0197A3B4-0000-7fff-8000-00000000002a"],
    "date": ["0001-01-01", "1969-12-31", "2024-02-29", "9999-12-31", "infinity", "-infinity"],
    "time without time zone": ["00:00:00", "12:30:30.5", "23:59:59.999999"],
    "timestamp without time zone": [*_TIMESTAMPS, "infinity", "-infinity"],
    "timestamp with time zone": [*(f"{each}Z" for each in _TIMESTAMPS), "infinity", "-infinity"],
}
_LISTED = {*operators.COMPARISONS, *(key[0] for key in (*operators._TEMPLATES, *operators._INTEGER_RESULTS))}
NAMES = sorted(_LISTED - {"text", "numeric", "varchar"})  # the shards run these only as casts
_OPERATORS = """SELECT array_remove(ARRAY[oprleft, oprright], 0)::regtype[] FROM pg_operator WHERE oprname = $1"""
_FUNCTIONS = """SELECT proargtypes::regtype[] FROM pg_proc WHERE proname = $1 AND prokind = 'f'"""
_TYPMOD_TYPES = ("varchar(2)", "numeric(3, 1)", "numeric(2, -1)", "numeric(2, 4)", "timestamp(0)", "time(0)")
_INTERVALS = ("1 day", "-25 hours", "1 microsecond", "1 month")
_UNITS = ("second", "minute", "hour", "day", "month", "DAY")


def differences(databases, exprs):
    """Compares the forms that the shards run. Each is an expression over `{}`, and the types of its arguments."""
    found = []
    pushdown = 0
    for expr, arg_types in exprs:
        sql = "SELECT " + expr.format(*(f"${at}::{type}" for at, type in enumerate(arg_types, 1)))
        nulls = [None] * len(arg_types)
        if databases.theirs.query(sql, nulls).error or not databases.ours.is_pushed_down(sql, nulls):
            continue
        pushdown += 1
        combinations = list(product(*([*VALUES[type], None] for type in arg_types)))
        for params in random.Random(sql).sample(combinations, min(SAMPLES, len(combinations))):
            diff = mismatch(sql, *databases.query(sql, params), is_ordered=True)
            found += [f"{sql} {params}{diff}"] if diff else []
    assert pushdown, "the shards run none of these"
    return "\n".join(found)


def test_every_type_of_the_engine_has_values_here(databases):
    names = databases.theirs.query("SELECT format_type(unnest($1::oid[]), NULL)", [list(types.NATIVE)]).rows
    assert {name for (name,) in names} == set(VALUES)


@pytest.mark.parametrize("name", sampled(NAMES, 6))
def test_each_signature_gives_the_values_and_errors_of_postgresql(databases, name):
    exprs = []
    for (arg_types,) in databases.theirs.query(_FUNCTIONS if name[0].isalpha() else _OPERATORS, [name]).rows:
        placeholders = ["{}"] * len(arg_types)
        expr = (
            f'"{name}"({", ".join(placeholders)})'
            if name[0].isalpha()
            else f"{'{}' * (len(arg_types) - 1)} {name} {{}}"
        )
        exprs += [(expr, arg_types)] if set(arg_types) <= set(VALUES) else []
    diff = differences(databases, exprs)
    assert not diff, diff


@pytest.mark.long
def test_casts_and_the_arithmetic_of_times_agree_with_postgresql(databases):
    exprs = [f"{{}}::{type}" for type in (*VALUES, *_TYPMOD_TYPES)]
    exprs += [f"{{}} {sign} interval '{span}'" for sign, span in product("+-", _INTERVALS)]
    exprs += [f"date_trunc('{unit}', {{}})" for unit in _UNITS]
    diff = differences(databases, [(expr, [type]) for expr, type in product(exprs, VALUES)])
    assert not diff, diff
