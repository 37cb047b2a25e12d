"""Template filters that write durations and ids as the other pages do."""

from django import template

from monitoring.pages import charts
from monitoring.pages.transactions import short_id
from txstore.protocol.workload import is_transaction

register = template.Library()
register.filter("age", charts.format_age)
register.filter("size", charts.format_bytes)
register.filter("short_id", short_id)
register.filter("is_transaction", is_transaction)


@register.filter
def duration(seconds: float) -> str:
    """Formats seconds like `4.2 ms`."""
    return charts.format_duration(round(seconds * 1e6)) if seconds else "0"


@register.filter
def count(number: int) -> str:
    """Formats a number with thousands separators."""
    return f"{number:,}"
