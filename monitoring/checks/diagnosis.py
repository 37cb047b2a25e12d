"""Computes the health verdict as a pure function. `/readyz`, the API and the admin all show this one verdict.

It combines what the checks have recorded with what the status shows now, and a subject gets the worse of both states. A
fault therefore appears at once, and ends only when the checks have confirmed the recovery.

*Invariants*:
- A stale result is never `ok`.
- The overall state is that of the worst reason, and `ok` only if there is no reason.
- A disabled check gives no reason, except for a group without a leader and for an anomaly that no later run cleared.
- While the store does not answer, that one reason replaces those of all checks that need the nodes.

`health.py` gathers the facts, and `ages.py` handles clock jumps.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta

from monitoring.checks.rules import ADVICE, CHECKS, CLUSTER, LATE, SELF_CHECK, SILENT_S, TITLES, WATCH
from monitoring.checks.verdicts import FAIL, OK, SEVERITY, UNKNOWN, Sample, Standing, worst

LEADER = "group_leader"  # a missing leader counts even if this check is disabled
FROM_NODES = ("status", "metrics")
HEADLINES = {
    ("node_answers", FAIL): "{} has not answered",
    ("server_answers", FAIL): "{} has not answered",
    (LEADER, FAIL): "{} has had no leader",
    ("invariants", FAIL): "The invariant {} has been broken",
    (WATCH, FAIL): "{} has been silent",
    (WATCH, UNKNOWN): "{} has been silent",
}
NAMES = {CLUSTER: "The cluster", "worker": "The worker", "beat": "Beat"}


@dataclass(frozen=True)
class Recorded:
    """Holds the records of one check. `age_s` is the age of its last result, if any, which is stale after `limit_s`
    (None means never). `late_s` is how long it has been stale while the check was enabled."""

    check: str
    is_on: bool
    age_s: float | None
    limit_s: float | None
    late_s: float
    standings: Mapping[str, Standing]

    @property
    def is_stale(self) -> bool:
        return self.age_s is None or (self.limit_s is not None and self.age_s > self.limit_s)


@dataclass(frozen=True)
class Seen:
    """Holds a subject's current sample, and how long it has had this state."""

    sample: Sample
    for_s: float


@dataclass(frozen=True)
class Finding:
    """Holds the state of one subject of a check, and when that state began."""

    check: str
    subject: str
    state: str
    since: datetime
    words: str
    value: float | None = None

    @property
    def headline(self) -> str:
        """Describes the problem in a phrase that "since 12:03:05" can follow."""
        if (self.check, self.subject) == (WATCH, LATE):
            return "Some checks have had no result"
        if known := HEADLINES.get((self.check, self.state)):
            return known.format(NAMES.get(self.subject, self.subject))
        of = "" if self.subject == CLUSTER else f" of {self.subject}"
        return f"{TITLES[self.check]}{of}: {self.state}"

    @property
    def advice(self) -> str:
        return ADVICE[self.check] if self.state != UNKNOWN or self.check == WATCH else "Wait for the next results."


@dataclass(frozen=True)
class Judged:
    """Holds a check's findings. It is stale if it has no recent result."""

    is_on: bool
    is_stale: bool
    findings: Sequence[Finding]

    @property
    def state(self) -> str:
        found = [each.state for each in self.findings]
        return worst([*found, UNKNOWN] if self.is_stale else found)

    def reasons(self) -> Iterator[Finding]:
        """Yields the findings that affect overall health. The check `watch` reports stale results once for all."""
        for each in self.findings:
            is_ignored = each.state == OK or (self.is_stale and each.state == UNKNOWN)
            if not is_ignored and (self.is_on or each.check == LEADER or is_anomaly(each.check, each.state)):
                yield each


@dataclass(frozen=True)
class Verdict:
    """Holds the overall state, its start and its reasons, worst first. `serves` means that the store answers and every
    group has a leader."""

    state: str
    since: datetime
    serves: bool
    reasons: Sequence[Finding]
    checks: Mapping[str, Judged]


def is_anomaly(check: str, state: str) -> bool:
    """Only another self-check can clear an anomaly."""
    return (check, state) == (SELF_CHECK, FAIL)


def diagnose(
    records: Sequence[Recorded], seen: Mapping[str, Sequence[Seen]], silence: Seen | None, now: datetime
) -> Verdict:
    """`seen` has the current samples of the worker, beat, and the checks that need only a status. `silence` is set
    while the store does not answer."""
    checks = {
        each.check: Judged(each.is_on, each.is_stale, list(_of_check(each, seen.get(each.check, ()), now)))
        for each in records
    }
    programs = [_now(WATCH, each, now) for each in seen[WATCH]]
    checks[WATCH] = Judged(True, False, [*programs, _late(records, programs, now)])
    counted = [check for check in checks if not (silence and check in CHECKS and CHECKS[check].source in FROM_NODES)]
    silent = {each.subject for each in checks["node_answers"].reasons() if each.state == FAIL}
    reasons = [
        reason
        for check in counted
        for reason in checks[check].reasons()
        if reason.state != UNKNOWN or reason.subject not in silent  # a silent node explains its own unknowns
    ]
    if silence:
        reasons.append(_now("node_answers", silence, now))
    reasons.sort(key=lambda each: (-SEVERITY[each.state], each.since))
    changes = [each.since for check in checks.values() for each in check.findings if check.is_on]
    leaders = seen[LEADER]
    return Verdict(
        state=reasons[0].state if reasons else OK,
        since=reasons[0].since if reasons else max(changes),
        serves=silence is None and all(each.sample.state == OK for each in leaders),
        reasons=reasons,
        checks=checks,
    )


def _of_check(record: Recorded, seen: Sequence[Seen], now: datetime) -> Iterator[Finding]:
    """Yields a finding for every recorded or currently seen subject."""
    at_present = {each.sample.subject: _now(record.check, each, now) for each in seen}
    for subject in sorted({*record.standings, *at_present}):
        found = [at_present[subject]] if subject in at_present else []
        if subject in record.standings:
            found.append(_recorded(record, subject, record.standings[subject], now))
        state = worst(each.state for each in found)
        alike = [each for each in found if each.state == state]
        yield min(alike, key=lambda each: each.since)


def _now(check: str, seen: Seen, now: datetime) -> Finding:
    sample = seen.sample
    return Finding(check, sample.subject, sample.state, now - timedelta(seconds=seen.for_s), sample.words, sample.value)


def _recorded(record: Recorded, subject: str, standing: Standing, now: datetime) -> Finding:
    state, since, words = standing.state, min(standing.since, now), standing.words
    if record.is_stale and not is_anomaly(record.check, state):
        state, since = UNKNOWN, now - timedelta(seconds=record.age_s or 0.0)
        words = f"it has not been checked since; it was {standing.state}: {words}"
    elif standing.recent and SEVERITY[standing.recent[-1]] < SEVERITY[state]:
        words = f"{words}; the next results have to confirm it"
    return Finding(record.check, subject, state, since, words, standing.value)


def _late(records: Sequence[Recorded], programs: Sequence[Finding], now: datetime) -> Finding:
    """Judges whether the checks run on schedule. That is unknown while the worker or beat is down or has just
    started."""
    late = [each for each in records if each.is_on and each.is_stale]
    if not late:
        return Finding(WATCH, LATE, OK, max(each.since for each in programs), "every check has a recent result")
    recently = now - timedelta(seconds=SILENT_S)
    are_at_work = all(each.state == OK and each.since < recently for each in programs)
    is_broken = are_at_work and any(each.age_s is not None and each.late_s > SILENT_S for each in late)
    since = now - timedelta(seconds=max(each.age_s or 0.0 for each in late))
    words = f"no recent result of: {', '.join(TITLES[each.check] for each in late)}"
    return Finding(WATCH, LATE, FAIL if is_broken else UNKNOWN, since, words)
