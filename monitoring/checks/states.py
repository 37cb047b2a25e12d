"""Defines health states and their hysteresis, with pure functions.

A check gives one *sample* per *subject* (a node, a group or the cluster). A single sample may be noise, so a state
moves only as far as the last samples agree: it worsens to the best of them, or improves to the worst. A *conclusive*
sample, such as a restart or a proven anomaly, worsens the state at once and never improves it.

`consecutive` is the number of samples that must agree, which a check calls its `patience`. For example, with 2:

    sample   ok   fail   ok   warn   fail   fail   ok     ok
    state    ok   ok     ok   ok     warn   fail   fail   ok

*Invariants*: fewer than `consecutive` samples in a row never change a state, unless one is conclusive. `consecutive`
equal ordinary samples always determine it. Each change of state gives one event. A subject's first sample gives none,
unless it makes the state bad at once, which counts as a change from UNKNOWN. A bad subject that is dropped changes to
OK.

rules.py produces the samples, and monitoring/health/record.py stores the states.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from enum import StrEnum


class HealthState(StrEnum):
    """The health of a subject. The members are listed from best to worst."""

    OK = "ok"
    UNKNOWN = "unknown"  # facts are missing, or too few samples agree yet
    WARN = "warn"
    FAIL = "fail"


SEVERITY = {state: index for index, state in enumerate(HealthState)}


@dataclass(frozen=True)
class CheckSample:
    """Holds what one run of a check found for one subject. `value` is the measured number, if any."""

    subject: str
    state: HealthState
    message: str
    value: float | None = None
    conclusive: bool = False


@dataclass(frozen=True)
class SubjectState:
    """Holds the state of one subject, and what its next sample is compared with.

    `since` is when the state began. `message` and `value` come from the last sample. `recent` has the states of the
    last samples, oldest first.
    """

    state: HealthState
    since: datetime
    message: str
    value: float | None
    recent: tuple[HealthState, ...]


@dataclass(frozen=True)
class Transition:
    """Describes a change of one subject's state. `cause` is the message of the sample that triggered it."""

    subject: str
    before: HealthState
    after: HealthState
    cause: str


def apply_sample(
    before: SubjectState | None, sample: CheckSample, now: datetime, consecutive: int
) -> tuple[SubjectState, Transition | None]:
    """Applies one sample, and returns the subject's new state with its change, if there is one.

    `before` is None for a new subject. `consecutive` is the number of samples that must agree, at least 1.
    """
    if before is None:
        return _first(sample, now, consecutive)
    recent = (*before.recent, sample.state)[-consecutive:]
    if sample.conclusive:
        state = worst([before.state, sample.state])
    else:
        state = debounce(before.state, recent, consecutive)
    after = replace(before, message=sample.message, value=sample.value, recent=recent)
    if state == before.state:
        return after, None
    return replace(after, state=state, since=now), Transition(sample.subject, before.state, state, sample.message)


def _first(sample: CheckSample, now: datetime, consecutive: int) -> tuple[SubjectState, Transition | None]:
    """Applies the first sample of a subject.

    A bad one gives UNKNOWN until later ones confirm it, unless it is conclusive or `consecutive` is 1.
    """
    needs_confirmation = is_bad(sample.state) and not sample.conclusive and consecutive > 1
    state = HealthState.UNKNOWN if needs_confirmation else sample.state
    change = Transition(sample.subject, HealthState.UNKNOWN, state, sample.message) if is_bad(state) else None
    return SubjectState(state, now, sample.message, sample.value, (sample.state,)), change


def debounce(state: HealthState, recent: Sequence[HealthState], consecutive: int) -> HealthState:
    """Moves the state as far as the last `consecutive` samples agree, once there are that many."""
    if len(recent) < consecutive:
        return state
    best_recent = min(recent, key=SEVERITY.__getitem__)
    worst_recent = max(recent, key=SEVERITY.__getitem__)
    # This clamps the state to the range from the best to the worst of the recent samples.
    return max(best_recent, min(state, worst_recent, key=SEVERITY.__getitem__), key=SEVERITY.__getitem__)


def apply_samples(
    subject_states: Mapping[str, SubjectState],
    samples: Iterable[CheckSample],
    now: datetime,
    consecutive: int,
    *,
    is_partial: bool = False,
) -> tuple[dict[str, SubjectState], list[Transition]]:
    """Applies one sample to each subject of a check, and returns the new states with the changes.

    Subjects that have no sample are dropped, unless the samples are only a part (`is_partial`).
    """
    after = dict(subject_states) if is_partial else {}
    changes = []
    for sample in samples:
        after[sample.subject], change = apply_sample(subject_states.get(sample.subject), sample, now, consecutive)
        if change is not None:
            changes.append(change)
    # Otherwise the subject's last event would say that it is still bad.
    for subject, before in subject_states.items():
        if subject not in after and is_bad(before.state):
            changes.append(Transition(subject, before.state, HealthState.OK, f"{subject} is not checked any more"))
    return after, changes


def level(value: float, warn: float, fail: float) -> HealthState:
    """Returns the state of a value for which larger is worse."""
    if value >= fail:
        return HealthState.FAIL
    return HealthState.WARN if value >= warn else HealthState.OK


def worst(states: Iterable[HealthState]) -> HealthState:
    """Returns the worst state, or UNKNOWN if there is none."""
    return max(states, key=SEVERITY.__getitem__, default=HealthState.UNKNOWN)


def is_bad(state: str) -> bool:
    """Returns whether a state, or its value from the database, raises an alert."""
    return state in (HealthState.WARN, HealthState.FAIL)
