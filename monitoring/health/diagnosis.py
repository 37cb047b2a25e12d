"""Computes the health verdict as a pure function. `/readyz`, the API and the admin all show this one verdict.

It combines what the checks have recorded with what the status shows now, and a subject gets the worse of both states. A
fault therefore appears at once, and ends only when the checks have confirmed the recovery.

*Invariants*:
- A stale result is never `ok`.
- The overall state is that of the worst reason, and `ok` only if there is no reason.
- A disabled check gives no reason, except for a group without a leader and for an anomaly that no later run cleared.
- While the store does not answer, that one reason replaces those of all checks that need the nodes.

`overall.py` gathers the facts.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta

from monitoring.checks.rules import ADVICE, CHECKS, CLUSTER, HEARTBEAT_TIMEOUT_S, OVERDUE, TITLES, WATCHDOG, is_anomaly
from monitoring.checks.states import FAIL, OK, SEVERITY, UNKNOWN, CheckSample, SubjectState, worst

LEADER = "group_leader"  # a missing leader counts even if this check is disabled
FROM_NODES = ("status", "metrics")
HEADLINES = {
    ("node_answers", FAIL): "{} has not answered",
    ("server_answers", FAIL): "{} has not answered",
    (LEADER, FAIL): "{} has had no leader",
    ("invariants", FAIL): "The invariant {} has been broken",
    (WATCHDOG, FAIL): "{} has been silent",
    (WATCHDOG, UNKNOWN): "{} has been silent",
}
NAMES = {CLUSTER: "The cluster", "worker": "The worker", "beat": "Beat"}


@dataclass(frozen=True)
class CheckRecord:
    """Holds the records of one check. `age_s` is the age of its last result, if any, which is stale after `limit_s`
    (None means never). `late_s` is how long it has been stale while the check was enabled."""

    check: str
    is_enabled: bool
    age_s: float | None
    limit_s: float | None
    late_s: float
    subject_states: Mapping[str, SubjectState]

    @property
    def is_stale(self) -> bool:
        return self.age_s is None or (self.limit_s is not None and self.age_s > self.limit_s)


@dataclass(frozen=True)
class LiveSample:
    """Holds a subject's current sample, and how long it has had this state."""

    sample: CheckSample
    duration_s: float


@dataclass(frozen=True)
class Finding:
    """Holds the state of one subject of a check, and when that state began."""

    check: str
    subject: str
    state: str
    since: datetime
    message: str
    value: float | None = None

    @property
    def headline(self) -> str:
        """Describes the problem in a phrase that "since 12:03:05" can follow."""
        if (self.check, self.subject) == (WATCHDOG, OVERDUE):
            return "Some checks have had no result"
        if template := HEADLINES.get((self.check, self.state)):
            return template.format(NAMES.get(self.subject, self.subject))
        of = "" if self.subject == CLUSTER else f" of {self.subject}"
        return f"{TITLES[self.check]}{of}: {self.state}"

    @property
    def advice(self) -> str:
        return ADVICE[self.check] if self.state != UNKNOWN or self.check == WATCHDOG else "Wait for the next results."


@dataclass(frozen=True)
class CheckHealth:
    """Holds a check's findings. It is stale if it has no recent result."""

    is_enabled: bool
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
            if not is_ignored and (self.is_enabled or each.check == LEADER or is_anomaly(each.check, each.state)):
                yield each


@dataclass(frozen=True)
class HealthVerdict:
    """Holds the overall state, its start and its reasons, worst first. `is_serving` means that the store answers and
    every group has a leader, except retired shards, which take no transactions anyway."""

    state: str
    since: datetime
    is_serving: bool
    reasons: Sequence[Finding]
    checks: Mapping[str, CheckHealth]


def diagnose(
    records: Sequence[CheckRecord],
    live: Mapping[str, Sequence[LiveSample]],
    outage: LiveSample | None,
    now: datetime,
    retired: Collection[str] = (),
) -> HealthVerdict:
    """`live` has the current samples of the worker, beat, and the checks that need only a status. `outage` is set
    while the store does not answer."""
    checks = {
        each.check: CheckHealth(each.is_enabled, each.is_stale, list(_findings(each, live.get(each.check, ()), now)))
        for each in records
    }
    programs = [_live_finding(WATCHDOG, each, now) for each in live[WATCHDOG]]
    checks[WATCHDOG] = CheckHealth(True, False, [*programs, _overdue_finding(records, programs, now)])
    counted = [check for check in checks if not (outage and check in CHECKS and CHECKS[check].source in FROM_NODES)]
    silent = {each.subject for each in checks["node_answers"].reasons() if each.state == FAIL}
    reasons = [
        reason
        for check in counted
        for reason in checks[check].reasons()
        if reason.state != UNKNOWN or reason.subject not in silent  # a silent node explains its own unknowns
    ]
    if outage:
        reasons.append(_live_finding("node_answers", outage, now))
    reasons.sort(key=lambda each: (-SEVERITY[each.state], each.since))
    changes = [each.since for check in checks.values() for each in check.findings if check.is_enabled]
    leaders = [each for each in live[LEADER] if each.sample.subject not in retired]
    return HealthVerdict(
        state=reasons[0].state if reasons else OK,
        since=reasons[0].since if reasons else max(changes),
        is_serving=outage is None and all(each.sample.state == OK for each in leaders),
        reasons=reasons,
        checks=checks,
    )


def _findings(record: CheckRecord, live: Sequence[LiveSample], now: datetime) -> Iterator[Finding]:
    """Yields a finding for every recorded or currently seen subject."""
    current = {each.sample.subject: _live_finding(record.check, each, now) for each in live}
    for subject in sorted({*record.subject_states, *current}):
        found = [current[subject]] if subject in current else []
        if subject in record.subject_states:
            found.append(_stored_finding(record, subject, record.subject_states[subject], now))
        state = worst(each.state for each in found)
        matching = [each for each in found if each.state == state]
        yield min(matching, key=lambda each: each.since)


def _live_finding(check: str, live: LiveSample, now: datetime) -> Finding:
    sample = live.sample
    since = now - timedelta(seconds=live.duration_s)
    return Finding(check, sample.subject, sample.state, since, sample.message, sample.value)


def _stored_finding(record: CheckRecord, subject: str, subject_state: SubjectState, now: datetime) -> Finding:
    state = subject_state.state
    since = min(subject_state.since, now)
    message = subject_state.message
    if record.is_stale and not is_anomaly(record.check, state):
        state = UNKNOWN
        since = now - timedelta(seconds=record.age_s or 0.0)
        message = f"it has not been checked since; it was {subject_state.state}: {message}"
    elif subject_state.recent and SEVERITY[subject_state.recent[-1]] < SEVERITY[state]:
        message = f"{message}; the next results have to confirm it"
    return Finding(record.check, subject, state, since, message, subject_state.value)


def _overdue_finding(records: Sequence[CheckRecord], programs: Sequence[Finding], now: datetime) -> Finding:
    """Evaluates whether the checks run on schedule. That is unknown while the worker or beat is down or has just
    started."""
    late = [each for each in records if each.is_enabled and each.is_stale]
    if not late:
        return Finding(WATCHDOG, OVERDUE, OK, max(each.since for each in programs), "every check has a recent result")
    recently = now - timedelta(seconds=HEARTBEAT_TIMEOUT_S)
    are_running = all(each.state == OK and each.since < recently for each in programs)
    is_broken = are_running and any(each.age_s is not None and each.late_s > HEARTBEAT_TIMEOUT_S for each in late)
    since = now - timedelta(seconds=max(each.age_s or 0.0 for each in late))
    message = f"no recent result of: {', '.join(TITLES[each.check] for each in late)}"
    return Finding(WATCHDOG, OVERDUE, FAIL if is_broken else UNKNOWN, since, message)
