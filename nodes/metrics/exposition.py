"""Writes samples in the text format of Prometheus."""

from __future__ import annotations

from collections.abc import Iterable

from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.metrics_core import Metric as Family

from nodes.metrics.definitions import METRICS
from txstore.protocol.samples import Sample

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"


class _Samples:
    """A collector for prometheus-client that yields samples which were already measured."""

    def __init__(self, samples: Iterable[Sample]) -> None:
        self._samples = samples

    def collect(self) -> Iterable[Family]:
        families: dict[str, Family] = {}
        for name, labels, value in self._samples:
            # The samples of a histogram add _bucket, _sum or _count to the metric's name.
            metric = METRICS.get(name) or METRICS.get(name.rpartition("_")[0])
            if metric is None:  # A node of a newer version has sent it.
                continue
            if metric.name not in families:
                # prometheus-client appends `_total` to a counter's name itself.
                families[metric.name] = Family(metric.name.removesuffix("_total"), metric.help, metric.kind)
            families[metric.name].add_sample(name, dict(labels), value)
        return families.values()


def text_of(samples: Iterable[Sample]) -> bytes:
    """Returns the samples grouped by metric, each metric with its type and help text."""
    registry = CollectorRegistry()
    registry.register(_Samples(samples))
    return generate_latest(registry)
