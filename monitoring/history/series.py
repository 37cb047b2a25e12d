"""Defines the charts, and computes their series from the metrics. A series is named `chart:label`, such as `cpu:n1`."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from enum import StrEnum
from statistics import fmean

from monitoring.checks.states import HealthState
from monitoring.promql import Vector, Window

Values = dict[str, float]  # by the name of the series


class Statistic(StrEnum):
    """How a chart turns its metric into numbers."""

    RATE = "rate"
    P50 = "p50"
    P99 = "p99"
    MAX = "largest"
    SUM = "sum"


UNITS: dict[str, list[tuple[float, str]]] = {
    "rate": [(1, "/s")],
    "seconds": [(1, " s"), (0.001, " ms")],
    "bytes": [(1 << 30, " GiB"), (1 << 20, " MiB")],
    "cores": [(0.01, " %")],
    "count": [(1, "")],
}
"""The scales of each unit with their suffixes, largest first. The charts' script uses them too."""


@dataclass(frozen=True)
class Chart:
    """Defines one chart of the history: the `statistic` of a `metric`, in a `unit`, for the labels that `where`
    selects.

    A chart has one series for each value of the label `by`, and one for the whole cluster if `has_total`. A change
    below `min_change` is never unusual; a chart without it has no baseline. `merge` combines the values of short
    periods into that of a longer one. A series of a chart that `is_sparse` is zero while it is absent.
    """

    title: str
    metric: str
    statistic: Statistic
    unit: str
    by: str = ""
    min_change: float = 0.0
    merge: Callable[[Sequence[float]], float] = fmean
    has_total: bool = False
    is_sparse: bool = False
    where: dict[str, str] | None = None

    def read(self, window: Window, by: Sequence[str]) -> Vector:
        """Returns the chart's statistic over the window, for each combination of the labels `by`."""
        if self.statistic == Statistic.RATE:
            return window.rates(self.metric, by, self.where)
        if self.statistic in (Statistic.P50, Statistic.P99):
            return window.quantiles(0.5 if self.statistic == Statistic.P50 else 0.99, self.metric, by, self.where)
        return window.values(self.metric, by, self.where, merge=sum if self.statistic == Statistic.SUM else max)


DURATION = "txstore_transaction_duration_seconds"
CHARTS = {
    "commits": Chart(
        "Throughput",
        "txstore_transactions_total",
        Statistic.RATE,
        "rate",
        by="kind",
        min_change=0.5,
        where={"outcome": "committed"},
    ),
    "aborts": Chart(
        "Aborts",
        "txstore_aborts_total",
        Statistic.RATE,
        "rate",
        by="cause",
        min_change=0.1,
        has_total=True,
        is_sparse=True,
    ),
    "p50": Chart("Latency p50", DURATION, Statistic.P50, "seconds", by="node", min_change=0.002),
    "p99": Chart("Latency p99", DURATION, Statistic.P99, "seconds", by="node", min_change=0.01),
    "lock_wait": Chart("Lock wait p99", "txstore_lock_wait_seconds", Statistic.P99, "seconds", min_change=0.01),
    "blocking": Chart(
        "Lock waits",
        "txstore_lock_blocking_seconds",
        Statistic.MAX,
        "seconds",
        by="table",
        min_change=0.1,
        merge=max,
        is_sparse=True,
    ),
    "in_doubt": Chart(
        "Transactions in doubt", "txstore_in_doubt_transactions", Statistic.SUM, "count", min_change=5, merge=max
    ),
    "in_doubt_age": Chart(
        "Oldest transaction in doubt",
        "txstore_in_doubt_oldest_seconds",
        Statistic.MAX,
        "seconds",
        min_change=0.5,
        merge=max,
    ),
    "lag": Chart(
        "Replica lag", "txstore_replica_lag_entries", Statistic.MAX, "count", by="node", min_change=100, merge=max
    ),
    "fsync": Chart(
        "Disk sync p99", "txstore_journal_sync_duration_seconds", Statistic.P99, "seconds", by="node", min_change=0.01
    ),
    "loop": Chart(
        "Event loop delay p99", "txstore_event_loop_delay_seconds", Statistic.P99, "seconds", by="node", min_change=0.01
    ),
    "cpu": Chart("CPU", "process_cpu_seconds_total", Statistic.RATE, "cores", by="node", min_change=0.05),
    "memory": Chart(
        "Memory", "process_resident_memory_bytes", Statistic.MAX, "bytes", by="node", min_change=32 << 20, merge=max
    ),
    "disk": Chart(
        "Free disk space", "txstore_disk_free_bytes", Statistic.MAX, "bytes", by="node", min_change=64 << 20, merge=min
    ),
    "leaders": Chart("Groups led", "txstore_replica_is_leader", Statistic.SUM, "count", by="node", merge=min),
    "up": Chart("Nodes that answer", "txstore_node_up", Statistic.SUM, "count", merge=min),
    "health": Chart("Worst health check", "txstore_health_check_state", Statistic.MAX, "state", merge=max),
}


def values_of(window: Window) -> Values:
    """Returns the value of every series that the window has, such as {"cpu:n1": 0.4, "aborts:wounded": 2.0,
    "up:": 3}."""
    return {
        f"{name}:{labels[0][1] if labels else ''}": value
        for name, chart in CHARTS.items()
        # The total is grouped by no label, so the name of its series ends with the colon.
        for by in [[chart.by], *([[]] if chart.has_total else [])]
        for labels, value in chart.read(window, by).items()
    }


def chart_of(series: str) -> Chart:
    return CHARTS[series.partition(":")[0]]


def label_of(series: str) -> str:
    return series.partition(":")[2]


def names_in(periods: Iterable[Values]) -> list[str]:
    """Returns the series of these periods, without those of charts that only another version of txstore has."""
    return sorted(name for name in set().union(*periods) if name.partition(":")[0] in CHARTS)


def column(series: str, periods: dict[int, Values]) -> dict[int, float]:
    """Returns the values of one series by time."""
    if chart_of(series).is_sparse:
        # An absent value means zero only if some node answered in that period. The series "up:" counts those nodes.
        return {at: values.get(series, 0.0) for at, values in periods.items() if values.get("up:")}
    return {at: values[series] for at, values in periods.items() if series in values}


def merged(periods: Sequence[Values]) -> Values:
    """Combines consecutive periods into one."""
    values = {}
    for name in names_in(periods):
        chart = chart_of(name)
        values[name] = chart.merge([period.get(name, 0.0) for period in periods if chart.is_sparse or name in period])
    return values


def title_of(series: str) -> str:
    """Returns a name such as "Lock waits on accounts" or "Aborts (wounded)"."""
    chart = chart_of(series)
    label = label_of(series)
    if not label:
        return chart.title
    return f"{chart.title} on {label}" if chart.by in ("node", "table") else f"{chart.title} ({label})"


def format_value(series: str, value: float) -> str:
    """Returns a value with its unit, such as "4.2 ms"."""
    unit = chart_of(series).unit
    if unit == "state":
        return list(HealthState)[round(value)]
    scale, suffix = next((scaling for scaling in UNITS[unit] if value >= scaling[0]), UNITS[unit][-1])
    # The inner format rounds to three significant digits, and the outer one avoids an exponent.
    return f"{float(f'{value / scale:.3g}'):,.10g}{suffix}"
