"""Lists the SQL types, and converts their values between three forms (docs/architecture/sql.md#values).

    client ── encoder ──> engine ── printer ──> PostgreSQL's text
    client <── decoder ── engine <── parser ─── PostgreSQL's text

The engine compares and computes with the NATIVE types. It stores every other type as PostgreSQL's text. The functions
that are returned here do not take NULL, except the encoders.

*Invariant*: an encoder takes only the Python types that are listed for its SQL type. So a float is refused for an
integer, and a number for a text. Most types also take a string, such as "7" for an integer, which JSON clients need.
"""

from __future__ import annotations

import json
import math
import re
import struct
from collections.abc import Callable
from datetime import datetime
from functools import lru_cache, partial

import msgspec
from msgspec.msgpack import Ext

from nodes.sql import schema
from nodes.sql.schema import BIGINT, BOOLEAN, BYTEA, DATE, DOUBLE, INT, NUMERIC, REAL, SMALLINT, TEXT, TIME, UUID
from nodes.sql.values import arrays, binaries, datetimes, doubles, numerics, semantics
from txstore.errors import BadRequest, NotSupported
from txstore.protocol import json_numbers
from txstore.protocol.requests import Value, are_values

Converter = Callable[[Value], Value]

INTEGERS = (SMALLINT, INT, BIGINT)
FLOATS = (REAL, DOUBLE)
TEXTS = (TEXT, schema.VARCHAR)
DATETIMES = (DATE, schema.TIMESTAMP, schema.TIMESTAMPTZ)  # microseconds since 1970
STORED_AS_INTEGERS = (*INTEGERS, *DATETIMES, TIME)
JSONS = ("JSON", "JSONB")
NATIVE = {
    16: BOOLEAN, 17: BYTEA, 20: BIGINT, 21: SMALLINT, 23: INT, 25: TEXT, 700: REAL, 701: DOUBLE, 1043: schema.VARCHAR,
    1082: DATE, 1083: TIME, 1114: schema.TIMESTAMP, 1184: schema.TIMESTAMPTZ, 1700: NUMERIC, 2950: UUID,
}  # fmt: skip
"""Maps PostgreSQL's type ids to the types that the engine understands."""
NATIVE_ARRAYS = {
    1000: BOOLEAN, 1001: BYTEA, 1016: BIGINT, 1005: SMALLINT, 1007: INT, 1009: TEXT, 1021: REAL, 1022: DOUBLE,
    1015: schema.VARCHAR, 1182: DATE, 1183: TIME, 1115: schema.TIMESTAMP, 1185: schema.TIMESTAMPTZ, 1231: NUMERIC,
    2951: UUID,
}  # fmt: skip
"""Maps the ids of their arrays to the same types."""
# inet.py, intervals.py and jsonb.py convert the elements of these arrays without PostgreSQL.
NORMALIZED_ARRAYS = {1041: "INET", 1187: "INTERVAL", 3807: "JSONB"}
"""Does the same for the other types whose stored texts an inline plan can make."""
BITS = {SMALLINT: 16, INT: 32, BIGINT: 64}

_DISPLAY_NAMES = {INT: "integer", schema.VARCHAR: "character varying", schema.TIMESTAMPTZ: "timestamp with time zone"}
_dumps = json.JSONEncoder(ensure_ascii=False, allow_nan=False).encode
_loads = json.JSONDecoder(parse_float=json_numbers.parse_fraction, parse_int=json_numbers.parse_integer).decode
_SHOWN_BITS = 1_000  # an error does not show a larger integer
_DATE = re.compile(r"\d{4,5}-\d\d-\d\d( BC)?", re.ASCII)


def display_name(type: str) -> str:
    """Returns the name that PostgreSQL's messages use."""
    return _DISPLAY_NAMES.get(type, type.lower())


def is_built_in(type: str) -> bool:
    """Returns whether this is the name of one of PostgreSQL's own types.

    The name of a user's type is not in upper case, unless it has quotes.
    """
    return type.isupper() and '"' not in type


def family(type: str) -> str:
    """Returns the same name for all types whose values compare with each other in the engine's form: BIGINT for the
    integers, TEXT for the texts, and DOUBLE for the floats. Any other type is its own family.
    """
    if type in INTEGERS:
        return BIGINT
    if type in TEXTS:
        return TEXT
    return DOUBLE if type in FLOATS else type


def comparable(type: str, value: Value) -> Value:
    """Returns a form that is equal for equal values, and that sorts as they do."""
    return numerics.key(value) if type == NUMERIC else value


def _element_of(type: str) -> str:
    """Returns the type of an array's elements, or "" unless this is an array that arrays.py can read."""
    return type[:-2] if type.endswith("[]") and type != "BOX[]" else ""  # boxes are separated by semicolons


# -- from the client


def _type_error(value: Value, to: str) -> BadRequest:
    is_long = type(value) is int and value.bit_length() > _SHOWN_BITS  # Python refuses to format huge integers
    if type(value) is Ext:
        shown = json_numbers.text_of(value)[:80]
    else:
        shown = "a number of this size" if is_long else f"{value!r:.80}"
    return BadRequest(f"a parameter of type {display_name(to)} does not take {shown}", sqlstate="22P02")


def check_text(text: str) -> str:
    """Returns the text. Raises 22021 if it contains NUL or cannot be encoded as UTF-8."""
    if "\0" in text:
        raise BadRequest("text holds a NUL character", sqlstate="22021")
    if not text.isascii():
        try:
            text.encode()
        except UnicodeEncodeError as error:
            raise BadRequest("text holds half of a surrogate pair", sqlstate="22021") from error
    return text


def _integers(to: str) -> Converter:
    """Returns the encoder for the integer type `to`."""
    low = -(1 << BITS[to] - 1)
    high = (1 << BITS[to] - 1) - 1

    def encode(value: Value) -> Value:
        if (type(value) is int and low <= value <= high) or value is None:
            return value
        if type(value) is str:
            return semantics.text_to_integer(check_text(value), low, high, display_name(to))
        if type(value) is int or (type(value) is Ext and json_numbers.text_of(value).lstrip("-").isdecimal()):
            raise BadRequest(f"{display_name(to)} out of range", sqlstate="22003")
        raise _type_error(value, to)

    return encode


def _encoder_for(to: str, converters: dict[type, Converter]) -> Converter:
    """Returns an encoder that takes NULL and the Python types in `converters`."""

    def encode(value: Value) -> Value:
        convert = converters.get(type(value))
        if convert is not None:
            return convert(check_text(value) if type(value) is str else value)
        if value is not None:
            raise _type_error(value, to)
        return None

    return encode


def _to_float(to: str, value: int | float | str) -> Value:
    """Rounds a number to REAL or DOUBLE PRECISION. The only texts that it takes are NaN and the infinities. Raises
    BadRequest.
    """
    if isinstance(value, str) and value not in doubles.NAMES:
        raise _type_error(value, to)
    try:
        exact = float(value)
        rounded = struct.unpack("<f", struct.pack("<f", exact))[0] if to == REAL else exact
    except OverflowError:
        # These values make the test below report an overflow just like an underflow.
        exact = 1.0
        rounded = 0.0
    if exact and not rounded:
        raise BadRequest(f"{display_name(to)} out of range", sqlstate="22003")
    return doubles.stored(rounded)


def _digits_to_float(to: str, value: Ext) -> Value:
    """Works like `_to_float` for a number that comes with its digits."""
    number = float(json_numbers.text_of(value))
    if math.isinf(number):
        raise BadRequest(f"{display_name(to)} out of range", sqlstate="22003")
    return _to_float(to, number)


def _from_datetime(value: datetime) -> int:
    if value.tzinfo is None:
        raise _type_error(value, schema.TIMESTAMPTZ)
    return datetimes.from_datetime(value)


def _from_iso(to: str, text: str) -> int:
    """Converts a DATE, a TIME or a TIMESTAMP in ISO 8601 without a zone to microseconds. Raises BadRequest."""
    if to == DATE and not _DATE.fullmatch(text) and text not in datetimes.INFINITE:
        raise _type_error(text, to)
    try:
        return int(parser(to)(text))
    except NotSupported, TypeError:  # a time with a zone raises TypeError
        raise _type_error(text, to) from None


def _to_json(value: Value) -> Value:
    try:
        return None if value is None else check_text(_json_text(value))
    except TypeError, ValueError:
        raise _type_error(value, "JSON") from None


def _json_text(value: Value) -> str:
    """Returns what `json.dumps` does, which cannot write the numbers that come with their digits."""
    try:
        return _dumps(value)
    except TypeError:
        if type(value) is Ext:
            return json_numbers.text_of(value)
        if type(value) is list:
            return f"[{', '.join(map(_json_text, value))}]"
        if type(value) is dict:
            return "{" + ", ".join([f"{_dumps(name)}: {_json_text(item)}" for name, item in value.items()]) + "}"
        raise


def _to_array(element: str, value: Value) -> Value:
    """Encodes the elements of an array. The result stays a list, so that a search can use them."""
    # In an array of JSON, an inner list is a document, and not another dimension.
    is_nested = element not in JSONS
    return [_to_array(element, item) if is_nested and type(item) is list else encoder(element)(item) for item in value]


_ENCODERS: dict[str, dict[type, Converter]] = {
    BOOLEAN: {bool: bool},
    **{
        name: dict.fromkeys((int, float, str), partial(_to_float, name)) | {Ext: partial(_digits_to_float, name)}
        for name in FLOATS
    },
    **{name: {str: partial(_from_iso, name)} for name in (DATE, TIME, schema.TIMESTAMP)},
    NUMERIC: {
        int: lambda value: numerics.stored(numerics.Number(value, 0)),
        float: lambda value: numerics.text_to_numeric(repr(value)),
        str: numerics.text_to_numeric,
        Ext: lambda value: numerics.text_to_numeric(json_numbers.text_of(value)),
    },
    BYTEA: {bytes: bytes, str: binaries.from_base64},
    UUID: {str: binaries.text_to_uuid},
    schema.TIMESTAMPTZ: {str: datetimes.text_to_timestamptz, datetime: _from_datetime},
    "OID": {str: str, int: str},
}


@lru_cache(maxsize=1024)
def encoder(type: str) -> Converter:
    """Returns the function that converts a parameter to the engine's form, or raises BadRequest."""
    if type in INTEGERS:
        return _integers(type)
    if element := _element_of(type):
        return _encoder_for(type, {str: str, list: partial(_to_array, element)})
    return _to_json if type in JSONS else _encoder_for(type, _ENCODERS.get(type, {str: str}))


def from_text(text: str, to: str) -> Value:
    """Converts a key's value that a person has written. Raises BadRequest."""
    readers = {BOOLEAN: semantics.text_to_boolean, BYTEA: binaries.text_to_bytes, DOUBLE: doubles.text_to_double}
    return readers.get(family(to), encoder(to))(text)


# -- to the client


def _from_json(text: str) -> Value:
    """Decodes a JSON result. Returns the text itself if no message can carry the value, which is too deep or has half
    of a surrogate pair.
    """
    try:
        value = _loads(text)
        return value if are_values([value]) and msgspec.msgpack.encode(value) else text
    except RecursionError, ValueError:
        return text


_DECODERS: dict[str, Converter] = {
    BOOLEAN: bool,
    DOUBLE: float,
    REAL: lambda value: _shortest(float(value)),
    DATE: datetimes.date_to_iso,
    TIME: datetimes.time_to_iso,
    schema.TIMESTAMP: datetimes.to_iso,
    schema.TIMESTAMPTZ: datetimes.to_datetime,
    "OID": int,
    **dict.fromkeys(JSONS, _from_json),
}


def _shortest(value: float) -> float:
    """Returns the number with the fewest digits that is the same REAL, as PostgreSQL prints it."""
    candidates = (float(f"{value:.{digits}g}") for digits in range(1, 10) if math.isfinite(value))
    # A candidate that is rounded up beyond the largest REAL would raise an error.
    return next(
        (
            candidate
            for candidate in candidates
            if abs(candidate) < 3.4028236e38 and _to_float(REAL, candidate) == value
        ),
        value,
    )


@lru_cache(maxsize=1024)
def decoder(type: str) -> Converter | None:
    """Returns the function that converts a result to the client's form, or None if both forms are the same."""
    if element := _element_of(type):
        return partial(arrays.parse, element=result_parser(element))
    return _DECODERS.get(type)


def to_client(type: str, value: Value) -> Value:
    """Converts a value or NULL from the engine's form to the client's."""
    decode = decoder(type)
    return value if decode is None or value is None else decode(value)


def result_parser(type: str) -> Converter:
    """Returns the function that converts PostgreSQL's text to the client's form."""
    parse = parser(type)
    decode = decoder(type)

    def convert(text: str) -> Value:
        assert decode is not None, "other types only need their parser"
        try:
            return decode(parse(text))
        except NotSupported:  # a result may hold a time that no column can
            return text.replace(" ", "T", 1) if type == schema.TIMESTAMP else text

    return parse if decode is None else convert


# -- between the engine and PostgreSQL

_PARSERS: dict[str, Converter] = {
    **dict.fromkeys(INTEGERS, int),
    **dict.fromkeys(DATETIMES, datetimes.parse),
    TIME: datetimes.parse_time,
    BOOLEAN: "t".__eq__,
    DOUBLE: lambda text: doubles.stored(float(text)),
    REAL: lambda text: _to_float(REAL, float(text)),
    BYTEA: lambda text: bytes.fromhex(text[2:]),
}
_PRINTERS: dict[str, Converter] = {
    **dict.fromkeys(DATETIMES, datetimes.to_iso),
    schema.TIMESTAMPTZ: datetimes.timestamptz_to_text,
    TIME: datetimes.time_to_iso,
    BYTEA: lambda value: f"\\x{value.hex()}",
}


def parser(type: str) -> Converter:
    """Returns the function that converts PostgreSQL's text to the engine's form. It raises 0A000 for a time outside
    the years 1 to 9999."""
    return _PARSERS.get(type, str)


def printer(type: str) -> Converter:
    """Returns the function that converts the engine's form to text that PostgreSQL reads in any time zone."""
    if element := _element_of(type):
        return lambda value: value if isinstance(value, str) else arrays.to_text(value, printer(element))
    return _PRINTERS.get(type, str)


def may_be_unreadable(type: str) -> bool:
    """Returns whether PostgreSQL may be unable to load a stored text of this type again, because the text is cut off,
    or names an object that is ambiguous or gone. `ALTER … TYPE text` repairs such a column (ddl/passes.py).
    """
    return type.startswith(("BOX", "REG", "PG_"))
