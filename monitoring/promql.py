"""Computes current values, rates and percentiles from two sets of samples, as PromQL would.

A Window compares the metrics of now with those of an earlier moment:

    window = Window(samples_now, samples_a_minute_ago, 60.0)
    window.values("txstore_replica_lag_entries", by=("node", "group"))
    window.rates("txstore_aborts_total", by=("cause",))
    window.quantiles(0.99, "txstore_transaction_duration_seconds", by=("kind",))

Each method returns a number for every combination of the labels in `by`. Samples that differ in other labels only are
added up, or the largest one is taken. `where` selects by label: {"kind": "read"}, or {"kind": "!read"} for all others.
{"kind": "read|write"} selects either value.

txstore can evaluate an Expression on such windows, and can also write it as PromQL. So a health check has one
definition, which serves with and without Prometheus:

    slow = quantile(0.99, "txstore_journal_sync_duration_seconds", by="node") >= 0.25
    slow.promql               # for Prometheus
    slow.evaluate(windows)    # {"n2": 0.49}

The operators mean what they mean in PromQL: `>=` filters, `&` is `and`, and `|` is `or`.
"""

from __future__ import annotations

import math
import operator
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass

from txstore.protocol.samples import Labels, Sample

Vector = dict[Labels, float]
STARTS = "txstore_node_starts_total"


class Window:
    """Holds the samples of two moments that are `seconds` apart.

    `before` may be empty, as right after a start: then there are no rates and no percentiles.
    """

    def __init__(self, now: Iterable[Sample], before: Iterable[Sample], seconds: float) -> None:
        self._now = _by_name(now)
        self._before = _by_name(before)
        self.seconds = seconds

    def values(
        self,
        name: str,
        by: Sequence[str] = (),
        where: Mapping[str, str] | None = None,
        merge: Callable[[Iterable[float]], float] = max,
    ) -> Vector:
        """Returns a gauge's current values. `merge` combines the series that have the same `by` labels."""
        groups = defaultdict[Labels, list[float]](list)
        for labels, value in self._now.get(name, {}).items():
            if _matches(labels, where):
                groups[_select(labels, by)].append(value)
        return {labels: merge(values) for labels, values in groups.items()}

    def increases(self, name: str, by: Sequence[str] = (), where: Mapping[str, str] | None = None) -> Vector:
        """Returns how much a counter has grown in the window. A new series, or one of a restarted node, began at zero.

        A node that did not answer the earlier scrape is left out, because its growth is not known."""
        before = self._before.get(name, {})
        sums = defaultdict[Labels, float](float)
        if not self._before:
            return {}
        starts = self._now.get(STARTS, {})
        starts_before = self._before.get(STARTS, {})
        for labels, value in self._now.get(name, {}).items():
            node = _select(labels, ("node",))
            # Each node that answers reports STARTS. If `starts` lacks `node`, the series does not come from a node's
            # own samples, and always counts.
            if _matches(labels, where) and (node in starts_before or node not in starts):
                # STARTS itself keeps its value across a restart.
                has_restarted = name != STARTS and starts.get(node) != starts_before.get(node)
                last = 0.0 if has_restarted else before.get(labels, 0.0)
                # A counter that has fallen was reset, so all of its value is growth.
                sums[_select(labels, by)] += value - last if value >= last else value
        return dict(sums)

    def rates(self, name: str, by: Sequence[str] = (), where: Mapping[str, str] | None = None) -> Vector:
        """Returns a counter's growth per second."""
        return {labels: delta / self.seconds for labels, delta in self.increases(name, by, where).items()}

    def quantiles(self, q: float, name: str, by: Sequence[str] = (), where: Mapping[str, str] | None = None) -> Vector:
        """Returns a histogram's quantile (`q` from 0 to 1) over the window, interpolated like `histogram_quantile`.
        Series without observations are omitted."""
        groups = defaultdict[Labels, list[tuple[float, float]]](list)
        for labels, delta in self.increases(f"{name}_bucket", (*by, "le"), where).items():
            bound = dict(labels)["le"]
            groups[_select(labels, by)].append((math.inf if bound == "+Inf" else float(bound), delta))
        quantiles = {labels: _quantile(q, sorted(buckets)) for labels, buckets in groups.items()}
        return {labels: value for labels, value in quantiles.items() if value is not None}


def _quantile(q: float, buckets: Sequence[tuple[float, float]]) -> float | None:
    """Interpolates a quantile from sorted (upper bound, cumulative count) pairs. Returns None without observations.

    For example, the median of [(1, 0), (2, 10)] is 1.5. A quantile in the last, unbounded bucket gives its lower bound.
    """
    total = buckets[-1][1]
    if total <= 0:
        return None
    rank = q * total
    lower = 0.0
    below = 0.0
    for bound, cumulative in buckets:
        if cumulative >= rank and cumulative > below:
            if bound == math.inf:
                return lower
            return lower + (bound - lower) * (rank - below) / (cumulative - below)
        lower = bound
        below = cumulative
    return lower


def _by_name(samples: Iterable[Sample]) -> dict[str, dict[Labels, float]]:
    by_name = defaultdict[str, dict[Labels, float]](dict)
    for name, labels, value in samples:
        by_name[name][labels] = value
    return by_name


def _select(labels: Labels, names: Sequence[str]) -> Labels:
    return tuple(pair for pair in labels if pair[0] in names)


def _matches(labels: Labels, where: Mapping[str, str] | None) -> bool:
    """Returns whether the labels have each value in `where`, and none of those that begin with "!"."""
    return not where or all(
        (dict(labels).get(name) in text.removeprefix("!").split("|")) != text.startswith("!")
        for name, text in where.items()
    )


LATEST = 0
"""As the length of a window, this means the time since the check's previous run, or Prometheus's previous scrape."""

Windows = Callable[[float], Window]
"""Returns the window that ends now and has about that many seconds."""

Values = dict[str, float]
"""Maps each value of the label `by` to a number. Without `by`, the only key is ""."""


@dataclass(frozen=True)
class Expression:
    """A query on metrics in two equivalent forms: its text in PromQL, and a function that evaluates it."""

    promql: str
    evaluate: Callable[[Windows], Values]

    def __add__(self, other: Expression) -> Expression:
        return self._join("+", other, operator.add)

    def __mul__(self, factor: float) -> Expression:
        return self._join("*", factor, operator.mul)

    def __truediv__(self, other: Expression) -> Expression:
        return self._join("/", other, lambda left, right: left / right if right else None)

    def __ge__(self, other: Expression | float) -> Expression:
        return self._join(">=", other, lambda left, right: left if left >= right else None)

    def __and__(self, other: Expression) -> Expression:
        return self._join("and", other, lambda left, _: left)

    def __or__(self, other: Expression) -> Expression:
        # Where both have a value, the left one wins, so it comes last in the union of the dictionaries.
        return Expression(
            f"({self.promql} or {other.promql})", lambda windows: other.evaluate(windows) | self.evaluate(windows)
        )

    def maximum(self) -> Expression:
        """Returns the expression for the largest of all values, as `max` in PromQL does."""

        def evaluate(windows: Windows) -> Values:
            values = self.evaluate(windows)
            return {"": max(values.values())} if values else {}

        return Expression(f"max({self.promql})", evaluate)

    def _join(self, sign: str, other: Expression | float, join: Callable[[float, float], float | None]) -> Expression:
        """Applies a binary operator to the values with the same label, or to each value and a constant.

        A value is dropped if `join` returns None for it.
        """

        def evaluate(windows: Windows) -> Values:
            left = self.evaluate(windows)
            if not left:
                return {}
            right = other.evaluate(windows) if isinstance(other, Expression) else dict.fromkeys(left, other)
            joined = {key: join(left[key], right[key]) for key in left if key in right}
            return {key: value for key, value in joined.items() if value is not None}

        promql = f"({self.promql} {sign} {other.promql if isinstance(other, Expression) else other})"
        return Expression(promql, evaluate)


def gauge(name: str, by: str = "") -> Expression:
    """Returns the largest current value of a gauge."""
    return Expression(f"max{_by(by)}({name})", lambda windows: _values(windows(LATEST).values(name, [by])))


def increase(name: str, seconds: int, by: str = "") -> Expression:
    """Returns the growth of a counter in the last `seconds`."""
    promql = f"sum{_by(by)}(increase({name}[{seconds}s]))"
    return Expression(promql, lambda windows: _values(windows(seconds).increases(name, [by])))


def rate(name: str, seconds: int = LATEST, by: str = "", **where: str) -> Expression:
    """Returns the growth of a counter per second. `where` selects labels, as in Window."""
    promql = f"sum{_by(by)}({_rate(name, seconds, where)})"
    return Expression(promql, lambda windows: _values(windows(seconds).rates(name, [by], where)))


def quantile(q: float, name: str, by: str = "", **where: str) -> Expression:
    """Returns a quantile of what a histogram has observed in the window LATEST."""
    promql = f"histogram_quantile({q}, sum{_by(by, 'le')}({_rate(f'{name}_bucket', LATEST, where)}))"
    return Expression(promql, lambda windows: _values(windows(LATEST).quantiles(q, name, [by], where)))


def _rate(name: str, seconds: int, where: dict[str, str]) -> str:
    tests = [_matcher(label, text) for label, text in where.items()]
    series = f"{name}{{{', '.join(tests)}}}" if tests else name
    return f"irate({series}[1m])" if seconds == LATEST else f"rate({series}[{seconds}s])"


def _matcher(label: str, text: str) -> str:
    """Writes one entry of `where` in PromQL."""
    if text.startswith("!"):
        sign = "!~" if "|" in text else "!="
    else:
        sign = "=~" if "|" in text else "="
    return f'{label}{sign}"{text.removeprefix("!")}"'


def _by(*labels: str) -> str:
    return f" by ({', '.join(filter(None, labels))}) " if any(labels) else ""


def _values(vector: Vector) -> Values:
    """Turns a vector that is grouped by at most one label into Values."""
    return {labels[0][1] if labels else "": value for labels, value in vector.items()}
