"""Lists the SQL types and converts their values (docs/architecture/8-sql.md).

Rows, images and plans hold values in the engine's form; parameters and results use the client's form. No column has the
type NUMERIC. As in PostgreSQL, a quoted literal, NULL or parameter is UNKNOWN until its context gives it a type.

*Invariant*: a parameter's value is never coerced, except that a decimal string counts as an integer, as JSON needs.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from datetime import datetime

from nodes.errors import BadRequest
from nodes.requests import Value
from nodes.sql import binaries, doubles, moments, numerics, semantics
from nodes.sql.schema import BIGINT, BOOLEAN, BYTEA, DOUBLE, INT, TEXT, TIMESTAMPTZ, UUID

NUMERIC, UNKNOWN = "NUMERIC", "UNKNOWN"

INTEGERS = (INT, BIGINT)
NUMBERS = (INT, BIGINT, NUMERIC, DOUBLE)  # each widens implicitly to the later ones

_SHOWN_BITS = 1_000

# PostgreSQL uses these names in its messages.
WORDS = {
    INT: "integer",
    BIGINT: "bigint",
    TEXT: "text",
    BOOLEAN: "boolean",
    NUMERIC: "numeric",
    DOUBLE: "double precision",
    BYTEA: "bytea",
    UUID: "uuid",
    TIMESTAMPTZ: "timestamp with time zone",
    UNKNOWN: "unknown",
}

RANGES = {
    INT: (semantics.INT_MIN, semantics.INT_MAX),
    BIGINT: (semantics.BIGINT_MIN, semantics.BIGINT_MAX),
}

# Maps each type to its input function: the name in SQL, and the Python implementation.
FROM_TEXT: dict[str, tuple[str, Callable[[str], Value]]] = {
    INT: ("pg_text_to_int4", semantics.text_to_int4),
    BIGINT: ("pg_text_to_int8", semantics.text_to_int8),
    BOOLEAN: ("pg_text_to_boolean", lambda text: bool(semantics.text_to_boolean(text))),
    NUMERIC: ("pg_text_to_numeric", numerics.text_to_numeric),
    DOUBLE: ("pg_text_to_double", doubles.text_to_double),
    BYTEA: ("pg_text_to_bytes", binaries.text_to_bytes),
    UUID: ("pg_text_to_uuid", binaries.text_to_uuid),
    TIMESTAMPTZ: ("pg_text_to_moment", moments.text_to_moment),
}


def from_text(text: str, to: str) -> Value:
    """Parses a quoted literal as type `to`. Raises the errors of the input function, such as 22P02 and 22003."""
    return text if to == TEXT else FROM_TEXT[to][1](text)


def widens(found: str, to: str) -> bool:
    """Returns whether one number type widens implicitly to the other."""
    return found in NUMBERS and to in NUMBERS and NUMBERS.index(found) < NUMBERS.index(to)


def wider(one: str, other: str) -> str:
    return max(one, other, key=NUMBERS.index)


def _wrong(value: Value, to: str) -> BadRequest:
    is_long = type(value) is int and value.bit_length() > _SHOWN_BITS  # Python refuses to format huge integers
    shown = "a number of this size" if is_long else f"{value!r:.80}"
    return BadRequest(f"a parameter of type {WORDS[to]} does not take {shown}", sqlstate="22P02")


def check_text(text: str) -> str:
    """Raises 22021 if the text contains NUL or cannot be encoded as UTF-8."""
    if "\0" in text:
        raise BadRequest("text holds a NUL character", sqlstate="22021")
    if not text.isascii():
        try:
            text.encode()
        except UnicodeEncodeError as error:
            raise BadRequest("text holds half of a surrogate pair", sqlstate="22021") from error
    return text


def _integer(value: Value, low: int, high: int, to: str) -> int:
    if type(value) is str:
        value = from_text(check_text(value), to)
    elif type(value) is not int:
        raise _wrong(value, to)
    if not low <= value <= high:
        raise BadRequest(f"{WORDS[to]} out of range", sqlstate="22003")
    return int(value)


def encode_int(value: Value) -> Value:
    if (type(value) is int and -2147483648 <= value <= 2147483647) or value is None:
        return value
    return _integer(value, *RANGES[INT], INT)


def encode_bigint(value: Value) -> Value:
    if (type(value) is int and -9223372036854775808 <= value <= 9223372036854775807) or value is None:
        return value
    return _integer(value, *RANGES[BIGINT], BIGINT)


def encode_text(value: Value) -> Value:
    if type(value) is str:
        return check_text(value)
    if value is None:
        return None
    raise _wrong(value, TEXT)


def encode_boolean(value: Value) -> Value:
    if value is True or value is False or value is None:
        return value
    raise _wrong(value, BOOLEAN)


def encode_double(value: Value) -> Value:
    if value is None:
        return None
    if type(value) is float:
        return doubles.stored(value)
    if type(value) is int:
        try:
            return float(value)
        except OverflowError as error:
            raise BadRequest("double precision out of range", sqlstate="22003") from error
    if type(value) is str and value in doubles.NAMES:
        return doubles.NAMES[value]
    raise _wrong(value, DOUBLE)


def encode_numeric(value: Value) -> Value:
    """Accepts text or a number. A float is taken by its decimal representation."""
    if value is None:
        return None
    if type(value) is int:
        return numerics.stored(numerics.Number(value, 0))
    if type(value) is float:
        value = repr(value)
    if type(value) is str:
        return numerics.text_to_numeric(check_text(value))
    raise _wrong(value, NUMERIC)


def encode_bytea(value: Value) -> Value:
    """Accepts bytes, or base64 text from JSON."""
    if type(value) is bytes or value is None:
        return value
    if type(value) is str:
        return binaries.from_base64(value)
    raise _wrong(value, BYTEA)


def encode_uuid(value: Value) -> Value:
    if value is None:
        return None
    if type(value) is str:
        return binaries.text_to_uuid(check_text(value))
    raise _wrong(value, UUID)


def encode_timestamptz(value: Value) -> Value:
    """Accepts an aware datetime, or text in the format of a literal."""
    if value is None:
        return None
    if type(value) is str:
        return moments.text_to_moment(check_text(value))
    if isinstance(value, datetime) and value.tzinfo is not None:
        return moments.from_datetime(value)
    raise _wrong(value, TIMESTAMPTZ)


# These functions convert a parameter to the engine's form, or raise BadRequest.
ENCODE: dict[str, Callable[[Value], Value]] = {
    INT: encode_int,
    BIGINT: encode_bigint,
    TEXT: encode_text,
    BOOLEAN: encode_boolean,
    NUMERIC: encode_numeric,
    DOUBLE: encode_double,
    BYTEA: encode_bytea,
    UUID: encode_uuid,
    TIMESTAMPTZ: encode_timestamptz,
}

# These functions convert a non-NULL result to the client's form. The other types need no conversion.
DECODE: dict[str, Callable[[Value], Value]] = {
    BOOLEAN: bool,
    DOUBLE: lambda value: math.nan if value == doubles.NAN else value,
    TIMESTAMPTZ: moments.to_datetime,
}
