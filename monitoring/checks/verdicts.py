"""Defines health states and their hysteresis, with pure functions.

A check gives one *sample* per *subject* (a node, a group or the cluster). A single sample may be noise, so a state
moves only as far as the last samples agree: it worsens to the best of them, or improves to the worst. A *certain*
sample, such as a restart or a proven anomaly, worsens the state at once and never improves it.

*Invariants*: fewer than `patience` samples in a row never change a state, unless one is certain. `patience` equal
ordinary samples always determine it. Each change of state gives one flip. A subject's first sample gives none, unless
it is certain and bad, which counts as a change from UNKNOWN.

`rules.py` produces the samples, and `record.py` stores the standings.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime

OK, UNKNOWN, WARN, FAIL = "ok", "unknown", "warn", "fail"
STATES = (OK, UNKNOWN, WARN, FAIL)  # from best to worst
SEVERITY = {state: place for place, state in enumerate(STATES)}


@dataclass(frozen=True)
class Sample:
    """Holds what one run of a check found for one subject. `value` is the measured number, if any."""

    subject: str
    state: str
    words: str
    value: float | None = None
    certain: bool = False


@dataclass(frozen=True)
class Standing:
    """Holds a subject's state and its start, the last sample, and the states of recent samples, oldest first."""

    state: str
    since: datetime
    words: str
    value: float | None
    recent: tuple[str, ...]


@dataclass(frozen=True)
class Change:
    """Describes a flip of one subject. `cause` is the message of the sample that triggered it."""

    subject: str
    before: str
    after: str
    cause: str


def step(standing: Standing | None, sample: Sample, now: datetime, patience: int) -> tuple[Standing, Change | None]:
    """Applies one sample. `patience` is the number of samples that must agree, at least 1."""
    if standing is None:
        return _first(sample, now, patience)
    recent = (*standing.recent, sample.state)[-patience:]
    if sample.certain:
        state = worst([standing.state, sample.state])
    else:
        state = agreed(standing.state, recent, patience)
    after = replace(standing, words=sample.words, value=sample.value, recent=recent)
    if state == standing.state:
        return after, None
    return replace(after, state=state, since=now), Change(sample.subject, standing.state, state, sample.words)


def _first(sample: Sample, now: datetime, patience: int) -> tuple[Standing, Change | None]:
    """A bad first sample gives UNKNOWN until later ones confirm it, unless it is certain."""
    is_news = sample.certain and SEVERITY[sample.state] > SEVERITY[UNKNOWN]
    state = sample.state if is_news or sample.state == OK or patience == 1 else UNKNOWN
    change = Change(sample.subject, UNKNOWN, state, sample.words) if is_news else None
    return Standing(state, now, sample.words, sample.value, (sample.state,)), change


def agreed(state: str, recent: Sequence[str], patience: int) -> str:
    """Moves the state as far as the last `patience` samples agree, once there are that many."""
    if len(recent) < patience:
        return state
    best, worst = min(recent, key=SEVERITY.__getitem__), max(recent, key=SEVERITY.__getitem__)
    return max(best, min(state, worst, key=SEVERITY.__getitem__), key=SEVERITY.__getitem__)


def judge(
    standings: Mapping[str, Standing], samples: Iterable[Sample], now: datetime, patience: int
) -> tuple[dict[str, Standing], list[Change]]:
    """Applies one sample to each subject of a check, and drops the subjects that have none."""
    after, changes = {}, []
    for sample in samples:
        after[sample.subject], change = step(standings.get(sample.subject), sample, now, patience)
        if change is not None:
            changes.append(change)
    return after, changes


def level(value: float, warn: float, fail: float) -> str:
    """Returns the state of a value for which larger is worse."""
    return FAIL if value >= fail else WARN if value >= warn else OK


def worst(states: Iterable[str]) -> str:
    """Returns the worst state, or UNKNOWN if there is none."""
    return max(states, key=SEVERITY.__getitem__, default=UNKNOWN)


def is_bad(state: str) -> bool:
    """Returns whether a state raises an alert."""
    return state in (WARN, FAIL)
