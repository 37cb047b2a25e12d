"""Implements PostgreSQL's NUMERIC.

The engine holds a NUMERIC as text, with every digit that PostgreSQL shows, and compares it by its sort `key`. CHECK
constraints that older versions have stored use the same key through the collation `pg_numeric`. A NULL argument gives
NULL. functions.py registers SCALARS and AGGREGATES with SQLite.

*Invariants*: every operation yields the same number of decimal places as in PostgreSQL (`dscale`). `number` and
`stored` refuse more than MAX_DIGITS digits, which keeps arithmetic cheap, and stays below Python's limit of 4,300
digits for converting an integer.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from decimal import MAX_PREC, ROUND_HALF_UP, Context, Decimal
from functools import lru_cache
from typing import Any, NamedTuple

from nodes.sql.values.doubles import Double
from nodes.sql.values.semantics import BIGINT_MAX, BIGINT_MIN, INT_MAX, INT_MIN, SPACES, SqlError
from txstore.errors import NotSupported

COLLATION = "pg_numeric"
MAX_DIGITS = 4_000  # counts the digits on both sides of the point

_MIN_SIGNIFICANT_DIGITS = 16
_MAX_QUOTIENT_SCALE = 1_000
_DIGITS_IN_GROUP = 4  # PostgreSQL computes in base 10,000
_CONSTANT = re.compile(r"([0-9]*+)(?:\.([0-9]*+))?(?:[eE]([+-]?[0-9]++))?")
_TOO_LONG = 10**MAX_DIGITS
_EXPONENT_BIAS = 500_000  # a bias that makes every exponent in a sort key six digits long
NAN = "NaN"
SPECIAL = {"-Infinity": ",", "Infinity": "3", NAN: "4"}  # with their sort keys
_EXACT = Context(MAX_PREC, ROUND_HALF_UP, traps=[])  # an invalid operation gives NaN instead of raising
_COMPLEMENT = str.maketrans("0123456789", "9876543210")


class Number(NamedTuple):
    """Represents a finite NUMERIC, whose value is `units * 10**-scale`. 1.50 has 150 units and the scale 2."""

    units: int
    scale: int

    def __str__(self) -> str:
        digits = str(abs(self.units)).rjust(self.scale + 1, "0")
        sign = "-" if self.units < 0 else ""
        whole = digits[: len(digits) - self.scale]
        rest = digits[len(digits) - self.scale :]
        return f"{sign}{whole}.{rest}" if rest else sign + whole

    def at(self, scale: int) -> int:
        """Returns the units at an equal or larger scale."""
        return int(self.units * 10 ** (scale - self.scale))


def number(value: str | int) -> Number:
    """Converts an integer, or the engine's text of a finite NUMERIC. Raises 0A000 for more than MAX_DIGITS digits."""
    if isinstance(value, int):
        return Number(value, 0)
    if len(value) > MAX_DIGITS:
        raise NotSupported(f"a NUMERIC of more than {MAX_DIGITS} digits")
    whole, _, rest = value.partition(".")
    return Number(int(whole + rest), len(rest))


def stored(value: Number) -> str:
    """Returns the engine's text. Raises 0A000 for more than MAX_DIGITS digits."""
    if value.scale > MAX_DIGITS or abs(value.units) >= _TOO_LONG:
        raise NotSupported(f"a NUMERIC of more than {MAX_DIGITS} digits")
    return str(value)


def constant_text(text: str) -> str:
    """Normalizes a constant as PostgreSQL does: `1.50e1` becomes 15.0."""
    if len(text) > MAX_DIGITS:
        raise NotSupported(f"a NUMERIC of more than {MAX_DIGITS} digits: {text:.40}")
    match = _CONSTANT.fullmatch(text)
    whole, rest, exponent = match.groups("") if match is not None else ("", "", "")
    if not whole + rest:
        raise NotSupported(f"the NUMERIC constant {text:.40}")
    units = int(whole + rest)
    scale = len(rest) - int(exponent or 0)
    if abs(scale) > MAX_DIGITS:
        raise NotSupported(f"a NUMERIC of more than {MAX_DIGITS} digits: {text:.40}")
    return stored(Number(units * 10 ** max(-scale, 0), max(scale, 0)))


def _operation(function: Callable[[Number, Number], Number], on_special: Any) -> Callable[[Any, Any], str | None]:
    """Returns the function for the engine that applies `function` to two NUMERICs.

    `on_special` is the same operation on Decimals, which serves if an operand is NaN or infinite.
    """

    def applied(left: Any, right: Any) -> str | None:
        if left is None or right is None:
            return None
        if left not in SPECIAL and right not in SPECIAL:
            return stored(function(number(left), number(right)))
        if function in (_quotient, _remainder) and left != NAN and key(str(right)) == "0":
            raise SqlError("22012", "division by zero")
        result = on_special(Decimal(left), Decimal(right))
        return "0" if function is _quotient and result.is_zero() else f"{result:f}"

    return applied


def _sum(left: Number, right: Number) -> Number:
    scale = max(left.scale, right.scale)
    return Number(left.at(scale) + right.at(scale), scale)


def _difference(left: Number, right: Number) -> Number:
    return _sum(left, Number(-right.units, right.scale))


def _product(left: Number, right: Number) -> Number:
    return Number(left.units * right.units, left.scale + right.scale)


def _first_group(value: Number) -> tuple[int, int]:
    """Returns the first digit in base 10,000 that is not 0, as (its power of 10,000, the digit). 123456.7 gives (1,
    12), and zero gives (0, 0).
    """
    digits = str(abs(value.units)).rjust(value.scale + 1, "0")
    whole = digits[: len(digits) - value.scale].lstrip("0")
    rest = digits[len(digits) - value.scale :]
    if whole:
        weight = (len(whole) - 1) // _DIGITS_IN_GROUP
        return weight, int(whole[: len(whole) - weight * _DIGITS_IN_GROUP])
    skipped = len(rest) - len(rest.lstrip("0"))
    if skipped == len(rest):
        return 0, 0
    group = skipped // _DIGITS_IN_GROUP
    return -group - 1, int(rest[group * _DIGITS_IN_GROUP :][:_DIGITS_IN_GROUP].ljust(_DIGITS_IN_GROUP, "0"))


def _quotient(left: Number, right: Number) -> Number:
    """Follows PostgreSQL's `select_div_scale`: aims at 16 or more significant digits, rounds half away from zero."""
    if right.units == 0:
        raise SqlError("22012", "division by zero")
    (weight, digit) = _first_group(left)
    (other_weight, other_digit) = _first_group(right)
    quotient_weight = weight - other_weight - (digit <= other_digit)
    scale = max(_MIN_SIGNIFICANT_DIGITS - quotient_weight * _DIGITS_IN_GROUP, left.scale, right.scale, 0)
    scale = min(scale, _MAX_QUOTIENT_SCALE)
    numerator = abs(left.units) * 10 ** (scale + right.scale)
    denominator = abs(right.units) * 10**left.scale
    units = (2 * numerator + denominator) // (2 * denominator)
    return Number(units if (left.units < 0) == (right.units < 0) else -units, scale)


def _remainder(left: Number, right: Number) -> Number:
    if right.units == 0:
        raise SqlError("22012", "division by zero")
    scale = max(left.scale, right.scale)
    units = abs(left.at(scale)) % abs(right.at(scale))
    return Number(-units if left.units < 0 else units, scale)


divide = _operation(_quotient, _EXACT.divide)


def negate(value: Any) -> str | None:
    return None if value is None else f"{_EXACT.minus(Decimal(value)):f}"


def absolute(value: Any) -> str | None:
    return None if value is None else str(value).lstrip("-")


def exact_sum(high: int | None, low: int | None) -> str | None:
    """Combines the sums of the upper and the lower 32 bits of BIGINTs into a NUMERIC. SQLite's sum of the whole values
    could overflow.
    """
    return None if high is None or low is None else str((high << 32) + low)


def average(total: str | int | None, count: int) -> str | None:
    """Returns `total / count` as a NUMERIC, or None if there were no values."""
    return None if total is None else divide(total, count)


def _to_integer(value: str | None, low: int, high: int, name: str) -> int | None:
    """Rounds half away from zero, to the type `name` with the limits `low` and `high`. Raises 22003, or 0A000 if not
    finite.
    """
    if value is None:
        return None
    if value in SPECIAL:
        raise SqlError("0A000", f"cannot convert {NAN if value == NAN else 'infinity'} to {name}")
    exact = number(value)
    divisor = 10**exact.scale
    units = (2 * abs(exact.units) + divisor) // (2 * divisor)
    units = -units if exact.units < 0 else units
    if not low <= units <= high:
        raise SqlError("22003", f"{name} out of range")
    return int(units)


def numeric_to_int4(value: str | None) -> int | None:
    return _to_integer(value, INT_MIN, INT_MAX, "integer")


def numeric_to_int8(value: str | None) -> int | None:
    return _to_integer(value, BIGINT_MIN, BIGINT_MAX, "bigint")


def text_to_numeric(text: str | None) -> str | None:
    """Parses as PostgreSQL does. Raises 22P02."""
    if text is None:
        return None
    trimmed = text.strip(SPACES)
    digits = trimmed[1:] if trimmed[:1] in ("+", "-") else trimmed
    if _CONSTANT.fullmatch(digits) is None or not any(
        character.isdigit() for character in digits.partition("e")[0].partition("E")[0]
    ):
        if digits.lower() in ("nan", "inf", "infinity"):
            return NAN if digits.lower() == "nan" else str(Decimal(trimmed))
        raise SqlError("22P02", f'invalid input syntax for type numeric: "{text}"')
    return negate(constant_text(digits)) if trimmed[0] == "-" else constant_text(digits)


def double_to_numeric(value: Double | None) -> str | None:
    """Rounds to 15 significant digits."""
    if value is None:
        return None
    return text_to_numeric(f"{float(value):.15g}")


@lru_cache(maxsize=4096)
def key(value: str | None) -> str | None:
    """Returns a text that sorts by value, and is the same for equal values such as 1.5 and 1.50.

    It consists of a character for the sign, the biased exponent, and the digits without zeros at their end. So 12.50
    becomes "1", "500002" and "125". For a negative number, each digit d of the last two parts becomes 9 - d, which
    reverses their order.
    """
    if value is None:
        return None
    if value in SPECIAL:
        return SPECIAL[value]
    whole, _, rest = value.lstrip("-").partition(".")
    digits = (whole + rest).lstrip("0")
    if not digits:
        return "0"
    magnitude = f"{_EXPONENT_BIAS + len(digits) - len(rest)}{digits.rstrip('0')}"
    # The final ~ sorts after all digits, so that -1.2 comes after -1.25.
    return f"-{magnitude.translate(_COMPLEMENT)}~" if value[0] == "-" else f"1{magnitude}"


def compare(left: str, right: str) -> int:
    """Implements the collation: returns -1, 0 or 1."""
    left_key = key(left) or ""
    right_key = key(right) or ""
    return (left_key > right_key) - (left_key < right_key)


def fit(value: str | None, precision: int, scale: int) -> str | None:
    """Rounds to NUMERIC(precision, scale). Raises 22003 if too many digits remain."""
    if value is None or value == NAN:
        return value
    rounded = _EXACT.plus(_EXACT.quantize(Decimal(value), Decimal(1).scaleb(-scale)))
    # Rounding an infinity has given NaN.
    if rounded.is_nan() or (rounded and rounded.adjusted() >= precision - scale):
        raise SqlError("22003", "numeric field overflow")
    return f"{rounded:f}"


class NumericAccumulator:
    """Keeps the sum, or else the least or the greatest value, of an aggregate."""

    def __init__(self) -> None:
        self._value: Decimal | None = None

    def add(self, value: str | None) -> None:
        if value is not None:
            self._value = Decimal(value) if self._value is None else _EXACT.add(self._value, Decimal(value))

    def least(self, value: str | None) -> None:
        if value is not None and (self._value is None or compare(value, f"{self._value:f}") <= 0):
            self._value = Decimal(value)

    def greatest(self, value: str | None) -> None:
        if value is not None and (self._value is None or compare(value, f"{self._value:f}") >= 0):
            self._value = Decimal(value)

    def result(self) -> str | None:
        return None if self._value is None else f"{self._value:f}"


AGGREGATES = {
    "pg_numeric_sum": (NumericAccumulator.add, NumericAccumulator.result),
    "pg_numeric_min": (NumericAccumulator.least, NumericAccumulator.result),
    "pg_numeric_max": (NumericAccumulator.greatest, NumericAccumulator.result),
}
SCALARS: dict[str, tuple[int, Callable[..., Any]]] = {
    "pg_numeric_add": (2, _operation(_sum, _EXACT.add)),
    "pg_numeric_subtract": (2, _operation(_difference, _EXACT.subtract)),
    "pg_numeric_multiply": (2, _operation(_product, _EXACT.multiply)),
    "pg_numeric_divide": (2, divide),
    "pg_numeric_modulo": (2, _operation(_remainder, _EXACT.remainder)),
    "pg_numeric_negate": (1, negate),
    "pg_numeric_absolute": (1, absolute),
    "pg_numeric_to_int4": (1, numeric_to_int4),
    "pg_numeric_to_int8": (1, numeric_to_int8),
    "pg_double_to_numeric": (1, double_to_numeric),
    "pg_numeric_fit": (3, fit),
    "pg_numeric_key": (1, key),
    "pg_exact_sum": (2, exact_sum),
    "pg_average": (2, average),
}
