"""Records when series are unusual, and lists what became unusual first.

Here an *anomaly* is a time in which a series (series.py) lay outside its usual range (baseline.py). It helps to find
the cause of an alert, and never notifies anybody.
"""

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
    """Returns the period with the number `at`, together with its usual ranges, and records its anomalies.

    `periods` has the values of that period and of earlier ones by number, and each lasts `width_s` seconds. `start_of`
    converts a number to seconds since 1970.
    """
    period = Period(periods[at])
    for name in series.names_in([period.values]):
        min_change = series.chart_of(name).min_change
        values = series.column(name, periods)
        # A chart without `min_change` has no baseline.
        if min_change and (usual := baseline.evaluate(values, at, min_change)):
            period.lows[name] = usual.low
            period.highs[name] = usual.high
            if usual.outliers:
                since_s = start_of(usual.outliers[0])
                until_s = start_of(usual.outliers[-1]) + width_s
                value = median(values[number] for number in usual.outliers)
                new = SeriesAnomaly(
                    series=name, since_s=since_s, until_s=until_s, value=value, low=usual.low, high=usual.high
                )
                _save(new, quiet_s=baseline.RECOVERY_POINTS * width_s)
    return period


def _save(new: SeriesAnomaly, quiet_s: int) -> None:
    """Stores an anomaly, or extends the series' last one if that lay on the same side and has just ended.

    `quiet_s` is how long a series must be usual before a new anomaly begins.
    """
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
    """Returns the context of `_unusual.html`: the first anomalies of this time, or the newest, and how many more there
    are.
    """
    anomalies = overlapping(since_s, until_s)
    rows = anomalies.reverse()[:NEWEST_LISTED] if newest_first else anomalies[:FIRST_LISTED]
    # A series is left out if only another version of txstore has its chart.
    shown = [_row(row) for row in rows if series.names_in([{row.series: row.value}])]
    return {"rows": shown, "more": max(0, anomalies.count() - len(rows))}


def _row(anomaly: SeriesAnomaly) -> dict[str, Any]:
    value, low, high = (
        series.format_value(anomaly.series, number) for number in (anomaly.value, anomaly.low, anomaly.high)
    )
    direction = "rose" if anomaly.value > anomaly.high else "fell"
    return {
        "since": datetime.fromtimestamp(anomaly.since_s, UTC),
        "title": series.title_of(anomaly.series),
        "message": f"{direction} to {value}; the usual range is {low} to {high}",
    }
