"""Measures the baselines on a series of minutes: how often they raise an alarm, and how soon they notice a doubling."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from statistics import median

from rich.table import Table

from monitoring.history import baseline

DOUBLED_MINUTES = 120


@dataclass
class Score:
    """`delays` has the minutes that each doubling took to be noticed. `too_small` counts trials in which doubling
    changed the series by less than its `min_change`."""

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
    sampled = [at for at in window if at in series]
    unusual = {at for at in sampled if _is_unusual(series, at, min_change)}
    found = Score(len(sampled), sum(unusual.isdisjoint(range(at - baseline.RECOVERY_POINTS, at)) for at in unusual))
    for start in trials:
        doubled = {at: 2 * series[at] for at in range(start, start + DOUBLED_MINUTES) if at in series}
        before = range(start - baseline.RECOVERY_POINTS, start + 1)
        if len(doubled) < DOUBLED_MINUTES / 2 or not unusual.isdisjoint(before):
            continue
        if median(doubled.values()) / 2 <= min_change:
            found.too_small += 1
            continue
        found.trials += 1
        changed = series | doubled
        noticed = (at for at in doubled if at not in unusual and _is_unusual(changed, at, min_change))
        if (at := next(noticed, None)) is not None:
            found.delays.append(at - start + 1)
    return found


def _is_unusual(series: Mapping[int, float], at: int, min_change: float) -> bool:
    found = baseline.evaluate(series, at, min_change)
    return bool(found and found.outliers)


def table(scores: Mapping[str, Score]) -> Table:
    """Returns a row for each score, and one for their sum."""
    output = Table("series", "days", "alarms a day", "doublings found", "median minutes", "too small")
    for name, each in {**scores, "all": sum(scores.values(), Score())}.items():
        days = f"{each.minutes / baseline.DAY:.1f}"
        found = f"{len(each.delays)} of {each.trials}"
        delay = f"{median(each.delays):g}" if each.delays else "-"
        output.add_row(name, days, f"{each.alarms_a_day:.2f}", found, delay, str(each.too_small))
    return output
