"""The pages of the metric history: the charts, and the cluster in a past minute."""

from bisect import bisect_left, bisect_right
from collections import defaultdict
from datetime import UTC, datetime
from itertools import pairwise
from typing import Any

from django.http import HttpRequest, HttpResponse
from django.shortcuts import render
from django.utils import timezone

from monitoring.checks.states import HealthState
from monitoring.history import anomalies, series, store
from monitoring.history.store import DAY, HOUR, MINUTE, STEP, TEN_MINUTES, Period
from monitoring.pages.views import render_page, staff_fragment, staff_page

# The label and the seconds of each value of the URL's parameter `span`. Times with `_s` are seconds since 1970.
SPANS = {
    "15m": ("15 minutes", 15 * MINUTE),
    "1h": ("1 hour", HOUR),
    "3h": ("3 hours", 3 * HOUR),
    "1d": ("1 day", DAY),
    "7d": ("7 days", 7 * DAY),
    "14d": ("14 days", 14 * DAY),
}
RESOLUTIONS = {STEP: "5 seconds", MINUTE: "one minute", TEN_MINUTES: "ten minutes", HOUR: "one hour"}
MAX_POINTS = 360
MAX_LINES = 8
INVALID_TIME = "That is not a time like 2026-03-14T02:15, so this page shows the present."


def charts(span: str, until_s: int) -> dict[str, Any]:
    """Returns all charts for the span that ends at `until_s`, in the finest resolution that fits and is still kept."""
    span_s = SPANS[span][1]
    since_s = until_s - span_s
    fitting = (width_s for width_s in RESOLUTIONS if span_s <= MAX_POINTS * width_s)
    width_s = next((width_s for width_s in fitting if not store.is_pruned(width_s, since_s)), HOUR)
    since_s -= since_s % width_s
    periods = _with_gaps(store.read(width_s, since_s, until_s + 1), width_s)
    anomalous = _anomalous_points(list(periods), width_s, since_s, until_s)
    names = series.names_in(period.values for period in periods.values())
    return {
        "resolution": RESOLUTIONS[width_s],
        "earlier": _text(until_s - span_s),
        "later": _text(until_s + span_s),
        "unusual": anomalies.list_context(since_s, until_s, newest_first=True),
        "data": {
            "range": [since_s, until_s],
            "times": list(periods),
            "units": series.UNITS,
            "states": list(HealthState),
            "charts": [_chart(name, names, periods, anomalous) for name in series.CHARTS],
        },
    }


def _with_gaps(periods: dict[int, Period], width_s: int) -> dict[int, Period]:
    """Adds an empty period where nothing was recorded, so that no line is drawn across that time."""
    # Steps begin whenever their scrape was taken, so a period may be up to two steps late without leaving a gap.
    gaps = {at + width_s: Period({}) for at, later in pairwise(periods) if later - at > width_s + 2 * STEP}
    return dict(sorted((periods | gaps).items()))


def _anomalous_points(times: list[int], width_s: int, since_s: int, until_s: int) -> dict[str, set[int]]:
    """Returns the positions in `times` at which each series was unusual."""
    anomalous = defaultdict[str, set[int]](set)
    for name, first_s, end_s in anomalies.overlapping(since_s, until_s).values_list("series", "since_s", "until_s"):
        anomalous[name].update(range(bisect_right(times, first_s - width_s), bisect_left(times, end_s)))
    return anomalous


def _chart(name: str, names: list[str], periods: dict[int, Period], anomalous: dict[str, set[int]]) -> dict[str, Any]:
    """Returns the data of one chart for the page's script. `names` lists the series of all charts.

    If the chart has more than MAX_LINES series, it shows those that were unusual for longest.
    """
    chart = series.CHARTS[name]
    values = {at: period.values for at, period in periods.items()}
    chart_series = sorted(
        (series_name for series_name in names if series.chart_of(series_name) is chart),
        key=lambda series_name: -len(anomalous[series_name]),
    )
    lines = [
        {
            "label": series.label_of(series_name) or ("other tables" if chart.by == "table" else "all"),
            "values": list(map(series.column(series_name, values).get, periods)),
            "lows": [period.lows.get(series_name) for period in periods.values()],
            "highs": [period.highs.get(series_name) for period in periods.values()],
            "unusual": sorted(anomalous[series_name]),
        }
        for series_name in sorted(chart_series[:MAX_LINES])
    ]
    return {
        "name": name,
        "title": chart.title,
        "unit": chart.unit,
        "lines": lines,
        "left_out": len(chart_series) - len(lines),
    }


def minute(at_s: int) -> dict[str, Any]:
    """Returns the cluster as it was in the minute of `at_s`, or in its hour if the minute has been pruned."""
    width_s = HOUR if store.is_pruned(MINUTE, at_s) else MINUTE
    start_s = at_s // width_s * width_s
    period = store.read(width_s, start_s, start_s + 1).get(start_s, Period({}))
    names = series.names_in([period.values])
    return {
        "at": datetime.fromtimestamp(start_s, UTC),
        "period": "hour" if width_s == HOUR else "minute",
        "earlier": _text(start_s - width_s),
        "later": _text(start_s + width_s),
        "charts_until": _text(start_s + HOUR // 2),
        "cluster": store.snapshot(width_s, start_s),
        "unusual": anomalies.list_context(start_s, start_s + width_s),
        "values": [_row(name, period) for name in sorted(names, key=series.title_of)],
    }


def _row(name: str, period: Period) -> dict[str, str]:
    usual = " to ".join(
        series.format_value(name, bounds[name]) for bounds in (period.lows, period.highs) if name in bounds
    )
    return {"title": series.title_of(name), "value": series.format_value(name, period.values[name]), "usual": usual}


def _text(at_s: int) -> str:
    """Formats a time as the parameters `at` and `until` of a URL take it."""
    return f"{datetime.fromtimestamp(at_s, UTC):%Y-%m-%dT%H:%M}"


@staff_page
def history_page(request: HttpRequest) -> HttpResponse:
    """Shows all charts, for the `span` that ends at `until`."""
    span = _span(request)
    until_s, error = _time(request, "until")
    until = "" if error else request.GET.get("until", "")
    frame = {"span": span, "spans": SPANS, "until": until, "error": error}
    return render_page(request, "monitoring/history", "History", charts(span, until_s) | frame, 400 if error else 200)


@staff_fragment
def history_live(request: HttpRequest) -> HttpResponse:
    """Returns the charts up to the present, with which the page refreshes itself."""
    return render(request, "monitoring/_history.html", charts(_span(request), _now_s()))


@staff_page
def minute_page(request: HttpRequest) -> HttpResponse:
    """Shows the cluster as it was in the minute `at`."""
    at_s, error = _time(request, "at")
    context = minute(at_s) | {"error": error}
    return render_page(request, "monitoring/minute", "Past minute", context, 400 if error else 200)


def _span(request: HttpRequest) -> str:
    span = request.GET.get("span", "")
    return span if span in SPANS else "1h"


def _time(request: HttpRequest, name: str) -> tuple[int, str]:
    """Returns the time in a parameter, by default the present, and an error text if the parameter is wrong."""
    if not request.GET.get(name):
        return _now_s(), ""
    try:
        at = datetime.fromisoformat(request.GET[name])
    except ValueError:
        return _now_s(), INVALID_TIME
    # The limits leave room for the links to earlier and later times.
    if not 1971 <= at.year <= 9000:
        return _now_s(), INVALID_TIME
    return int(at.replace(tzinfo=at.tzinfo or UTC).timestamp()), ""


def _now_s() -> int:
    return int(timezone.now().timestamp())
