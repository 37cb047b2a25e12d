"""Lists the operators, functions, casts and aggregates that the shards evaluate themselves.

Each is found by its name in PostgreSQL and the families of its argument types (`types.family`). The result is a
template of the engine's SQL, in which `{0}` and `{1}` stand for the arguments. A function that begins with `pg_` is one
of ours (nodes/sql/values/), and may raise PostgreSQL's error. `~~` is PostgreSQL's name for LIKE.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from nodes.sql.schema import (
    BIGINT,
    BOOLEAN,
    BYTEA,
    DATE,
    DOUBLE,
    INT,
    NUMERIC,
    REAL,
    TEXT,
    TIMESTAMP,
    TIMESTAMPTZ,
    UUID,
)
from nodes.sql.values.collations import Casing
from nodes.sql.values.datetimes import DAY, INFINITE
from nodes.sql.values.engine_literals import literal
from nodes.sql.values.types import BITS, DATETIMES, INTEGERS, family
from txstore.protocol.requests import TimeSettings

COMPARISONS = ("=", "<>", "<", "<=", ">", ">=")
FIXED_INTERVAL = "span"  # the type of a constant interval without months, which is a pair of days and microseconds
LITERAL_INTERVAL = "literal span"  # the type of a template's parameter that holds one as text (values/intervals.py)

# These read the days and the time of a LITERAL_INTERVAL, such as '2 days 03:00:00', each as microseconds.
_DAYS = f"(CASE WHEN instr({{1}}, 'day') THEN CAST({{1}} AS INTEGER) * {DAY} ELSE 0 END)"
_TIME = "coalesce(pg_text_to_moment('1970-01-01 ' || substr({1}, nullif(instr({1}, ':'), 0) - 2) || 'Z'), 0)"

_ARITHMETIC = {"+": "add", "-": "subtract", "*": "multiply", "/": "divide"}
_UNITS = {"second": 1_000_000, "minute": 60_000_000, "hour": 3_600_000_000, "day": DAY}
_SAME = "{0}"
_AS_TEXT = "CAST({0} AS TEXT)"


def _floor(unit: int) -> str:
    """Returns the template that rounds a time down to a multiple of `unit` microseconds. Infinity stays as it is."""
    rounded = f"{{0}} - ({{0}} % {unit} + {unit}) % {unit}"
    return f"(CASE WHEN abs({{0}}) = {INFINITE['infinity']} THEN {{0}} ELSE {rounded} END)"


_INTEGER_RESULTS: dict[tuple[str, ...], str] = {  # the result's type adds a check of the range
    **{(sign, BIGINT, BIGINT): f"{{0}} {sign} {{1}}" for sign in "+-*"},
    ("/", BIGINT, BIGINT): "pg_divide({0}, {1})",
    **{(name, BIGINT, BIGINT): "pg_modulo({0}, {1})" for name in ("%", "mod")},
    ("-", BIGINT): "-{0}",
    ("abs", BIGINT): "pg_absolute({0})",
    **{(name, BIGINT): "{0}" for name in ("int2", "int4")},
}
_TEMPLATES: dict[tuple[str, ...], str] = {
    **{(sign, DOUBLE, DOUBLE): f"pg_double_{name}({{0}}, {{1}})" for sign, name in _ARITHMETIC.items()},
    **{(sign, NUMERIC, NUMERIC): f"pg_numeric_{name}({{0}}, {{1}})" for sign, name in _ARITHMETIC.items()},
    **{(name, NUMERIC, NUMERIC): "pg_numeric_modulo({0}, {1})" for name in ("%", "mod")},
    ("-", DOUBLE): "pg_double_negate({0})",
    ("-", NUMERIC): "pg_numeric_negate({0})",
    ("abs", DOUBLE): "pg_double_absolute({0})",
    ("abs", NUMERIC): "pg_numeric_absolute({0})",
    **{("||", *pair): "({0} || {1})" for pair in ((TEXT, TEXT), (TEXT, BIGINT), (BIGINT, TEXT))},
    ("||", BYTEA, BYTEA): "pg_bytes_joined({0}, {1})",
    ("~~", TEXT, TEXT): "pg_like({0}, {1}, '\\')",
    ("!~~", TEXT, TEXT): "(NOT pg_like({0}, {1}, '\\'))",
    ("~~", TEXT, TEXT, TEXT): "pg_like({0}, {1}, {2})",
    ("!~~", TEXT, TEXT, TEXT): "(NOT pg_like({0}, {1}, {2}))",
    **{(name, type): "length({0})" for name in ("length", "char_length") for type in (TEXT, BYTEA)},
    **{(name, TEXT, BIGINT): "pg_substring_from({0}, {1})" for name in ("substr", "substring")},
    **{(name, TEXT, BIGINT, BIGINT): "pg_substring({0}, {1}, {2})" for name in ("substr", "substring")},
    **{("+", type, FIXED_INTERVAL): "pg_moment_shifted({0}, {1})" for type in DATETIMES},
    **{("-", type, FIXED_INTERVAL): "pg_moment_shifted({0}, -{1})" for type in DATETIMES},
    **{(sign, type, LITERAL_INTERVAL): f"pg_moment_shifted({{0}}, {sign}({_DAYS} + {_TIME}))"
       for sign in "+-" for type in DATETIMES},
    # Casts have the name of their result type.
    ("int8", BIGINT): _SAME,
    ("int4", BOOLEAN): _SAME,
    ("bool", BIGINT): "({0} <> 0)",
    **{(name, type): f"pg_{keyword}_to_{name}({{0}})" for name in ("int4", "int8")
       for type, keyword in ((DOUBLE, "double"), (NUMERIC, "numeric"))},
    ("float8", BIGINT): "CAST({0} AS REAL)",
    ("float8", NUMERIC): "pg_text_to_double({0})",
    ("numeric", BIGINT): _AS_TEXT,
    ("numeric", DOUBLE): "pg_double_to_numeric({0})",
    ("text", BIGINT): _AS_TEXT,
    **{("text", type): "({0} || '')" for type in (NUMERIC, UUID)},
    ("text", DOUBLE): "pg_double_to_text({0})",
    ("text", TIMESTAMPTZ): "pg_moment_to_text({0})",
    # The second argument is PostgreSQL's type modifier. Less 4, it is the length of a VARCHAR. For a NUMERIC, it has
    # the precision from bit 16 on, and the signed scale in its lowest 11 bits.
    ("varchar", TEXT, BIGINT, BOOLEAN): "pg_varchar({0}, {1} - 4, {2})",
    ("numeric", NUMERIC, BIGINT): "pg_numeric_fit({0}, ({1} - 4) >> 16, (({1} + 1020) & 2047) - 1024)",
    **{("date", type): _floor(DAY) for type in (TIMESTAMP, TIMESTAMPTZ)},
    **{(name, type): _SAME for name in ("timestamp", "timestamptz") for type in (DATE, TIMESTAMP, TIMESTAMPTZ)},
}  # fmt: skip


def template(name: str, types: Sequence[str], constants: Sequence[Any], result: str, times: TimeSettings) -> str | None:
    """Returns the template for a call, or None if the shards cannot evaluate it.

    `types` are those of the arguments, `constants` their values if they are constant, and `result` is the type of the
    call.
    """
    key = (name, *map(family, types))
    if REAL in types or result == REAL or (key == ("text", TIMESTAMPTZ) and not times.shows_iso_dates):
        return None
    if times.zone and TIMESTAMPTZ in (*types, result):
        return _in_zone(key, constants, literal(times.zone))
    # A cast of a smaller integer needs no check of the range.
    if key == ("int4", BIGINT) and types[0] != BIGINT:
        return _SAME
    if key in _INTEGER_RESULTS and result in INTEGERS:
        return f"pg_int{BITS[result] // 8}({_INTEGER_RESULTS[key]})"
    if name == "date_trunc" and len(types) == 2 and types[1] in DATETIMES and constants[0] in _UNITS:
        return _floor(_UNITS[constants[0]]).replace("{0}", "{1}")
    return _TEMPLATES.get(key)


def case_template(name: str, casing: Casing) -> str | None:
    """Returns the SQL of `lower` or `upper` (`name`) for a `Collation.casing`, or None if only PostgreSQL can compute
    it.

    SQLite's own functions know only ASCII, but are faster. So ours get only the texts that have other characters.
    """
    if casing == Casing.SIMPLE:
        return f"(CASE WHEN length({{0}}) < octet_length({{0}}) THEN pg_{name}({{0}}) ELSE {name}({{0}}) END)"
    return f"{name}({{0}})" if casing == Casing.ASCII else None


def _in_zone(key: tuple[str, ...], constants: Sequence[Any], zone: str) -> str | None:
    """Returns the template for a call with a TIMESTAMPTZ in another zone than UTC, or None.

    `zone` is an SQL literal.
    """
    local = f"pg_to_local({{0}}, {zone})"
    day = _floor(DAY).replace("{0}", local)
    if key in (("+", TIMESTAMPTZ, FIXED_INTERVAL), ("-", TIMESTAMPTZ, FIXED_INTERVAL)):  # a day may have 23 or 25 hours
        days, micros = (amount if key[0] == "+" else -amount for amount in constants[1])
        timestamp = f"pg_from_local(pg_moment_shifted({local}, {days * DAY}), {zone})" if days else "{0}"
        return f"pg_moment_shifted({timestamp}, {micros})"
    if key in (("+", TIMESTAMPTZ, LITERAL_INTERVAL), ("-", TIMESTAMPTZ, LITERAL_INTERVAL)):
        timestamp = f"pg_from_local(pg_moment_shifted({local}, {key[0]}{_DAYS}), {zone})"
        return f"pg_moment_shifted(CASE WHEN {_DAYS} THEN {timestamp} ELSE {{0}} END, {key[0]}{_TIME})"
    if key == ("date_trunc", TEXT, TIMESTAMPTZ) and constants[0] == "day":
        return f"pg_from_local({day}, {zone})".replace("{0}", "{1}")
    casts: dict[tuple[str, ...], str] = {
        ("text", TIMESTAMPTZ): f"pg_local_text({{0}}, {zone})",
        ("date", TIMESTAMPTZ): day,
        ("timestamp", TIMESTAMPTZ): local,
        **{("timestamptz", type): f"pg_from_local({{0}}, {zone})" for type in (DATE, TIMESTAMP)},
    }
    return casts.get(key)


def aggregate(name: str, type: str) -> tuple[str, list[str], str] | None:
    """Returns the templates for an aggregate over values of `type`, or None if the shards cannot evaluate it.

    These are its SQL over all rows, the partial aggregates of a shard, and the SQL that merges these. In the last one,
    `{0}`, `{1}` and so on stand for the partial aggregates. For example, `count` gives `count({0})` twice, and merges
    by a sum.
    """
    if name == "count":
        return "count({0})", ["count({0})"], "coalesce(sum({0}), 0)"
    if name in ("min", "max"):
        call = f"pg_numeric_{name}({{0}})" if type == NUMERIC else f"{name}({{0}})"
        return call, [call], call
    if name not in ("sum", "avg") or type == REAL or family(type) not in (BIGINT, NUMERIC, DOUBLE):
        return None
    whole, partials, merged = _sum(type, name == "avg")
    if name == "sum":
        return whole, partials, merged
    divide = "pg_double_divide" if type == DOUBLE else "pg_average"
    average = f"{divide}({whole}, count({{0}}))"
    return (average, [*partials, "count({0})"], f"{divide}({merged}, sum({{{len(partials)}}}))")


def _sum(type: str, is_averaged: bool) -> tuple[str, list[str], str]:
    """Returns the templates for a sum, as `aggregate` does."""
    if type == BIGINT:  # SQLite's sum could overflow, so the upper and the lower 32 bits are added separately
        halves = ["sum({0} >> 32)", "sum({0} & 4294967295)"]
        return f"pg_exact_sum({', '.join(halves)})", halves, "pg_exact_sum(sum({0}), sum({1}))"
    if type == DOUBLE:
        purpose = "_to_average" if is_averaged else ""
        return f"pg_double_sum{purpose}({{0}})", ["pg_double_parts({0})"], f"pg_double_total{purpose}({{0}})"
    call = "sum({0})" if family(type) == family(INT) else "pg_numeric_sum({0})"
    return call, [call], call
