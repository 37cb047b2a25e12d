"""Keeps the scrapes of the last minutes in Django's database, so that every process can compute rates.

A *scrape* has the samples of all metrics of the cluster at one moment. The worker stores one every INTERVAL_S.

    scrapes.window(60)             # the newest scrape, compared with the one a minute before it
    scrapes.window(60, samples)    # samples that were just collected, compared in the same way
    scrapes.window_since_last("aborts", samples)    # compared with the samples of this check's previous run

Each scrape has a monotonic time, `steady_s`. The time between two scrapes comes from the uptime of a node that ran
during both, so a wall clock that jumps changes no rate. The wall clock counts only if there is no such node.
"""

import zlib
from collections.abc import Sequence
from functools import lru_cache

import msgspec
from django.db import transaction
from django.utils import timezone

from monitoring.models import Scrape
from monitoring.promql import LATEST, Window
from txstore.protocol.samples import Sample

INTERVAL_S = 5
RETENTION_S = 16 * 60

_decode = msgspec.msgpack.Decoder(list[Sample]).decode
# The `steady_s` and the samples of each check's last run in this process. Checks that ran together share one list.
_last_runs: dict[str, tuple[float, Sequence[Sample]]] = {}


def save(samples: Sequence[Sample]) -> Scrape:
    """Stores samples that were just collected, and deletes the scrapes that are older than RETENTION_S."""
    data = zlib.compress(msgspec.msgpack.encode(samples))
    steady_s = _monotonic_s(samples)
    with transaction.atomic():
        Scrape.objects.filter(steady_s__lt=steady_s - RETENTION_S).delete()
        return Scrape.objects.create(at=timezone.now(), steady_s=steady_s, data=data)


def samples_of(scrape: Scrape) -> list[Sample]:
    """Returns the samples of a stored scrape."""
    return _unpacked(bytes(scrape.data))


@lru_cache(maxsize=2)
def _unpacked(data: bytes) -> list[Sample]:
    """Decodes a scrape's data. Callers must not change the list, because it is cached.

    The cache has two places, because each window needs the newest scrape and one more.
    """
    return _decode(zlib.decompress(data))


def window(seconds: float, samples: Sequence[Sample] | None = None) -> Window:
    """Compares `samples`, or else the newest scrape, with the scrape about `seconds` before.

    The window is shorter if the scrapes do not reach back so far, and has no rates if there is no earlier scrape."""
    if samples is not None:
        now_s = _monotonic_s(samples)
    elif newest := Scrape.objects.last():
        samples = samples_of(newest)
        now_s = newest.steady_s
    else:
        return Window([], [], 0.0)
    # Scrapes are not exactly INTERVAL_S apart, so both limits allow for half an interval.
    earlier = Scrape.objects.filter(steady_s__lte=now_s - INTERVAL_S / 2)
    before = earlier.filter(steady_s__lte=now_s - seconds + INTERVAL_S / 2).last() or earlier.first()
    return Window(samples, samples_of(before), now_s - before.steady_s) if before else Window(samples, [], 0.0)


def window_since_last(check: str, samples: Sequence[Sample]) -> Window:
    """Compares `samples` with those of the last call for this check, so that its windows follow each other without gaps
    or overlaps at any interval.

    If this process has no older samples of the check, the window begins at the newest scrape.
    """
    now_s = _monotonic_s(samples)
    before_s, before = _last_runs.get(check, (now_s, []))
    _last_runs[check] = (now_s, samples)
    if before and before_s < now_s:
        return Window(samples, before, now_s - before_s)
    return window(LATEST, samples)


def _monotonic_s(samples: Sequence[Sample]) -> float:
    """Returns the `steady_s` of new samples: that of the last scrape, plus the growth of a node's uptime since then.

    The wall clock counts only if no node has run without a restart since the last scrape.
    """
    last = Scrape.objects.last()
    if last is None:
        return 0.0
    now = _uptimes(samples)
    before = _uptimes(samples_of(last))
    by_wall_clock = max(0.0, (timezone.now() - last.at).total_seconds())
    return last.steady_s + max((now[run] - before[run] for run in now.keys() & before.keys()), default=by_wall_clock)


def _uptimes(samples: Sequence[Sample]) -> dict[object, float]:
    """Returns each node's uptime by (its labels, its count of starts), so that a restarted node gets a new key."""
    starts = {labels: value for name, labels, value in samples if name == "txstore_node_starts_total"}
    return {(labels, starts[labels]): value for name, labels, value in samples if name == "txstore_node_uptime_seconds"}
