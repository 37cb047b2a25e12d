"""Converts times for a session's time zone, as PostgreSQL does. Times are microseconds since 1970.

A zone is a name of the IANA database, or a fixed offset in POSIX's form, whose sign is positive west of Greenwich.

*Left out*: POSIX's rules for daylight saving time, and abbreviations such as `PST`.
"""

from __future__ import annotations

import re
from contextlib import suppress
from datetime import UTC, datetime, timedelta, timezone, tzinfo
from functools import cache, lru_cache
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError, available_timezones

from txstore.errors import BadRequest, NotSupported

MAX_OFFSET_HOURS = 15
CALENDAR_CYCLE = 146_097 * 86_400_000_000  # 400 years, after which the Gregorian calendar repeats

_EPOCH = datetime(1970, 1, 1)  # noqa: DTZ001 (it also stands for local times)
_MICROSECOND = timedelta(microseconds=1)
# Between these two times, a `datetime` has room for any zone's offset.
_FIRST = (_EPOCH.replace(1, 1, 3) - _EPOCH) // _MICROSECOND
_LAST = (_EPOCH.replace(9999, 12, 29) - _EPOCH) // _MICROSECOND
# These match the forms of a zone: Europe/Berlin, UTC-02:30, CET-1CEST,M3.5.0,M10.5.0 and a number of hours such as 2.5.
_NAME = re.compile(r"(?!posix|right|localtime)[A-Za-z][\w+-]{0,30}(?:/[\w+-]{1,30}){0,2}", re.ASCII)
_POSIX = re.compile(r"(?:[A-Za-z]{3,9}|<[\d:+-]{3,9}>)?([+-]?)(\d\d?)(?::([0-5]\d))?", re.ASCII)
_WITH_RULES = re.compile(r"[^,]+(,[JM]?\d[\d./:+-]*){2}", re.ASCII)
_HOURS = re.compile(r"[+-]?\d\d?(?:\.\d{1,2})?", re.ASCII)


def canonical(text: str) -> str:
    """Returns the name that PostgreSQL shows after SET TIME ZONE. A mere number means hours east of Greenwich.
    Raises BadRequest."""
    if _WITH_RULES.fullmatch(text):
        raise NotSupported("its own rules for daylight saving time: name a zone, such as Europe/Berlin")
    if _HOURS.fullmatch(text):
        seconds = round(float(text) * 60) * 60
        # PostgreSQL shows such an offset in POSIX's form, so 2 becomes <+02>-02.
        text = f"<{offset_text(seconds)}>{offset_text(-seconds) if seconds else '-00'}"
    elif not _POSIX.fullmatch(text) and _iana_zone(text) is None:
        text = _zone_names().get(text.lower(), text)
    rules_of(text)  # raises an error for an unknown zone
    return text


@cache
def _zone_names() -> dict[str, str]:
    """Maps the names of all IANA zones from lower case to their proper spelling."""
    return {name.lower(): name for name in available_timezones()}


def _iana_zone(name: str) -> tzinfo | None:
    with suppress(ZoneInfoNotFoundError, ValueError, OSError):
        return ZoneInfo(name) if _NAME.fullmatch(name) else None
    return None


@lru_cache(maxsize=1024)
def rules_of(zone: str) -> tzinfo:
    """Returns Python's rules for a zone. Raises BadRequest for an unknown zone."""
    if (named := _iana_zone(zone)) is not None:
        return named
    # The groups of the match are the sign, the hours and the minutes.
    if (match := _POSIX.fullmatch(zone)) is None or int(match[2]) > MAX_OFFSET_HOURS:
        raise BadRequest(f'invalid value for parameter "TimeZone": "{zone:.80}"', sqlstate="22023")
    west = timedelta(hours=int(match[2]), minutes=int(match[3] or 0))
    return timezone(west if match[1] == "-" else -west)


def offset_at(instant: int, zone: str) -> int:
    """Returns how many microseconds the zone is ahead of UTC at this moment."""
    return _offset(_as_datetime(instant).replace(tzinfo=UTC).astimezone(rules_of(zone)))


def offset_of_local(local: int, zone: str) -> int:
    """Returns how many microseconds the zone is ahead of UTC when its clocks show `local`.

    If they skip or repeat that time, the later possible moment counts.
    """
    wall_time = _as_datetime(local).replace(tzinfo=rules_of(zone))
    return min(_offset(wall_time), _offset(wall_time.replace(fold=1)))


def offset_text(seconds: int) -> str:
    """Returns an offset as PostgreSQL shows it, such as `+02`, `-03:30` or `+00:53:28`."""
    minutes, rest = divmod(abs(seconds), 60)
    text = f"{'-' if seconds < 0 else '+'}{minutes // 60:02d}:{minutes % 60:02d}"
    return f"{text}:{rest:02d}" if rest else text.removesuffix(":00")


def local_text(local: int, separator: str, offset: str = "") -> str:
    """Formats a time of any year as PostgreSQL does, without trailing zeros in the fraction.

    `separator` stands between the date and the time, and `offset` follows that.
    """
    cycles, rest = divmod(local, CALENDAR_CYCLE)
    moment = _EPOCH + rest * _MICROSECOND
    year = moment.year + 400 * cycles
    text = moment.isoformat(separator)[4:]
    if moment.microsecond:
        text = text.rstrip("0")
    return f"{year:04}{text}{offset}" if year > 0 else f"{1 - year:04}{text}{offset} BC"


def _as_datetime(micros: int) -> datetime:
    """Converts a time, which it limits to the range of `datetime`.

    No zone changes in the first or last days of that.
    """
    return _EPOCH + min(max(micros, _FIRST), _LAST) * _MICROSECOND


def _offset(instant: datetime) -> int:
    return (instant.utcoffset() or timedelta()) // _MICROSECOND
