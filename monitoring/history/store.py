"""Reads and writes the history. One row holds all series of a period, so a page reads a few hundred rows at most.

Old rows are deleted by count and not by age, so a clock that jumps ahead deletes nothing.
"""

import zlib
from typing import Any

import msgspec
from django.db.models import QuerySet

from monitoring.history.series import Values
from monitoring.models import ClusterSnapshot, Rollup, SeriesAnomaly

# A period is named by its width and its start. Both are in seconds, and times count from 1970.
STEP = 5  # the shortest period, which is one scrape
MINUTE = 60
TEN_MINUTES = 600
HOUR = 3_600
DAY = 86_400
RETENTION_S = {STEP: HOUR, MINUTE: 14 * DAY, TEN_MINUTES: 14 * DAY, HOUR: 400 * DAY}
MAX_ANOMALIES = 20_000


class Period(msgspec.Struct, array_like=True):
    """One period of the history: the value of each series, and the bounds of its usual range where one is known."""

    values: Values
    lows: Values = {}
    highs: Values = {}


def pack(content: Any) -> bytes:
    return zlib.compress(msgspec.msgpack.encode(content))


def write(width_s: int, start_s: int, period: Period) -> None:
    """Stores a period. It replaces one of the same time, as after the clock was set back."""
    period = Period(*map(_rounded, msgspec.structs.astuple(period)))
    row = Rollup(width_s=width_s, start_s=start_s, data=pack(period))
    Rollup.objects.bulk_create(
        [row], update_conflicts=True, unique_fields=["width_s", "start_s"], update_fields=["data"]
    )


def _rounded(values: Values) -> Values:
    """Keeps four significant digits, which keeps the pages' JSON short."""
    return {name: float(f"{value:.4g}") for name, value in values.items()}


def read(width_s: int, since_s: int, until_s: int) -> dict[int, Period]:
    """Returns the periods that start from `since_s` on and before `until_s`, by their start, oldest first."""
    rows = Rollup.objects.filter(width_s=width_s, start_s__gte=since_s, start_s__lt=until_s).order_by("start_s")
    return {
        start_s: msgspec.msgpack.decode(zlib.decompress(data), type=Period)
        for start_s, data in rows.values_list("start_s", "data")
    }


def minutes(wanted: range) -> dict[int, Values]:
    """Returns the values of these minutes since 1970."""
    periods = read(MINUTE, wanted.start * MINUTE, wanted.stop * MINUTE)
    return {start_s // MINUTE: period.values for start_s, period in periods.items()}


def snapshot(width_s: int, start_s: int) -> dict[str, Any] | None:
    """Returns the context of the cluster page that was saved in this period, or None if there is none."""
    row = ClusterSnapshot.objects.filter(width_s=width_s, start_s=start_s).first()
    return msgspec.msgpack.decode(zlib.decompress(row.data)) if row else None


def is_pruned(width_s: int, at_s: int) -> bool:
    """Returns whether `prune` may have deleted the period of this width that contains `at_s`.

    That is so if no period from then or earlier is left, and the number of periods has reached its limit.
    """
    rows = Rollup.objects.filter(width_s=width_s)
    return not rows.filter(start_s__lte=at_s).exists() and rows.count() >= RETENTION_S[width_s] // width_s


def prune() -> None:
    """Deletes the oldest rows beyond those that are kept."""
    for width_s, retention_s in RETENTION_S.items():
        for model in (Rollup, ClusterSnapshot):
            _keep_newest(model.objects.filter(width_s=width_s), retention_s // width_s)
    _keep_newest(SeriesAnomaly.objects.all(), MAX_ANOMALIES)


def _keep_newest(rows: QuerySet[Any], count: int) -> None:
    # The slice has the id of the newest row that must go, or is empty.
    for id in rows.order_by("-id").values_list("id", flat=True)[count : count + 1]:
        rows.filter(id__lte=id).delete()
