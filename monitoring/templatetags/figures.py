"""Template filters that write durations and ids as the other pages do."""

import re

from django import template

from monitoring.pages import charts
from monitoring.pages.transactions import short_id
from txstore.protocol.workload import is_transaction

_COLUMNS = re.compile(r"^SELECT (?:(?! FROM ).){30,} FROM ", re.IGNORECASE)
_QUALIFIER = re.compile(r'"[^" ]+"\.(?=")')

register = template.Library()
register.filter("age", charts.format_age)
register.filter("size", charts.format_bytes)
register.filter("short_id", short_id)
register.filter("is_transaction", is_transaction)


@register.filter
def brief_sql(text: str) -> str:
    """Leaves out what would hide a statement's conditions: a long list of columns, and the name of its only table in
    front of each column, as Django writes it.
    """
    qualifiers = set(_QUALIFIER.findall(text))
    if len(qualifiers) == 1 and f"{(qualifier := qualifiers.pop())[:-1]} " in text:
        text = text.replace(qualifier, "")
    return _COLUMNS.sub("SELECT … FROM ", text, count=1)


@register.filter
def duration(seconds: float | None) -> str:
    """Formats seconds like `4.2 ms`. None means that they are unknown."""
    if seconds is None:
        return "\N{EN DASH}"
    return charts.format_duration(round(seconds * 1e6)) if seconds else "0"


@register.filter
def count(number: int) -> str:
    """Formats a number with thousands separators."""
    return f"{number:,}"
