"""Records when series are unusual, and lists what became unusual first. An anomaly never notifies anybody."""

from collections.abc import Callable
from datetime import UTC, datetime
from statistics import median
from typing import Any

from django.db import transaction
from django.db.models import QuerySet

from monitoring.history import baseline, series
from monitoring.history.store import Period
from monitoring.models import SeriesAnomaly

FIRST_LISTED = 12
NEWEST_LISTED = 5


def detect(periods: dict[int, series.Values], at: int, width_s: int, start_of: Callable[[int], int]) -> Period:
    """Returns period number `at` with its usual ranges, and records its anomalies. `start_of` gives the time of a
    number."""
    period = Period(periods[at])
    for name in series.names_in([period.values]):
        min_change = series.chart_of(name).min_change
        values = series.column(name, periods)
        if min_change and (found := baseline.evaluate(values, at, min_change)):
            period.lows[name] = found.low
            period.highs[name] = found.high
            if found.outliers:
                since_s = start_of(found.outliers[0])
                until_s = start_of(found.outliers[-1]) + width_s
                value = median(values[time] for time in found.outliers)
                new = SeriesAnomaly(
                    series=name, since_s=since_s, until_s=until_s, value=value, low=found.low, high=found.high
                )
                _save(new, quiet_s=baseline.RECOVERY_POINTS * width_s)
    return period


def _save(new: SeriesAnomaly, quiet_s: int) -> None:
    """Extends the series' last anomaly if that has just ended and lay on the same side."""
    with transaction.atomic():
        last = overlapping(new.until_s - quiet_s, new.until_s).filter(series=new.series).last()
        if last and (last.value > last.high) == (new.value > new.high):
            last.until_s = max(last.until_s, new.until_s)
            last.save(update_fields=["until_s"])
        else:
            new.save()


def overlapping(since_s: int, until_s: int) -> QuerySet[SeriesAnomaly]:
    """Returns the anomalies that touch this time, in the order in which they began."""
    return SeriesAnomaly.objects.filter(until_s__gt=since_s, since_s__lt=until_s).order_by("since_s", "id")


def list_context(since_s: int, until_s: int, newest_first: bool = False) -> dict[str, Any]:
    """Returns the context of `_unusual.html`: the first anomalies of this time, and how many more there are."""
    found = overlapping(since_s, until_s)
    rows = found.reverse()[:NEWEST_LISTED] if newest_first else found[:FIRST_LISTED]
    shown = [_row(each) for each in rows if series.names_in([{each.series: each.value}])]
    return {"rows": shown, "more": max(0, found.count() - len(rows))}


def _row(anomaly: SeriesAnomaly) -> dict[str, Any]:
    value, low, high = (
        series.format_value(anomaly.series, each) for each in (anomaly.value, anomaly.low, anomaly.high)
    )
    direction = "rose" if anomaly.value > anomaly.high else "fell"
    return {
        "since": datetime.fromtimestamp(anomaly.since_s, UTC),
        "title": series.title_of(anomaly.series),
        "message": f"{direction} to {value}; the usual range is {low} to {high}",
    }
