"""Adds each scrape to the history: as a step of a few seconds, and later to its minute, ten minutes and hour.

A *scrape* has the cluster's metrics at one moment (monitoring/scrapes.py). The worker takes one every few seconds.

To find unusual values, steps are compared with the last five minutes, which shows a sudden change within a minute.
Minutes are compared with earlier days. Every write may be repeated, so several workers can run.
"""

from collections.abc import Callable
from statistics import fmean
from typing import Any

from monitoring import scrapes
from monitoring.history import anomalies, baseline, series, store
from monitoring.history.store import HOUR, MINUTE, STEP, TEN_MINUTES, Period
from monitoring.models import ClusterSnapshot, Rollup


def add_scrape(now_s: int, cluster_page: Callable[[], dict[str, Any]]) -> None:
    """Adds the newest stored scrape, which was taken at `now_s`, in seconds since 1970.

    `cluster_page` returns the context of the cluster page. It is called only if a copy of that page is due.
    """
    values = series.values_of(scrapes.window(STEP))
    last = Rollup.objects.filter(width_s=STEP, start_s__lt=now_s).order_by("start_s").last()
    # The first scrape of a new minute completes the previous one.
    if last and last.start_s // MINUTE != now_s // MINUTE:
        _close_minute(last.start_s // MINUTE, is_on_time=now_s - last.start_s < 3 * STEP)
    add_step(now_s, values)
    # The series "health:" has the severity of the worst health check, from 0 for `ok` to 3 for `fail`.
    _save_snapshot(now_s, cluster_page, severity=int(values.get("health:", 0)))


def add_step(now_s: int, values: series.Values) -> None:
    """Stores the values of one step, with the usual ranges that follow from the steps before it."""
    since_s = now_s - (baseline.RECENT_POINTS + baseline.WINDOW_POINTS) * STEP
    steps = store.read(STEP, since_s, now_s) | {now_s: Period(values)}
    # A baseline needs consecutive numbers, so the steps are numbered by position. The new one is the last.
    numbered = {number: step.values for number, step in enumerate(steps.values())}
    store.write(STEP, now_s, anomalies.detect(numbered, len(steps) - 1, STEP, list(steps).__getitem__))


def _close_minute(minute: int, is_on_time: bool) -> None:
    """Merges the steps of a minute that has ended, and stores the result.

    Maxima and minima come from the steps. An average of percentiles is no percentile, so the series that would be
    averaged are computed again from the scrapes at both ends of the minute. That is possible only if it `is_on_time`:
    the minute has only just ended.
    """
    values = series.merged([step.values for step in store.read(STEP, minute * MINUTE, (minute + 1) * MINUTE).values()])
    if is_on_time:
        whole = series.values_of(scrapes.window(MINUTE))
        values |= {name: value for name, value in whole.items() if series.chart_of(name).merge is fmean}
    add_minute(minute, values)


def add_minute(minute: int, values: series.Values) -> None:
    """Stores the values of a minute since 1970, and updates the longer periods that contain it."""
    stored = {
        at: old_values for needed in baseline.periods_needed(minute) for at, old_values in store.minutes(needed).items()
    }
    period = anomalies.detect(stored | {minute: values}, minute, MINUTE, lambda at: at * MINUTE)
    store.write(MINUTE, minute * MINUTE, period)
    for width_s in (TEN_MINUTES, HOUR):
        start_s = minute * MINUTE // width_s * width_s
        parts = store.read(MINUTE, start_s, start_s + width_s).values()
        # The values, the lower bounds and the upper bounds are each merged over the minutes.
        fields = zip(*((part.values, part.lows, part.highs) for part in parts), strict=True)
        store.write(width_s, start_s, Period(*map(series.merged, fields)))


def _save_snapshot(now_s: int, cluster_page: Callable[[], dict[str, Any]], severity: int) -> None:
    """Stores a copy of the cluster page. It keeps the first of each minute and hour, and replaces it when the health
    gets worse.
    """
    data = b""
    for width_s in (MINUTE, HOUR):
        period: dict[str, Any] = {"width_s": width_s, "start_s": now_s // width_s * width_s}
        if not ClusterSnapshot.objects.filter(**period, severity__gte=severity).exists():
            data = data or store.pack(cluster_page() | {"series": None})
            ClusterSnapshot.objects.update_or_create(**period, defaults={"severity": severity, "data": data})
