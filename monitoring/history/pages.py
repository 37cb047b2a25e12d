"""Builds the plain dictionaries that the history's pages show."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import defaultdict
from datetime import UTC, datetime
from itertools import pairwise
from typing import Any

from monitoring.checks.verdicts import STATES
from monitoring.history import anomalies, series, store
from monitoring.history.store import DAY, HOUR, MINUTE, STEP, TEN_MINUTES, Period

SPANS = {
    "15m": ("15 minutes", 15 * MINUTE),
    "1h": ("1 hour", HOUR),
    "3h": ("3 hours", 3 * HOUR),
    "1d": ("1 day", DAY),
    "7d": ("7 days", 7 * DAY),
    "14d": ("14 days", 14 * DAY),
}
WIDTHS = {STEP: "5 seconds", MINUTE: "one minute", TEN_MINUTES: "ten minutes", HOUR: "one hour"}
MAX_POINTS, MAX_LINES = 360, 8


def charts(span: str, until_s: int) -> dict[str, Any]:
    """Returns all charts for the span that ends at `until_s`, in the finest resolution that fits and is still kept."""
    span_s = SPANS[span][1]
    since_s = until_s - span_s
    fitting = (width_s for width_s in WIDTHS if span_s <= MAX_POINTS * width_s)
    width_s = next((width_s for width_s in fitting if not store.is_thinned(width_s, since_s)), HOUR)
    since_s -= since_s % width_s
    periods = _with_gaps(store.read(width_s, since_s, until_s + 1), width_s)
    marks = _marks(list(periods), width_s, since_s, until_s)
    names = series.names_in(period.values for period in periods.values())
    return {
        "resolution": WIDTHS[width_s],
        "earlier": _text(until_s - span_s),
        "later": _text(until_s + span_s),
        "unusual": anomalies.listed(since_s, until_s, newest_first=True),
        "data": {
            "range": [since_s, until_s],
            "times": list(periods),
            "units": series.UNITS,
            "states": STATES,
            "charts": [_chart(name, names, periods, marks) for name in series.CHARTS],
        },
    }


def _with_gaps(periods: dict[int, Period], width_s: int) -> dict[int, Period]:
    """Adds an empty period where nothing was recorded, so that no line is drawn across that time."""
    gaps = {at + width_s: Period({}) for at, later in pairwise(periods) if later - at > width_s + 2 * STEP}
    return dict(sorted((periods | gaps).items()))


def _marks(times: list[int], width_s: int, since_s: int, until_s: int) -> dict[str, set[int]]:
    """Returns the positions in `times` at which each series was unusual."""
    marks = defaultdict[str, set[int]](set)
    for name, first_s, end_s in anomalies.overlapping(since_s, until_s).values_list("series", "since_s", "until_s"):
        marks[name].update(range(bisect_right(times, first_s - width_s), bisect_left(times, end_s)))
    return marks


def _chart(name: str, names: list[str], periods: dict[int, Period], marks: dict[str, set[int]]) -> dict[str, Any]:
    """Prefers the series that were unusual for longest if there are too many."""
    chart, values = series.CHARTS[name], {at: period.values for at, period in periods.items()}
    own = sorted((each for each in names if series.chart_of(each) is chart), key=lambda each: -len(marks[each]))
    lines = [
        {
            "label": series.label_of(each) or ("other tables" if chart.by == "table" else "all"),
            "values": list(map(series.column(each, values).get, periods)),
            "lows": [period.lows.get(each) for period in periods.values()],
            "highs": [period.highs.get(each) for period in periods.values()],
            "unusual": sorted(marks[each]),
        }
        for each in sorted(own[:MAX_LINES])
    ]
    return {"name": name, "title": chart.title, "unit": chart.unit, "lines": lines, "left_out": len(own) - len(lines)}


def minute(at_s: int) -> dict[str, Any]:
    """Returns the cluster as it was in the minute of `at_s`, or in its hour if the minute has been thinned out."""
    width_s = HOUR if store.is_thinned(MINUTE, at_s) else MINUTE
    start_s = at_s // width_s * width_s
    period = store.read(width_s, start_s, start_s + 1).get(start_s, Period({}))
    names = series.names_in([period.values])
    return {
        "at": datetime.fromtimestamp(start_s, UTC),
        "period": "hour" if width_s == HOUR else "minute",
        "earlier": _text(start_s - width_s),
        "later": _text(start_s + width_s),
        "charts_until": _text(start_s + HOUR // 2),
        "cluster": store.picture(width_s, start_s),
        "unusual": anomalies.listed(start_s, start_s + width_s),
        "values": [_row(name, period) for name in sorted(names, key=series.title_of)],
    }


def _row(name: str, period: Period) -> dict[str, str]:
    usual = " to ".join(series.text_of(name, bounds[name]) for bounds in (period.lows, period.highs) if name in bounds)
    return {"title": series.title_of(name), "value": series.text_of(name, period.values[name]), "usual": usual}


def _text(at_s: int) -> str:
    return f"{datetime.fromtimestamp(at_s, UTC):%Y-%m-%dT%H:%M}"
