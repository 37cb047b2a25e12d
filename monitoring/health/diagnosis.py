"""Computes the health verdict as a pure function. `/readyz`, the API and the admin all show this one verdict.

It combines what the checks have recorded with what the status shows now, and a subject gets the worse of both states. A
fault therefore appears at once, and ends only when the checks have confirmed the recovery.

A *finding* is the state of one subject of a check. A *reason* is a finding that keeps the verdict from being `ok`. A
result is *stale* if its check has missed several runs (checks/schedule.py). An *anomaly* is a violation of strict
serializability that a self-check has proved.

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

from monitoring.checks.base import CLUSTER, Source
from monitoring.checks.rules import ADVICE, CHECKS, HEARTBEAT_TIMEOUT_S, OVERDUE, TITLES, WATCHDOG, is_anomaly
from monitoring.checks.states import SEVERITY, CheckSample, HealthState, SubjectState, worst

LEADER = "group_leader"  # a missing leader counts even if this check is disabled
FROM_NODES = (Source.STATUS, Source.METRICS)  # the sources of the checks that need an answer from the nodes
HEADLINES = {
    ("node_answers", HealthState.FAIL): "{} has not answered",
    ("server_answers", HealthState.FAIL): "{} has not answered",
    (LEADER, HealthState.FAIL): "{} has had no leader",
    ("invariants", HealthState.FAIL): "The invariant {} has been broken",
    (WATCHDOG, HealthState.FAIL): "{} has been silent",
    (WATCHDOG, HealthState.UNKNOWN): "{} has been silent",
}
NAMES = {CLUSTER: "The cluster", "worker": "The worker", "beat": "Beat"}


@dataclass(frozen=True)
class CheckRecord:
    """Holds what the runs of one check have recorded.

    `age_s` is the age of its last result, or None if there is none. That result is stale after `limit_s`, or never if
    that is None. `late_s` is how long it has been stale while the check was enabled.
    """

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
    state: HealthState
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
        of_subject = "" if self.subject == CLUSTER else f" of {self.subject}"
        return f"{TITLES[self.check]}{of_subject}: {self.state}"

    @property
    def advice(self) -> str:
        return (
            ADVICE[self.check]
            if self.state != HealthState.UNKNOWN or self.check == WATCHDOG
            else "Wait for the next results."
        )


@dataclass(frozen=True)
class CheckHealth:
    """Holds a check's findings. It is stale if it has no recent result."""

    is_enabled: bool
    is_stale: bool
    findings: Sequence[Finding]

    @property
    def state(self) -> str:
        states = [finding.state for finding in self.findings]
        return worst([*states, HealthState.UNKNOWN] if self.is_stale else states)

    def reasons(self) -> Iterator[Finding]:
        """Yields the findings that affect overall health.

        It leaves out those that are UNKNOWN because the check is stale. One finding of the check `watch` reports all
        stale checks.
        """
        for finding in self.findings:
            is_ignored = finding.state == HealthState.OK or (self.is_stale and finding.state == HealthState.UNKNOWN)
            if not is_ignored and (
                self.is_enabled or finding.check == LEADER or is_anomaly(finding.check, finding.state)
            ):
                yield finding


@dataclass(frozen=True)
class HealthVerdict:
    """The health of the whole cluster: the overall state, its start, and its reasons, worst first.

    `is_serving` means that the store answers and every group has a leader, except retired shards, which take no
    transactions anyway.
    """

    state: HealthState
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
    """Combines the recorded and the current samples into the verdict.

    `live` has the current samples by check: those of the worker and beat, and of the checks that need only a status.
    `outage` is set while the store does not answer. `retired` names the shards that have split.
    """
    checks = {
        record.check: CheckHealth(
            record.is_enabled, record.is_stale, list(_findings(record, live.get(record.check, ()), now))
        )
        for record in records
    }
    programs = [_live_finding(WATCHDOG, sample, now) for sample in live[WATCHDOG]]
    checks[WATCHDOG] = CheckHealth(True, False, [*programs, _overdue_finding(records, programs, now)])
    counted = [check for check in checks if not (outage and check in CHECKS and CHECKS[check].source in FROM_NODES)]
    silent = {reason.subject for reason in checks["node_answers"].reasons() if reason.state == HealthState.FAIL}
    reasons = [
        reason
        for check in counted
        for reason in checks[check].reasons()
        if reason.state != HealthState.UNKNOWN
        or reason.subject not in silent  # a silent node explains its own unknowns
    ]
    if outage:
        reasons.append(_live_finding("node_answers", outage, now))
    reasons.sort(key=lambda reason: (-SEVERITY[reason.state], reason.since))
    # If there is no reason, the cluster has been `ok` since the last change of any finding.
    changes = [finding.since for check in checks.values() for finding in check.findings if check.is_enabled]
    leaders = [leader for leader in live[LEADER] if leader.sample.subject not in retired]
    return HealthVerdict(
        state=reasons[0].state if reasons else HealthState.OK,
        since=reasons[0].since if reasons else max(changes),
        is_serving=outage is None and all(leader.sample.state == HealthState.OK for leader in leaders),
        reasons=reasons,
        checks=checks,
    )


def _findings(record: CheckRecord, live: Sequence[LiveSample], now: datetime) -> Iterator[Finding]:
    """Yields a finding for every recorded or currently seen subject.

    If a subject has both, the worse one counts, or the older one if their states are equal.
    """
    current = {seen.sample.subject: _live_finding(record.check, seen, now) for seen in live}
    for subject in sorted({*record.subject_states, *current}):
        candidates = [current[subject]] if subject in current else []
        if subject in record.subject_states:
            candidates.append(_stored_finding(record, subject, record.subject_states[subject], now))
        state = worst(finding.state for finding in candidates)
        matching = [finding for finding in candidates if finding.state == state]
        yield min(matching, key=lambda finding: finding.since)


def _live_finding(check: str, live: LiveSample, now: datetime) -> Finding:
    sample = live.sample
    since = now - timedelta(seconds=live.duration_s)
    return Finding(check, sample.subject, sample.state, since, sample.message, sample.value)


def _stored_finding(record: CheckRecord, subject: str, subject_state: SubjectState, now: datetime) -> Finding:
    """Returns the finding for a recorded state. A stale state becomes UNKNOWN, unless it is a proven anomaly."""
    state = subject_state.state
    since = min(subject_state.since, now)
    message = subject_state.message
    if record.is_stale and not is_anomaly(record.check, state):
        state = HealthState.UNKNOWN
        since = now - timedelta(seconds=record.age_s or 0.0)
        message = f"it has not been checked since; it was {subject_state.state}: {message}"
    elif subject_state.recent and SEVERITY[subject_state.recent[-1]] < SEVERITY[state]:
        message = f"{message}; the next results have to confirm it"
    return Finding(record.check, subject, state, since, message, subject_state.value)


def _overdue_finding(records: Sequence[CheckRecord], programs: Sequence[Finding], now: datetime) -> Finding:
    """Evaluates whether the checks run on schedule. `programs` has the findings of the worker and beat.

    A late check is a failure only if it has run before, and has been late for HEARTBEAT_TIMEOUT_S while both programs
    have been up for as long. Otherwise the state is UNKNOWN, because the checks may be about to catch up.
    """
    late = [record for record in records if record.is_enabled and record.is_stale]
    if not late:
        return Finding(
            WATCHDOG,
            OVERDUE,
            HealthState.OK,
            max(program.since for program in programs),
            "every check has a recent result",
        )
    recently = now - timedelta(seconds=HEARTBEAT_TIMEOUT_S)
    are_running = all(program.state == HealthState.OK and program.since < recently for program in programs)
    is_broken = are_running and any(record.age_s is not None and record.late_s > HEARTBEAT_TIMEOUT_S for record in late)
    since = now - timedelta(seconds=max(record.age_s or 0.0 for record in late))
    message = f"no recent result of: {', '.join(TITLES[record.check] for record in late)}"
    return Finding(WATCHDOG, OVERDUE, HealthState.FAIL if is_broken else HealthState.UNKNOWN, since, message)
