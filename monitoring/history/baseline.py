"""Learns the usual range of a series, and says when the series has left it. Everything here is pure.

The range covers the same hour of yesterday, of the day before and of last week. While fewer than two of these days are
known, it covers the recent past as well. Medians and quartiles keep short spikes from widening it. A series is unusual
when seven of its last eight values lie on the same side outside the range.

A series maps minutes to values. A series of consecutive scrapes works too; it only has a recent past.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

DAY = 1_440
EARLIER = (DAY, 2 * DAY, 7 * DAY)
AROUND, RECENT = 30, 60
FEWEST = 6  # a period with fewer values says nothing
JUDGED, OUTSIDE = 8, 7
QUIET = 10  # an anomaly ends after this many usual values
SPREAD, MARGIN = 2.0, 0.35


class Judgement(NamedTuple):
    """The usual range. If the series is unusual, `outside` has the times of the values beyond it, oldest first."""

    low: float
    high: float
    outside: list[int]


def periods_needed(at: int) -> list[range]:
    """Returns the minutes that `judge` reads."""
    return [*_earlier(at), range(at - JUDGED - RECENT + 1, at + 1)]


def judge(series: Mapping[int, float], at: int, floor: float) -> Judgement | None:
    """Judges the values up to `at`, or returns None if too few are known. A change below `floor` is usual."""
    judged = range(at - JUDGED + 1, at + 1)
    ranges = [found for period in _earlier(at) if (found := _range(series, period, floor))]
    if len(ranges) < 2 and (recent := _range(series, range(judged.start - RECENT, judged.start), floor)):
        ranges.append(recent)
    if not ranges:
        return None
    low, high = min(each[0] for each in ranges), max(each[1] for each in ranges)
    above = [time for time in judged if series.get(time, high) > high]
    below = [time for time in judged if series.get(time, low) < low]
    return Judgement(low, high, next((side for side in (above, below) if len(side) >= OUTSIDE), []))


def _earlier(at: int) -> list[range]:
    return [range(at - offset - AROUND, at - offset + AROUND + 1) for offset in EARLIER]


def _range(series: Mapping[int, float], period: range, floor: float) -> tuple[float, float] | None:
    values = sorted([series[at] for at in period if at in series])
    if len(values) < FEWEST:
        return None
    lower, median, upper = (values[len(values) * quarter // 4] for quarter in (1, 2, 3))
    least = max(MARGIN * median, floor)
    return max(0.0, median - max(SPREAD * (median - lower), least)), median + max(SPREAD * (upper - median), least)
