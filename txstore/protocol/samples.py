"""Defines samples of metrics, in the form that the nodes, the web server, its charts and its alerts exchange.

A *sample* is what a metric measured at one moment. A histogram becomes samples as in Prometheus' text format:
`NAME_bucket` with the label `le` (cumulative), `NAME_sum` and `NAME_count`.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator
from typing import NamedTuple

BUCKETS = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
"""Every histogram has these upper bounds, in seconds."""

Labels = tuple[tuple[str, str], ...]
"""Names and values, sorted by name."""


class Sample(NamedTuple):
    """One value of a metric with these labels.

    The name has the suffix of its kind, such as `_bucket`. The value is in the unit that the name ends with.
    """

    name: str
    labels: Labels
    value: float


def sample(name: str, value: float, **labels: str) -> Sample:
    """Returns a sample with sorted labels."""
    return Sample(name, tuple(sorted(labels.items())), float(value))


def with_label(samples: Iterable[Sample], label: str, text: str) -> list[Sample]:
    """Returns the samples with one more label."""
    return [Sample(name, tuple(sorted((*labels, (label, text)))), value) for name, labels, value in samples]


class Histogram:
    """Counts durations in seconds by their size. One thread may observe while another one reads."""

    def __init__(self) -> None:
        self._counts = [0] * (len(BUCKETS) + 1)  # the last one counts what exceeds all bounds
        self._sum = 0.0

    def observe(self, seconds: float) -> None:
        self._counts[bisect_left(BUCKETS, seconds)] += 1
        self._sum += seconds

    def samples(self, name: str) -> Iterator[Sample]:
        """Yields the cumulative buckets, the sum and the count of the metric `name`."""
        total = 0.0
        for bound, count in zip([*map(str, BUCKETS), "+Inf"], self._counts, strict=True):
            total += count
            yield Sample(f"{name}_bucket", (("le", bound),), total)
        yield Sample(f"{name}_sum", (), self._sum)
        yield Sample(f"{name}_count", (), total)
