"""Learns the usual range of a series, and says when the series has left it. Everything here is pure.

The range covers the same hour of yesterday, of the day before and of last week. While fewer than two of these days are
known, it covers the recent past as well. Medians and quartiles keep short spikes from widening it. A series is unusual
when seven of its last eight values lie on the same side outside the range.

A series maps minutes to values. A series of consecutive scrapes works too; it only has a recent past.
"""

from collections.abc import Mapping
from typing import NamedTuple

DAY = 1_440  # minutes
SEASONAL_OFFSETS = (DAY, 2 * DAY, 7 * DAY)
SEASONAL_RADIUS = 30  # minutes before and after the same time of an earlier day
RECENT_POINTS = 60
MIN_POINTS = 6  # a period with fewer values says nothing
# A series is unusual if MIN_OUTLIERS of its last WINDOW_POINTS values are outside the range.
WINDOW_POINTS = 8
MIN_OUTLIERS = 7
RECOVERY_POINTS = 10  # an anomaly ends after this many usual values
# On each side of the median, the range reaches SPREAD times as far as the quartile, and at least MARGIN of the median.
SPREAD = 2.0
MARGIN = 0.35


class Baseline(NamedTuple):
    """The usual range. If the series is unusual, `outliers` has the times of the values beyond it, oldest first."""

    low: float
    high: float
    outliers: list[int]


def periods_needed(at: int) -> list[range]:
    """Returns the minutes that `evaluate` reads."""
    return [*_seasonal_periods(at), range(at - WINDOW_POINTS - RECENT_POINTS + 1, at + 1)]


def evaluate(series: Mapping[int, float], at: int, min_change: float) -> Baseline | None:
    """Returns the usual range at the time `at`, with the outliers up to then, or None if too few values are known.

    A change below `min_change`, in the unit of the series, is always usual.
    """
    window = range(at - WINDOW_POINTS + 1, at + 1)
    ranges = [usual for period in _seasonal_periods(at) if (usual := _range(series, period, min_change))]
    if len(ranges) < 2 and (recent := _range(series, range(window.start - RECENT_POINTS, window.start), min_change)):
        ranges.append(recent)
    if not ranges:
        return None
    # A value is usual if it lies between the lowest and the highest bound of these periods.
    low = min(bounds[0] for bounds in ranges)
    high = max(bounds[1] for bounds in ranges)
    # A missing value counts as usual.
    above = [time for time in window if series.get(time, high) > high]
    below = [time for time in window if series.get(time, low) < low]
    return Baseline(low, high, next((side for side in (above, below) if len(side) >= MIN_OUTLIERS), []))


def _seasonal_periods(at: int) -> list[range]:
    return [range(at - offset - SEASONAL_RADIUS, at - offset + SEASONAL_RADIUS + 1) for offset in SEASONAL_OFFSETS]


def _range(series: Mapping[int, float], period: range, min_change: float) -> tuple[float, float] | None:
    """Returns (low, high) around the median of one period's values, or None if it has too few.

    For example, the quartiles 90, 100 and 130 give 65 to 160 if `min_change` is small. MARGIN sets the lower bound, and
    SPREAD the upper one.
    """
    values = sorted([series[at] for at in period if at in series])
    if len(values) < MIN_POINTS:
        return None
    lower, median, upper = (values[len(values) * quarter // 4] for quarter in (1, 2, 3))
    min_distance = max(MARGIN * median, min_change)
    low = max(0.0, median - max(SPREAD * (median - lower), min_distance))
    high = median + max(SPREAD * (upper - median), min_distance)
    return low, high
