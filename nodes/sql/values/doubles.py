"""Implements PostgreSQL's DOUBLE PRECISION: parsing, formatting, arithmetic and sums. A NULL argument gives NULL.

SQLite turns NaN into NULL, so the engine's rows, images and parameters hold the text 'NaN' instead. In SQLite that text
equals itself and sorts after all numbers, just like NaN in PostgreSQL, so comparisons, ORDER BY, GROUP BY, min and max
work unchanged. Arithmetic uses the functions here, because an overflow must raise an error.

A sum is computed exactly and rounded once, so it does not depend on shards, pushdown or the row versions that a
snapshot reads. PostgreSQL adds in scan order, so its last digits may differ.

*Left out*: hexadecimal text.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable
from decimal import ROUND_HALF_EVEN, ROUND_UP, Context, Decimal
from fractions import Fraction
from typing import Any

from nodes.sql.values.semantics import BIGINT_MAX, BIGINT_MIN, INT_MAX, INT_MIN, SPACES, SqlError
from txstore.errors import NotSupported

Double = float | str  # the only string is NAN

NAN = "NaN"
NAMES: dict[str, Double] = {"NaN": NAN, "Infinity": math.inf, "-Infinity": -math.inf}

_NUMBER = re.compile(r"[+-]?(?:[0-9]++(?:\.[0-9]*+)?|\.[0-9]++)(?:[eE][+-]?[0-9]++)?")
_SPECIAL = re.compile(r"([+-]?)(nan|inf|infinity)", re.IGNORECASE)
_UNSUPPORTED = re.compile(r"[+-]?(?:0x|nan\()", re.IGNORECASE)
_FIXED_DIGITS = 15  # PostgreSQL writes 1e+15 and above with an exponent
_MIN_REAL_EXPONENT = -125  # of the smallest normal REAL, as `math.frexp` counts
# `shortest_decimal` tries these in order, from one digit up to the 17 that every double needs at most.
_ROUNDINGS = [Context(digits, rounding) for digits in range(1, 18) for rounding in (ROUND_HALF_EVEN, ROUND_UP)]
_MAX_AVERAGED = 1e145  # see `ExactSum.is_wide`
_UNIT_BITS = 1074  # every double is an integer multiple of 2**-1074


def stored(value: float) -> Double:
    """Converts a float to the engine's form, in which NaN is a text."""
    return NAN if value != value else value


def text_to_double(text: str | None) -> Double | None:
    """Parses as PostgreSQL does. Raises 22P02 for bad syntax, and 22003 for overflow or underflow."""
    if text is None:
        return None
    trimmed = text.strip(SPACES)
    special = _SPECIAL.fullmatch(trimmed)
    if special is not None:
        value = math.nan if special[2].lower() == "nan" else math.inf
        return stored(-value if special[1] == "-" else value)
    if _NUMBER.fullmatch(trimmed) is None:
        if _UNSUPPORTED.match(trimmed):
            raise NotSupported(f"the number {text!r:.60}")
        raise SqlError("22P02", f'invalid input syntax for type double precision: "{text}"')
    value = float(trimmed)
    mantissa = trimmed.lower().partition("e")[0]
    if math.isinf(value) or (value == 0 and mantissa.strip("+-0.")):
        raise SqlError("22003", f'"{trimmed}" is out of range for type double precision')
    return value


def double_to_text(value: Double | None) -> str | None:
    """Returns the shortest text that parses back to the same number."""
    if value is None or isinstance(value, str):
        return value
    return formatted(shortest_decimal(value, 53) or value, _FIXED_DIGITS)


def formatted(number: float | Decimal, fixed_digits: int) -> str:
    """Writes a number in PostgreSQL's notation. It has an exponent below 0.0001, and from 10**fixed_digits on."""
    if not math.isfinite(number):
        if math.isnan(number):
            return NAN
        return "Infinity" if number > 0 else "-Infinity"
    sign, digits, exponent = Decimal(str(number)).as_tuple()
    assert isinstance(exponent, int), "a finite number has an exponent"
    figures = "".join(map(str, digits)).rstrip("0")
    if not figures:
        return "-0" if sign else "0"
    point = len(digits) + exponent  # digits before the decimal point
    minus = "-" if sign else ""
    if not -4 <= point - 1 < fixed_digits:
        rest = f".{figures[1:]}" if len(figures) > 1 else ""
        return f"{minus}{figures[0]}{rest}e{'-' if point < 1 else '+'}{abs(point - 1):02d}"
    if point <= 0:
        return f"{minus}0.{'0' * -point}{figures}"
    whole = figures[:point].ljust(point, "0")
    rest = figures[point:]
    return f"{minus}{whole}.{rest}" if rest else minus + whole


def shortest_decimal(number: float, bits: int) -> Decimal | None:
    """Returns the shortest decimal that is closer to `number` than to any other float whose mantissa has so many
    `bits`, which is what PostgreSQL prints.

    It returns None for the usual numbers, where the caller gets that decimal faster by rounding until the text parses
    back to the number. That method fails in two cases. It accepts a decimal that lies exactly halfway between two large
    floats, such as 2e23. And it overlooks that a power of two is further from the next float above it than from the one
    below.
    """
    fraction, exponent = math.frexp(abs(number))
    if exponent <= bits and not (fraction == 0.5 and _MIN_REAL_EXPONENT < exponent < -bits):
        return None
    exact = abs(Fraction(number))
    room = Fraction(2) ** (exponent - bits - 1)
    low = exact - (room / 2 if fraction == 0.5 else room)
    high = exact + room
    return next(
        candidate for rounding in _ROUNDINGS if low < (candidate := rounding.create_decimal(number)).copy_abs() < high
    )


def _arithmetic(operation: Callable[[float, float], float]) -> Callable[[Any, Any], Double | None]:
    """Returns the function for the engine that applies `operation`, and raises 22003 for an overflow."""

    def function(left: Any, right: Any) -> Double | None:
        if left is None or right is None:
            return None
        left_number = float(left)
        right_number = float(right)
        result = operation(left_number, right_number)
        if math.isinf(result) and not math.isinf(left_number) and not math.isinf(right_number):
            raise SqlError("22003", "value out of range: overflow")
        return stored(result)

    return function


def _product(left: float, right: float) -> float:
    result = left * right
    if result == 0 and left != 0 and right != 0:
        raise SqlError("22003", "value out of range: underflow")
    return result


def _quotient(left: float, right: float) -> float:
    if right == 0:
        if math.isnan(left):
            return left
        raise SqlError("22012", "division by zero")
    result = left / right
    if result == 0 and left != 0 and not math.isinf(right):
        raise SqlError("22003", "value out of range: underflow")
    return result


add = _arithmetic(lambda left, right: left + right)
subtract = _arithmetic(lambda left, right: left - right)
multiply = _arithmetic(_product)
divide = _arithmetic(_quotient)


def negate(value: Double | None) -> Double | None:
    return None if value is None else stored(-float(value))


def absolute(value: Double | None) -> Double | None:
    return None if value is None else stored(abs(float(value)))


def _to_integer(value: Double | None, low: int, high: int, name: str) -> int | None:
    """Rounds half to even, as the C library does, to the type `name` with the limits `low` and `high`. Raises 22003."""
    if value is None:
        return None
    number = float(value)
    if math.isfinite(number) and low <= round(number) <= high:
        return round(number)
    raise SqlError("22003", f"{name} out of range")


def double_to_int4(value: Double | None) -> int | None:
    return _to_integer(value, INT_MIN, INT_MAX, "integer")


def double_to_int8(value: Double | None) -> int | None:
    return _to_integer(value, BIGINT_MIN, BIGINT_MAX, "bigint")


class ExactSum:
    """Holds the state of the aggregates `sum` and `avg`, without any rounding.

    It sums finite values in `units` of 2**-1074, and collects the texts of the other values in `non_finite`. It
    `is_wide` once a value exceeds _MAX_AVERAGED. PostgreSQL computes the variance with every average, and might report
    its overflow then.
    """

    __slots__ = ("is_wide", "non_finite", "seen", "units")

    def __init__(self) -> None:
        self.units = 0
        self.non_finite: set[str] = set()
        self.seen = self.is_wide = False

    def add(self, value: Any) -> None:
        if value is None:
            return
        self.seen = True
        number = float(value)
        if math.isfinite(number):
            numerator, denominator = number.as_integer_ratio()
            # The denominator is a power of two, so a shift converts the value to units.
            self.units += numerator << (_UNIT_BITS + 1 - denominator.bit_length())
            self.is_wide = self.is_wide or abs(number) > _MAX_AVERAGED
        else:
            self.non_finite.add(str(double_to_text(stored(number))))

    def add_parts(self, parts: str | None) -> None:
        """Adds the result of another sum's `parts()`."""
        if parts is not None:
            units, width, *non_finite = parts.split()
            self.units += int(units, 16)
            self.is_wide = self.is_wide or width == "wide"
            self.non_finite.update(non_finite)
            self.seen = True

    def parts(self) -> str | None:
        """Returns the state as a text that a shard sends to the gateway, or None if there were no values."""
        width = "wide" if self.is_wide else "narrow"
        return " ".join([f"{self.units:x}", width, *sorted(self.non_finite)]) if self.seen else None

    def total(self) -> Double | None:
        """Returns the rounded sum, or None if there were no values. Raises 22003 for an overflow."""
        if not self.seen:
            return None
        # Two infinities with different signs also give NaN.
        if NAN in self.non_finite or len(self.non_finite) == 2:
            return NAN
        if self.non_finite:
            return NAMES[self.non_finite.pop()]
        try:
            return float(self.units / (1 << _UNIT_BITS))  # Python rounds a quotient of integers correctly
        except OverflowError as error:
            raise SqlError("22003", "value out of range: overflow") from error

    def total_to_average(self) -> Double | None:
        """Returns the `total` for an average. Raises NotSupported if PostgreSQL's variance might overflow."""
        if self.is_wide:
            raise NotSupported(f"avg of a double precision beyond {_MAX_AVERAGED}")
        return self.total()


SCALARS: dict[str, tuple[int, Callable[..., Any]]] = {
    "pg_text_to_double": (1, text_to_double),
    "pg_double_to_text": (1, double_to_text),
    "pg_double_add": (2, add),
    "pg_double_subtract": (2, subtract),
    "pg_double_multiply": (2, multiply),
    "pg_double_divide": (2, divide),
    "pg_double_negate": (1, negate),
    "pg_double_absolute": (1, absolute),
    "pg_double_to_int4": (1, double_to_int4),
    "pg_double_to_int8": (1, double_to_int8),
}

# Maps each name to its step function and its final function.
AGGREGATES: dict[str, tuple[Callable[[ExactSum, Any], None], Callable[[ExactSum], Any]]] = {
    "pg_double_sum": (ExactSum.add, ExactSum.total),
    "pg_double_parts": (ExactSum.add, ExactSum.parts),
    "pg_double_total": (ExactSum.add_parts, ExactSum.total),
    "pg_double_sum_to_average": (ExactSum.add, ExactSum.total_to_average),
    "pg_double_total_to_average": (ExactSum.add_parts, ExactSum.total_to_average),
}
