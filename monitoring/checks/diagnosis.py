"""One verdict on health, from all that is known: pure, without clock, database or cluster.

`/readyz`, `GET /api/v1/health`, the pages of the admin and the webhook show this verdict, and judge nothing themselves.
Two kinds of facts go into it: what the checks have recorded, and what is seen at this moment. A subject is as bad as
the worse of both. So a fault shows at once, and is over when the checks have confirmed that it is.

*Invariants*: a result that is older than its check's schedule allows is never `ok`. The state of all is that of the
worst reason, and `ok` only without one. A check that is switched off gives no reason, but for a group that has no
leader now, and for an anomaly that a self-check found: that counts until a later run finds none. While the store does
not answer, this is the one reason for all that its status would tell.
*Left out*: how old things are although clocks jump (`ages.py`); where the facts come from (`health.py`).
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta

from monitoring.checks.rules import ADVICE, CHECKS, CLUSTER, LATE, SELF_CHECK, SILENT_S, TITLES, WATCH
from monitoring.checks.verdicts import FAIL, OK, SEVERITY, UNKNOWN, Sample, Standing, worst

LEADER = "group_leader"  # without one the store does not serve, whether its check is on or not
FROM_NODES = ("status", "metrics")
HEADLINES = {
    ("node_answers", FAIL): "{} has not answered",
    (LEADER, FAIL): "{} has had no leader",
    ("invariants", FAIL): "The invariant {} has been broken",
    (WATCH, FAIL): "{} has been silent",
    (WATCH, UNKNOWN): "{} has been silent",
}
NAMES = {CLUSTER: "The cluster", "worker": "The worker", "beat": "Beat"}


@dataclass(frozen=True)
class Recorded:
    """What is written down of one check. `age_s`: of its last result, None without one; `limit_s`: the age at which
    that is too old, None for never; `late_s`: for how long it has been seen to be too old while the check was on."""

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
    """What is seen of a subject now, and for how long it has been so."""

    sample: Sample
    for_s: float


@dataclass(frozen=True)
class Finding:
    """How a subject of a check is, and since when."""

    check: str
    subject: str
    state: str
    since: datetime
    words: str
    value: float | None = None

    @property
    def headline(self) -> str:
        """What is wrong, in words that "since 12:03:05" can follow."""
        if (self.check, self.subject) == (WATCH, LATE):
            return "Some checks have had no result"
        if known := HEADLINES.get((self.check, self.state)):
            return known.format(NAMES.get(self.subject, self.subject))
        of = "" if self.subject == CLUSTER else f" of {self.subject}"
        return f"{TITLES[self.check]}{of}: {self.state}"

    @property
    def advice(self) -> str:
        """What to do about it."""
        return ADVICE[self.check] if self.state != UNKNOWN or self.check == WATCH else "The next results will tell."


@dataclass(frozen=True)
class Judged:
    """A check with its subjects; stale without a recent result."""

    is_on: bool
    is_stale: bool
    findings: Sequence[Finding]

    @property
    def state(self) -> str:
        found = [each.state for each in self.findings]
        return worst([*found, UNKNOWN] if self.is_stale else found)

    def reasons(self) -> Iterator[Finding]:
        """What counts against the health of all. That a result is too old is for the watch to say, once for all."""
        for each in self.findings:
            is_told = each.state == OK or (self.is_stale and each.state == UNKNOWN)
            if not is_told and (self.is_on or each.check == LEADER or is_anomaly(each.check, each.state)):
                yield each


@dataclass(frozen=True)
class Verdict:
    """The state of all, since when, and the reasons for it, the worst first. `serves`: the store answers, and every
    group has a leader."""

    state: str
    since: datetime
    serves: bool
    reasons: Sequence[Finding]
    checks: Mapping[str, Judged]


def is_anomaly(check: str, state: str) -> bool:
    """Only another self-check can end this."""
    return (check, state) == (SELF_CHECK, FAIL)


def diagnose(
    records: Sequence[Recorded], seen: Mapping[str, Sequence[Seen]], silence: Seen | None, now: datetime
) -> Verdict:
    """`seen`: worker and beat as subjects of the watch, and those of the checks that can be judged at once. `silence`:
    that the store does not answer; None while it does."""
    checks = {
        each.check: Judged(each.is_on, each.is_stale, list(_of_check(each, seen.get(each.check, ()), now)))
        for each in records
    }
    programs = [_now(WATCH, each, now) for each in seen[WATCH]]
    checks[WATCH] = Judged(True, False, [*programs, _late(records, programs, now)])
    told = [check for check in checks if not (silence and check in CHECKS and CHECKS[check].source in FROM_NODES)]
    silent = {each.subject for each in checks["node_answers"].reasons() if each.state == FAIL}
    reasons = [
        reason
        for check in told
        for reason in checks[check].reasons()
        if reason.state != UNKNOWN or reason.subject not in silent  # what a silent node would say is unknown anyway
    ]
    if silence:
        reasons.append(_now("node_answers", silence, now))
    reasons.sort(key=lambda each: (-SEVERITY[each.state], each.since))
    changes = [each.since for check in checks.values() for each in check.findings if check.is_on]
    leaders = seen[LEADER]
    return Verdict(
        reasons[0].state if reasons else OK,
        reasons[0].since if reasons else max(changes),
        silence is None and all(each.sample.state == OK for each in leaders),
        reasons,
        checks,
    )


def _of_check(record: Recorded, seen: Sequence[Seen], now: datetime) -> Iterator[Finding]:
    """Every subject that has a standing or is seen."""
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
    """Whether the checks run as often as they should; unknown while the programs that run them are not at work, or may
    have begun just now."""
    late = [each for each in records if each.is_on and each.is_stale]
    if not late:
        return Finding(WATCH, LATE, OK, max(each.since for each in programs), "every check has a recent result")
    recently = now - timedelta(seconds=SILENT_S)
    are_at_work = all(each.state == OK and each.since < recently for each in programs)
    is_broken = are_at_work and any(each.age_s is not None and each.late_s > SILENT_S for each in late)
    since = now - timedelta(seconds=max(each.age_s or 0.0 for each in late))
    words = f"no recent result of: {', '.join(TITLES[each.check] for each in late)}"
    return Finding(WATCH, LATE, FAIL if is_broken else UNKNOWN, since, words)
