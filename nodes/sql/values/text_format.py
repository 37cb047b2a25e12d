"""Converts between the engine's values and the texts of PostgreSQL's protocol, in which SQL sessions send parameters
and get results (`Statement.as_text`).

*Left out*: parameters for dates and times with words, such as the names of months or zones.
"""

from __future__ import annotations

import re
from contextlib import suppress
from functools import lru_cache, partial
from typing import Any

from nodes.sql import schema
from nodes.sql.values import arrays, binaries, datetimes, doubles, semantics, types
from nodes.sql.values.types import Converter
from txstore.errors import BadRequest, NotSupported
from txstore.protocol.requests import TimeSettings, Value

_CLOCK = r"(?P<time>\d\d:\d\d(?::\d\d(?:\.\d++)?)?)"
_ZONE = r" ?(?P<zone>[Zz]|[+-]\d\d(?::?\d\d)?(?P<seconds>(?<=:\d\d):[0-5]\d)?)?"
_DATETIME = re.compile(
    rf"(?P<year>\d{{4,5}})-(?P<month>\d\d?)-(?P<day>\d\d?)(?:[Tt ]{_CLOCK})?{_ZONE}(?P<era>(?: BC)?)", re.ASCII
)
_TIME = re.compile(_CLOCK + _ZONE, re.ASCII)
_NUMERIC_DATE = re.compile(r"(\d{1,5})([-./])(\d\d?)\2(\d{1,5})( .*|[Tt].*|)", re.ASCII)
_MAX_CACHED_CHARACTERS = 64
_FIRST_SHORT_YEAR = 1970  # a year with one or two digits lies in the century that begins here


def _with_iso_date(text: str, date_style: str) -> str:
    """Rewrites a date such as 03.04.2026 at the start of the text, as PostgreSQL reads it under the DateStyle."""
    match = _NUMERIC_DATE.fullmatch(text)
    if match is None:
        return text
    fields = [match[1], match[3], match[4]]
    rest = match[5]
    order = "YMD" if len(fields[0]) > 2 else date_style[-3:] or "MDY"
    year, month, day = [fields[order.index(letter)] for letter in "YMD"]
    if len(year) <= 2 and not rest.endswith("BC"):
        year = str(_FIRST_SHORT_YEAR + (int(year) - _FIRST_SHORT_YEAR) % 100)
    return f"{year:0>4}-{month}-{day}{rest}"


def _read_datetime(type: str, times: TimeSettings, text: str) -> Value:
    """Reads a DATE, a TIMESTAMP or a TIMESTAMPTZ as microseconds. As in PostgreSQL, a type ignores the parts that it
    lacks.
    """
    return (_parse_short_datetime if len(text) <= _MAX_CACHED_CHARACTERS else _parse_datetime)(type, times, text)


def _parse_datetime(type: str, times: TimeSettings, text: str) -> Value:
    stripped = text.strip(semantics.SPACES)
    match = _DATETIME.fullmatch(stripped) or _DATETIME.fullmatch(_with_iso_date(stripped, times.date_style))
    if match is None:
        return datetimes.text_to_timestamptz(text)  # this knows infinity, and raises the error for everything else
    _read_time(match["time"] or "00:00")  # even a part that is ignored must be valid
    time = match["time"] if type != schema.DATE else None
    offset, offset_seconds = (match["zone"] or "", match["seconds"] or "") if type == schema.TIMESTAMPTZ else ("", "")
    date = f"{match['year']}-{match['month']:0>2}-{match['day']:0>2}"
    whole_minutes = offset.removesuffix(offset_seconds) or "Z"
    micros = datetimes.text_to_timestamptz(f"{date} {time or '00:00'}{whole_minutes}{match['era']}")
    # `text_to_timestamptz` takes no seconds in an offset, so they are applied here.
    if offset_seconds:
        return datetimes.shifted(micros, -int(offset[0] + offset_seconds[1:]) * 1_000_000)
    is_local = type == schema.TIMESTAMPTZ and times.zone != "" and not offset
    return datetimes.from_local(micros, times.zone) if is_local else micros


# A literal is read once to check it and once to bind it, and the rows of a statement often share their times.
_parse_short_datetime = lru_cache(maxsize=1024)(_parse_datetime)


def _read_time(text: str) -> Value:
    """Reads a TIME as microseconds since midnight. It ignores an offset."""
    match = _TIME.fullmatch(text.strip(semantics.SPACES))
    if match is None:
        raise NotSupported(f"the time {text!r:.60}: write HH:MM:SS")
    micros = datetimes.text_to_timestamptz(f"1970-01-01 {match['time']}Z") or 0
    if micros > datetimes.DAY:
        raise BadRequest(f'date/time field value out of range: "{text:.60}"', sqlstate="22008")
    return micros


def _read_array(element: str, times: TimeSettings, text: str) -> Value:
    """Returns an array as a list if it is simple, so that a search can use its elements.

    Any other stays a text, which PostgreSQL reads.
    """
    is_known = element in types.NATIVE.values() or element in types.NORMALIZED_ARRAYS.values()
    if not is_known or not arrays.is_plain(text):
        return text
    items = arrays.elements(text)
    if element in types.TEXTS:  # the caller has checked the characters of the whole array
        return items
    read = reader(element, times)
    with suppress(BadRequest):
        values = {item: read(item) for item in dict.fromkeys(items)}  # an INSERT often repeats its values
        return [values[item] for item in items]
    return text


_READERS: dict[str, Converter] = {
    **{name: types.encoder(name) for name in (*types.INTEGERS, schema.NUMERIC, schema.UUID)},
    schema.TIME: _read_time,
    schema.BOOLEAN: lambda text: bool(semantics.text_to_boolean(text)),
    schema.BYTEA: binaries.text_to_bytes,
    schema.DOUBLE: doubles.text_to_double,
    schema.REAL: lambda text: types.encoder(schema.REAL)(doubles.text_to_double(text)),
}


def fits_int(text: str) -> bool:
    """Works like `is_small_number`, but also takes such a number with a minus, unless it begins with 0."""
    digits = text[1:] if text[:1] == "-" and text[1:2] != "0" else text
    return len(digits) < 10 and digits.isascii() and digits.isdigit()


def is_small_number(text: str) -> bool:
    """Returns whether the text has only digits, and at most nine. Such a number always fits an INT, so callers can skip
    the general parser for it.
    """
    return len(text) < 10 and text.isascii() and text.isdigit()


@lru_cache(maxsize=1024)
def reader(type: str, times: TimeSettings) -> Converter:
    """Returns the function that converts a parameter or NULL to the engine's form, or raises BadRequest."""
    read = partial(_read_array, type[:-2], times) if type.endswith("[]") else _READERS.get(type, str)
    if type in types.DATETIMES:
        read = partial(_read_datetime, type, times)

    safe_digits = {schema.SMALLINT: 4, schema.INT: 9, schema.BIGINT: 9}.get(type, 0)  # such a number always fits

    def convert(value: Value) -> Value:
        if isinstance(value, str) and len(value) <= safe_digits and fits_int(value):
            return int(value)
        if value is not None and not isinstance(value, str):
            raise BadRequest("the parameters of this statement must be texts", sqlstate="22P02")
        return None if value is None else read(types.check_text(value))

    return convert


def _write_real(value: Any) -> Value:
    """Writes a REAL. Its mantissa has 24 bits, and PostgreSQL gives it an exponent from 1e+06 on."""
    return doubles.formatted(doubles.shortest_decimal(float(value), 24) or types.to_client(schema.REAL, value), 6)


_WRITERS: dict[str, Converter] = {
    schema.BOOLEAN: lambda value: "t" if value else "f",
    schema.BYTEA: binaries.bytes_to_text,
    schema.DOUBLE: lambda value: doubles.double_to_text(doubles.stored(float(value))),
    schema.REAL: _write_real,
    schema.DATE: datetimes.date_to_iso,
    schema.TIME: lambda micros: "24:00:00" if micros == datetimes.DAY else datetimes.timestamp_to_text(micros)[11:],
    schema.TIMESTAMP: datetimes.timestamp_to_text,
    schema.TIMESTAMPTZ: datetimes.timestamptz_to_text,
}


def format_rows(rows: list[list[Value]], column_types: list[str], zone: str) -> list[list[Value]]:
    """Returns a copy of the engine's rows, in which each value is a text or None. `zone` is "" for UTC."""
    by_type = _WRITERS | {schema.TIMESTAMPTZ: partial(datetimes.local_text, zone=zone)} if zone else _WRITERS
    writers = [by_type.get(type, str) for type in column_types]
    return [[None if value is None else writers[position](value) for position, value in enumerate(row)] for row in rows]
