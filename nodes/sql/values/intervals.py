"""Converts an INTERVAL to the text that PostgreSQL prints for it, which is the form that the engine stores.

It reads the forms in which drivers write Python's `timedelta`: days, and a time from 0 to less than a day.

*Left out*: months, all other forms, and other settings of IntervalStyle, in which a sign may mean something else.
"""

from __future__ import annotations

import re

from nodes.sql.values import datetimes

_DAYS = r"(?P<days>[-+]?[0-9]{1,5}) days?"
_FRACTION = r"(?:\.(?P<fraction>[0-9]{1,6}))?"
_FORMS = (
    re.compile(_DAYS),
    re.compile(rf"(?:{_DAYS} \+?)?(?P<hours>[0-9]{{1,2}}):(?P<minutes>[0-5][0-9]):(?P<seconds>[0-5][0-9]){_FRACTION}"),
    re.compile(rf"{_DAYS} (?P<seconds>[0-9]{{1,5}}){_FRACTION} seconds"),  # psycopg2
    re.compile(rf"\+0 months {_DAYS} \+(?P<micros>[0-9]{{1,11}}) microseconds"),  # from the binary format
)
_UNITS = {"hours": 3_600_000_000, "minutes": 60_000_000, "seconds": 1_000_000, "micros": 1}


def normalized(text: str) -> str | None:
    """Returns PostgreSQL's text for the interval, or None if only PostgreSQL can read it. An invalid text gives None
    too.
    """
    for form in _FORMS:
        if match := form.fullmatch(text):
            fields = match.groupdict("0")
            micros = sum([int(fields.get(name, "0")) * unit for name, unit in _UNITS.items()])
            micros += int(fields.get("fraction", "0").ljust(6, "0"))
            return _printed(int(fields["days"]), micros) if micros < datetimes.DAY else None
    return None


def _printed(days: int, micros: int) -> str:
    """Writes an interval as PostgreSQL does, such as `-1 days +02:00:00`."""
    time = datetimes.time_to_iso(micros)
    time = time.rstrip("0") if "." in time else time
    if not days:
        return time
    head = "1 day" if days == 1 else f"{days} days"
    return f"{head} {'+' if days < 0 else ''}{time}" if micros else head
