"""Implements dates and times. The engine holds microseconds since 1970, or since midnight for TIME.

The time zone is UTC unless a function takes a `zone`. A TIMESTAMPTZ without an offset is refused.

*Left out*: years outside 1 to 9999, except for one day at each end. So the first and the last `datetime` can be stored
from any time zone.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Any

from nodes.sql.values.semantics import SPACES, SqlError
from txstore.errors import NotSupported
from txstore.protocol import zones

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_NAIVE_EPOCH = _EPOCH.replace(tzinfo=None)
_MICROSECOND = timedelta(microseconds=1)
# The groups are the year, month, day, hour, minute, second and fraction (1 to 7), and the sign, hours and minutes of
# the offset (8 to 10). The group 11 is the era.
_ISO = re.compile(
    r"(\d{4,5})-(\d\d)-(\d\d)[Tt ](\d\d):(\d\d)(?::(\d\d)(?:\.(\d++))?)?"
    r"(?: ?(?:[Zz]|([+-])(\d\d)(?::?(\d\d))?))?( BC)?",
    re.ASCII,
)
DAY = 86_400_000_000  # in microseconds
INFINITE = {"infinity": (1 << 63) - 1, "-infinity": -(1 << 63) + 1}
INFINITY_NAMES = {value: literal for literal, value in INFINITE.items()}
_MAX_OFFSET_HOURS = 15
# These days are stored, although `datetime` lacks them. The first one is BC.
_DAY_BEFORE = "0001-12-31"
_DAY_AFTER = "10000-01-01"
_SPECIAL_VALUES = {"now", "today", "tomorrow", "yesterday", "epoch", "allballs"}


def text_to_timestamptz(text: str | None) -> int | None:
    """Parses ISO 8601 with an offset, and returns microseconds since 1970.

    Raises 22007 for invalid text, 22008 for a field out of range, 22009 for an offset out of range, and 0A000 for other
    formats.
    """
    if text is None:
        return None
    literal = text.strip(SPACES)
    if literal in INFINITE:
        return INFINITE[literal]
    match = _ISO.fullmatch(literal)
    if match is None:
        if any(character.isdigit() for character in literal) or literal.lower() in _SPECIAL_VALUES:
            raise NotSupported(f"the time {text!r:.60}: write ISO 8601 with an offset")
        raise SqlError("22007", f'invalid input syntax for type timestamp with time zone: "{text}"')
    if not match[8] and literal.removesuffix(" BC")[-1] not in "Zz":
        raise NotSupported(f"the time {text!r:.60} without an offset from UTC")
    return _from_fields(text, match)


def _from_fields(text: str, match: re.Match[str]) -> int:
    """Returns the microseconds for a match of _ISO. `text` is for the errors."""
    year, month, day, hour, minute, second = (int(match[group] or 0) for group in range(1, 7))
    micros = round(float(f"0.{match[7] or 0}") * 1_000_000)
    offset_hours = int(match[9] or 0)
    offset_minutes = int(match[10] or 0)
    if offset_hours > _MAX_OFFSET_HOURS or offset_minutes > 59:
        raise SqlError("22009", f'time zone displacement out of range: "{text}"')
    # PostgreSQL accepts the second 60 and the time 24:00.
    if hour > 24 or minute > 59 or second > 60 or (hour == 24 and minute + second + micros):
        raise _out_of_range(text)
    cycles, year_in_cycle = divmod(1 - year if match[11] else year, 400)  # 1 BC is the year 0
    try:
        day_begins = from_datetime(datetime(400 + year_in_cycle, month, day, tzinfo=UTC))
    except ValueError as error:
        raise _out_of_range(text) from error
    if not year:
        raise NotSupported("a time outside the years 1 to 9999")
    seconds = hour * 3600 + minute * 60 + second
    offset = (offset_hours * 3600 + offset_minutes * 60) * (-1 if match[8] == "-" else 1)
    return check(day_begins + (cycles - 1) * zones.CALENDAR_CYCLE + (seconds - offset) * 1_000_000 + micros)


def _out_of_range(text: str) -> SqlError:
    return SqlError("22008", f'date/time field value out of range: "{text}"')


def check(micros: int) -> int:
    """Returns the time. Raises 0A000 if it is finite, and more than a day beyond the range of `datetime`."""
    if not _FIRST - DAY <= micros <= _LAST + DAY and micros not in INFINITY_NAMES:
        raise NotSupported("a time outside the years 1 to 9999")
    return micros


def from_datetime(value: datetime) -> int:
    """Converts an aware datetime to microseconds since 1970."""
    return (value.astimezone(UTC) - _EPOCH) // _MICROSECOND


def to_datetime(micros: int) -> datetime | str | None:
    """Converts a TIMESTAMPTZ for a client. It becomes a text if it is beyond the range of `datetime`."""
    return _EPOCH + timedelta(microseconds=micros) if _FIRST <= micros <= _LAST else timestamptz_to_text(micros)


_FIRST = from_datetime(datetime.min.replace(tzinfo=UTC))
_LAST = from_datetime(datetime.max.replace(tzinfo=UTC))


def timestamptz_to_text(micros: int | None) -> str | None:
    """Formats the time as PostgreSQL does in UTC, without trailing zeros in the fraction."""
    if micros is None or micros in INFINITY_NAMES:
        return INFINITY_NAMES.get(micros or 0)
    if _FIRST <= micros <= _LAST:
        text = str(_NAIVE_EPOCH + timedelta(0, 0, micros))
        return f"{text.rstrip('0') if micros % 1_000_000 else text}+00"
    return zones.local_text(micros, " ", "+00")


def timestamp_to_text(micros: int) -> str:
    """Formats a timestamp without a zone as PostgreSQL does."""
    return INFINITY_NAMES.get(micros) or zones.local_text(micros, " ")


def parse(text: str) -> int:
    """Parses a date or a timestamp as PostgreSQL prints it in any zone. Raises 0A000 outside the years 1 to 9999."""
    try:
        value = datetime.fromisoformat(text.removesuffix("+00"))
        return (value - (_NAIVE_EPOCH if value.tzinfo is None else _EPOCH)) // _MICROSECOND
    except ValueError:
        if text in INFINITE:
            return INFINITE[text]
        if text.startswith(_DAY_AFTER):
            return parse(text.replace(_DAY_AFTER, "9999-12-31")) + DAY
        if text.startswith(_DAY_BEFORE) and text.endswith(" BC"):
            return parse(text.removesuffix(" BC").replace(_DAY_BEFORE, "0001-01-01")) - DAY
        raise NotSupported("a time outside the years 1 to 9999") from None


def to_iso(micros: int) -> str:
    """Formats a timestamp without a zone."""
    if _FIRST <= micros <= _LAST:
        return (_NAIVE_EPOCH + timedelta(microseconds=micros)).isoformat()
    return INFINITY_NAMES.get(micros) or zones.local_text(micros, "T")


def date_to_iso(micros: int) -> str:
    return f"{_DAY_BEFORE} BC" if _FIRST - DAY <= micros < _FIRST else to_iso(micros).partition("T")[0]


def time_to_iso(micros: int) -> str:
    return "24:00:00" if micros == DAY else to_iso(micros)[11:]


def parse_time(text: str) -> int:
    return DAY if text == "24:00:00" else parse(f"1970-01-01 {text}")


def shifted(micros: int | None, by: int) -> int | None:
    """Adds `by` microseconds to a time. Infinity stays as it is. Raises 0A000 outside the years 1 to 9999."""
    return micros if micros is None or micros in INFINITY_NAMES else check(micros + by)


def to_local(micros: int | None, zone: str) -> int | None:
    """Converts a TIMESTAMPTZ to the TIMESTAMP that the zone's clocks show."""
    return None if micros is None else shifted(micros, zones.offset_at(micros, zone))


def from_local(micros: int | None, zone: str) -> int | None:
    """Converts the TIMESTAMP that the zone's clocks show to a TIMESTAMPTZ."""
    return None if micros is None else shifted(micros, -zones.offset_of_local(micros, zone))


def local_text(micros: int | None, zone: str) -> str | None:
    """Formats a TIMESTAMPTZ as PostgreSQL does in this zone."""
    if micros is None or micros in INFINITY_NAMES:
        return timestamptz_to_text(micros)
    offset = zones.offset_at(micros, zone)
    return zones.local_text(micros + offset, " ", zones.offset_text(offset // 1_000_000))


SCALARS: dict[str, tuple[int, Callable[..., Any]]] = {
    "pg_text_to_moment": (1, text_to_timestamptz),
    "pg_moment_shifted": (2, shifted),
    "pg_moment_to_text": (1, timestamptz_to_text),
    "pg_to_local": (2, to_local),
    "pg_from_local": (2, from_local),
    "pg_local_text": (2, local_text),
}
