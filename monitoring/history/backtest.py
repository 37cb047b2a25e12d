"""Measures the baselines on a series of minutes: how often they raise an alarm, and how soon they notice a doubling.

The command `baselines` uses it. A series maps minutes to values, and baseline.py says when it is unusual. A *trial*
doubles the values for DOUBLED_MINUTES, to simulate a fault that should be noticed.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from statistics import median

from rich.table import Table

from monitoring.history import baseline

DOUBLED_MINUTES = 120


@dataclass
class Score:
    """Counts how well the baselines did on one series, or on several.

    `minutes` counts the minutes that have a value, and `alarms` the times that the unchanged series became unusual.
    `delays` has the minutes that each doubling took to be noticed, so it is shorter than `trials` if some were missed.
    `too_small` counts the trials that were left out because doubling changed the series by less than its `min_change`.
    """

    minutes: int = 0
    alarms: int = 0
    trials: int = 0
    too_small: int = 0
    delays: list[int] = field(default_factory=list)

    def __add__(self, other: Score) -> Score:
        return Score(**{name: value + getattr(other, name) for name, value in vars(self).items()})

    @property
    def alarms_a_day(self) -> float:
        return self.alarms * baseline.DAY / max(1, self.minutes)


def score(series: dict[int, float], window: range, min_change: float, trials: Iterable[int]) -> Score:
    """Counts the alarms in the minutes `window`, and doubles the series for two hours from each minute of `trials`.

    A trial is skipped if the series is unusual already, or has values in under half of the minutes."""
    sampled = [minute for minute in window if minute in series]
    unusual = {minute for minute in sampled if _is_unusual(series, minute, min_change)}
    # An unusual minute begins a new alarm only if the minutes before it were usual.
    alarms = sum(unusual.isdisjoint(range(minute - baseline.RECOVERY_POINTS, minute)) for minute in unusual)
    result = Score(len(sampled), alarms)
    for start in trials:
        doubled = {minute: 2 * series[minute] for minute in range(start, start + DOUBLED_MINUTES) if minute in series}
        before = range(start - baseline.RECOVERY_POINTS, start + 1)
        if len(doubled) < DOUBLED_MINUTES / 2 or not unusual.isdisjoint(before):
            continue
        if median(doubled.values()) / 2 <= min_change:
            result.too_small += 1
            continue
        result.trials += 1
        changed = series | doubled
        noticed = (minute for minute in doubled if minute not in unusual and _is_unusual(changed, minute, min_change))
        if (minute := next(noticed, None)) is not None:
            result.delays.append(minute - start + 1)
    return result


def _is_unusual(series: Mapping[int, float], at: int, min_change: float) -> bool:
    usual = baseline.evaluate(series, at, min_change)
    return bool(usual and usual.outliers)


def table(scores: Mapping[str, Score]) -> Table:
    """Returns a row for each score, and one for their sum."""
    output = Table("series", "days", "alarms a day", "doublings found", "median minutes", "too small")
    for name, row in {**scores, "all": sum(scores.values(), Score())}.items():
        days = f"{row.minutes / baseline.DAY:.1f}"
        noticed = f"{len(row.delays)} of {row.trials}"
        delay = f"{median(row.delays):g}" if row.delays else "-"
        output.add_row(name, days, f"{row.alarms_a_day:.2f}", noticed, delay, str(row.too_small))
    return output
