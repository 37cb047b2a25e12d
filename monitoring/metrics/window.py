"""Computes current values, rates and percentiles from two sets of samples, as PromQL would.

    window = Window(samples_now, samples_a_minute_ago, 60.0)
    window.values("txstore_replica_lag_entries", by=("node", "group"))
    window.rates("txstore_aborts_total", by=("cause",))
    window.quantiles(0.99, "txstore_transaction_duration_seconds", by=("kind",))

Each method returns a number for every combination of the labels in `by`. Samples that differ in other labels only are
added up, or the largest one is taken. `where` selects by label: {"kind": "read"}, or {"kind": "!read"} for all others.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence

from txstore.protocol.samples import Labels, Sample

Found = dict[Labels, float]
STARTS = "txstore_node_starts_total"


class Window:
    """`before` may be empty, as right after a start: then there are no rates and no percentiles."""

    def __init__(self, now: Iterable[Sample], before: Iterable[Sample], seconds: float) -> None:
        self._now, self._before = _by_name(now), _by_name(before)
        self.seconds = seconds

    def values(
        self,
        name: str,
        by: Sequence[str] = (),
        where: Mapping[str, str] | None = None,
        merge: Callable[[Iterable[float]], float] = max,
    ) -> Found:
        """Returns a gauge's current values. `merge` combines the series that have the same `by` labels."""
        groups = defaultdict[Labels, list[float]](list)
        for labels, value in self._now.get(name, {}).items():
            if _fits(labels, where):
                groups[_only(labels, by)].append(value)
        return {labels: merge(values) for labels, values in groups.items()}

    def increases(self, name: str, by: Sequence[str] = (), where: Mapping[str, str] | None = None) -> Found:
        """Returns how much a counter has grown in the window. A new series, or one of a restarted node, began at zero.

        A node that did not answer the earlier scrape is left out, because its growth is not known."""
        before, sums = self._before.get(name, {}), defaultdict[Labels, float](float)
        if not self._before:
            return {}
        starts, starts_before = self._now.get(STARTS, {}), self._before.get(STARTS, {})
        for labels, value in self._now.get(name, {}).items():
            node = _only(labels, ("node",))
            if _fits(labels, where) and (node in starts_before or node not in starts):
                has_restarted = name != STARTS and starts.get(node) != starts_before.get(node)
                last = 0.0 if has_restarted else before.get(labels, 0.0)
                sums[_only(labels, by)] += value - last if value >= last else value
        return dict(sums)

    def rates(self, name: str, by: Sequence[str] = (), where: Mapping[str, str] | None = None) -> Found:
        """Returns a counter's growth per second."""
        return {labels: grown / self.seconds for labels, grown in self.increases(name, by, where).items()}

    def quantiles(
        self, share: float, name: str, by: Sequence[str] = (), where: Mapping[str, str] | None = None
    ) -> Found:
        """Returns a histogram's quantile (`share` from 0 to 1) over the window, interpolated like `histogram_quantile`.
        Series without observations are omitted."""
        groups = defaultdict[Labels, list[tuple[float, float]]](list)
        for labels, grown in self.increases(f"{name}_bucket", (*by, "le"), where).items():
            bound = dict(labels)["le"]
            groups[_only(labels, by)].append((math.inf if bound == "+Inf" else float(bound), grown))
        found = {labels: _quantile(share, sorted(buckets)) for labels, buckets in groups.items()}
        return {labels: value for labels, value in found.items() if value is not None}


def _quantile(share: float, buckets: Sequence[tuple[float, float]]) -> float | None:
    total = buckets[-1][1]
    if total <= 0:
        return None
    wanted, lower, below = share * total, 0.0, 0.0
    for bound, cumulative in buckets:
        if cumulative >= wanted and cumulative > below:
            return lower if bound == math.inf else lower + (bound - lower) * (wanted - below) / (cumulative - below)
        lower, below = bound, cumulative
    return lower


def _by_name(samples: Iterable[Sample]) -> dict[str, dict[Labels, float]]:
    found = defaultdict[str, dict[Labels, float]](dict)
    for name, labels, value in samples:
        found[name][labels] = value
    return found


def _only(labels: Labels, names: Sequence[str]) -> Labels:
    return tuple(pair for pair in labels if pair[0] in names)


def _fits(labels: Labels, where: Mapping[str, str] | None) -> bool:
    return not where or all(
        (dict(labels).get(name) == text.removeprefix("!")) != text.startswith("!") for name, text in where.items()
    )
