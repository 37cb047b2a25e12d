"""Records when series are unusual, and lists what became unusual first. An anomaly never notifies anybody."""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime
from statistics import median
from typing import Any

from django.db import transaction
from django.db.models import QuerySet

from monitoring.history import baseline, series
from monitoring.history.models import Anomaly
from monitoring.history.store import Period

FIRST_LISTED, NEWEST_LISTED = 12, 5


def judge(periods: dict[int, series.Values], at: int, width_s: int, start_of: Callable[[int], int]) -> Period:
    """Returns period number `at` with its usual ranges, and records its anomalies. `start_of` gives the time of a
    number."""
    period = Period(periods[at])
    for name in series.names_in([period.values]):
        floor, values = series.chart_of(name).floor, series.column(name, periods)
        if floor and (found := baseline.judge(values, at, floor)):
            period.lows[name], period.highs[name] = found.low, found.high
            if found.outside:
                since_s, until_s = start_of(found.outside[0]), start_of(found.outside[-1]) + width_s
                value = median(values[time] for time in found.outside)
                new = Anomaly(
                    series=name, since_s=since_s, until_s=until_s, value=value, low=found.low, high=found.high
                )
                _keep(new, quiet_s=baseline.QUIET * width_s)
    return period


def _keep(new: Anomaly, quiet_s: int) -> None:
    """Extends the series' last anomaly if that has just ended and lay on the same side."""
    with transaction.atomic():
        last = overlapping(new.until_s - quiet_s, new.until_s).filter(series=new.series).last()
        if last and (last.value > last.high) == (new.value > new.high):
            last.until_s = max(last.until_s, new.until_s)
            last.save(update_fields=["until_s"])
        else:
            new.save()


def overlapping(since_s: int, until_s: int) -> QuerySet[Anomaly]:
    """Returns the anomalies that touch this time, in the order in which they began."""
    return Anomaly.objects.filter(until_s__gt=since_s, since_s__lt=until_s).order_by("since_s", "id")


def listed(since_s: int, until_s: int, newest_first: bool = False) -> dict[str, Any]:
    """Returns the context of `_unusual.html`: the first anomalies of this time, and how many more there are."""
    found = overlapping(since_s, until_s)
    rows = found.reverse()[:NEWEST_LISTED] if newest_first else found[:FIRST_LISTED]
    shown = [_described(each) for each in rows if series.names_in([{each.series: each.value}])]
    return {"rows": shown, "more": max(0, found.count() - len(rows))}


def _described(anomaly: Anomaly) -> dict[str, Any]:
    value, low, high = (series.text_of(anomaly.series, each) for each in (anomaly.value, anomaly.low, anomaly.high))
    return {
        "since": datetime.fromtimestamp(anomaly.since_s, UTC),
        "title": series.title_of(anomaly.series),
        "words": f"{'rose' if anomaly.value > anomaly.high else 'fell'} to {value}; the usual range is {low} to {high}",
    }
