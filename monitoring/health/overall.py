"""Gathers the facts for the health verdict, and converts the verdict to this dictionary for the API:

    {"state": "warn", "since": datetime, "serves": true,
     "reasons": [{"check": "node_answers", "subject": "n2", "state": "warn", "since": datetime,
                  "words": "n2 restarted (boot 2)", "advice": "Read the log …"}],
     "checks": [
        {"check": "node_answers", "title": "Node answers", "enabled": true, "every_s": 5.0, "state": "warn",
         "at": datetime, "took_ms": 4, "words": "n2 restarted (boot 2)", "stale": false,
         "subjects": [{"subject": "n1", "state": "ok", "since": datetime, "words": "n1 answers", "value": 1.0}]}]}

diagnosis.py computes the verdict, and this module tells it which results are *stale*. That of an enabled check is stale
after STALE_RUNS missed runs, but not before STALE_MIN (checks/schedule.py). That of a disabled check is stale after
STALE_MIN, except for the self-check, whose result then stays valid.
"""

import threading
import time
from collections.abc import Callable, Hashable, Iterator, Mapping
from dataclasses import replace
from datetime import datetime
from typing import Any

from django.conf import settings
from django.utils import timezone
from django_celery_beat.models import PeriodicTask

from monitoring import collect
from monitoring.checks import rules
from monitoring.checks.base import CLUSTER, StatusPoll, SubjectStates, is_slow
from monitoring.checks.schedule import STALE_MIN, schedules, stale_at
from monitoring.checks.states import SEVERITY, CheckSample, HealthState
from monitoring.health import record
from monitoring.health.diagnosis import CheckRecord, Finding, HealthVerdict, LiveSample, diagnose
from monitoring.models import CheckResult, HealthEvent, Heartbeat

ELECTION_GRACE_S = 10.0


class AgeTracker:
    """Measures ages although the wall clock may jump. It is thread-safe, and `now` is a monotonic clock in seconds.

    For example, `age_s("worker", heartbeat_time, wall_s)` says for how long the worker's last heartbeat has been that
    one. The wall clock gives an age only when a value is first seen. After that, the monotonic clock takes over. A
    value that has changed since the previous call cannot be older than that call.
    """

    def __init__(self, now: Callable[[], float] = time.monotonic) -> None:
        self._now = now
        self._began_at = now()
        self._lock = threading.Lock()
        self._entries: dict[Hashable, tuple[Hashable, float, float]] = {}  # key -> value, since when, last call

    def age_s(self, key: Hashable, value: Hashable, wall_s: float = 0.0) -> float:
        """Returns for how many seconds `key` has had this value. `wall_s` is that age according to the wall clock."""
        with self._lock:
            now = self._now()
            changed_at = now - max(0.0, wall_s)
            before, since, checked_at = self._entries.get(key, (None, changed_at, changed_at))
            if before != value:
                since = max(changed_at, checked_at)
            self._entries[key] = (value, since, now)
            return now - since

    def uptime_s(self) -> float:
        """Returns the seconds since this object was created."""
        return self._now() - self._began_at


ages = AgeTracker()
_served_at = float("-inf")  # the monotonic time at which `is_ready` last saw the store serve


def verdict(poll: StatusPoll | None = None) -> HealthVerdict:
    """Evaluates the recorded results together with the cluster's current status, or with `poll`."""
    return _diagnose(poll or collect.status(), timezone.now(), schedules(), _last_results())


def is_ready(health_verdict: HealthVerdict, poll: StatusPoll) -> bool:
    """Returns whether a load balancer should use this host.

    It should while the store serves. It also stays ready for ELECTION_GRACE_S after that, if it reaches enough voters
    to elect the missing leaders. Otherwise the death of one host would take all of them out of service during the
    election. A busy node may be missing from a status, and its groups then seem to have no leader. That time does not
    count, so a load balancer keeps the hosts of a busy cluster.
    """
    global _served_at
    if health_verdict.is_serving:
        _served_at = time.monotonic()
    elif settings.HOST_NODE and poll.status and time.monotonic() < _served_at + ELECTION_GRACE_S:
        up = {node["node"] for node in poll.status["nodes"] if node["up"]}
        slow = {node["node"] for node in poll.status["nodes"] if is_slow(poll.status, node)}
        if slow:
            _served_at = time.monotonic()
        voters_of_groups = [group["members"] for group in poll.status["groups"] if not group.get("retired")]
        # The host can take part if it reaches a majority of the voters of every group.
        return all(2 * len((up | slow).intersection(voters)) > len(voters) for voters in voters_of_groups)
    return health_verdict.is_serving


def health() -> dict[str, Any]:
    """Returns the verdict with its reasons, and the state of each check and subject."""
    poll = collect.status()
    tasks = schedules()
    last_results = _last_results()
    diagnosis = _diagnose(poll, timezone.now(), tasks, last_results)
    return {
        "state": diagnosis.state,
        "since": diagnosis.since,
        "serves": diagnosis.is_serving,
        "reasons": [
            _as_json(reason) | {"check": reason.check, "advice": reason.advice} for reason in diagnosis.reasons
        ],
        "checks": [_check_as_json(name, diagnosis, tasks.get(name), last_results.get(name)) for name in rules.TITLES],
    }


def _diagnose(
    poll: StatusPoll, now: datetime, tasks: Mapping[str, PeriodicTask], last_results: Mapping[str, CheckResult]
) -> HealthVerdict:
    """Gathers the arguments of `diagnose` from the status, the periodic tasks and the recorded results."""
    subject_states = record.load_all_states()
    records = [
        _check_record(name, tasks.get(name), last_results.get(name), subject_states.get(name, {}), now)
        for name in rules.TITLES
        if name != rules.WATCHDOG
    ]
    live = {stored.check: list(_live_samples(stored, poll)) for stored in records if stored.check in rules.LIVE_CHECKS}
    live[rules.WATCHDOG] = _program_samples(subject_states.get(rules.WATCHDOG, {}), poll, now)
    outage = (
        LiveSample(CheckSample(CLUSTER, HealthState.FAIL, poll.error), poll.silent_s) if poll.status is None else None
    )
    retired = {group["group"] for group in poll.status["groups"] if group.get("retired")} if poll.status else set()
    return diagnose(records, live, outage, now, retired)


def _last_results() -> dict[str, CheckResult]:
    return record.last_results([name for name in rules.TITLES if name != rules.WATCHDOG])


def _check_record(
    name: str, task: PeriodicTask | None, last: CheckResult | None, subject_states: SubjectStates, now: datetime
) -> CheckRecord:
    """Describes one check by its periodic `task` (None if it is disabled) and its `last` result."""
    age_s = limit_s = None
    if last:
        age_s = ages.age_s(name, last.pk, (now - last.at).total_seconds())
        if task:
            limit = stale_at(last.at, task)
        elif name == rules.SELF_CHECK:
            limit = None  # Its result stays valid until the next one.
        else:
            limit = last.at + STALE_MIN
        limit_s = (limit - last.at).total_seconds() if limit else None
    stored = CheckRecord(name, task is not None, age_s, limit_s, 0.0, subject_states)
    is_late = stored.is_enabled and stored.is_stale
    # This is called even if the check is not late, so that the age begins anew when it next is.
    late_s = ages.age_s((name, "is late"), is_late)
    return replace(stored, late_s=late_s) if is_late else stored


def _live_samples(stored: CheckRecord, poll: StatusPoll) -> Iterator[LiveSample]:
    """Yields the current samples of a check's subjects from the status."""
    duration_s: dict[str, float] = {}
    if poll.status is not None:
        clock_ms = poll.status["clock_ms"]
        duration_s = {node["name"]: (clock_ms - node["since_ms"]) / 1_000 for node in poll.status["nodes"]}
    for sample in rules.CHECKS[stored.check]().evaluate(poll, stored.subject_states):
        wall_s = duration_s.get(sample.subject, poll.silent_s)
        yield LiveSample(sample, max(wall_s, ages.age_s((stored.check, sample.subject), sample.state, wall_s)))


def _program_samples(states: SubjectStates, poll: StatusPoll, now: datetime) -> list[LiveSample]:
    """Returns the current samples of the worker, of beat, and of the processes that have hung lately.

    `states` has their recorded states. Any other process is a subject only until its recovery is recorded.
    """
    samples = {live.sample.subject: live for live in _heartbeat_samples(states, now)}
    hangs = collect.hangs(poll)
    failed = {name for name, recorded in states.items() if recorded.state == HealthState.FAIL}
    for name in sorted(hangs.keys() | (failed - samples.keys() - {rules.OVERDUE})):
        state = HealthState.FAIL if name in hangs else HealthState.OK
        sample = CheckSample(name, state, hangs.get(name, f"{name} does not hang any more"))
        is_recorded = name in states and states[name].state == state
        samples[name] = LiveSample(sample, (now - states[name].since).total_seconds() if is_recorded else 0.0)
    return list(samples.values())


def _heartbeat_samples(states: SubjectStates, now: datetime) -> Iterator[LiveSample]:
    """Yields the current samples of the worker and beat. `states` has their recorded states."""
    heartbeats = dict(Heartbeat.objects.values_list("program", "at"))
    for program in rules.PROGRAMS:
        beat_at = heartbeats.get(program)
        silent_s = ages.age_s(program, beat_at, (now - beat_at).total_seconds()) if beat_at else None
        sample = rules.heartbeat_sample(program, silent_s, ages.uptime_s())
        is_recorded = program in states and states[program].state == sample.state
        wall_s = (now - states[program].since).total_seconds() if is_recorded else 0.0
        in_state_s = ages.age_s((rules.WATCHDOG, program), sample.state, wall_s)
        # A fault dates from the last heartbeat, and not from the moment at which it was noticed.
        yield LiveSample(sample, in_state_s if sample.state == HealthState.OK or silent_s is None else silent_s)


def list_events(limit: int, after: int | None = None, check: str = "", subject: str = "") -> list[dict[str, Any]]:
    """Returns up to `limit` events, newest first, optionally of one check or subject and with ids below `after`."""
    rows = HealthEvent.objects.order_by("-id")
    if after is not None:
        rows = rows.filter(id__lt=after)
    filters = {"check_name": check, "subject": subject}
    rows = rows.filter(**{name: value for name, value in filters.items() if value})
    return [
        {
            "id": row.pk,
            "check": row.check_name,
            "subject": row.subject,
            "at": row.at,
            "before": row.before,
            "after": row.after,
            "cause": row.cause,
            "told_at": row.notified_at,
        }
        for row in rows[:limit]
    ]


def _check_as_json(
    name: str, diagnosis: HealthVerdict, task: PeriodicTask | None, last: CheckResult | None
) -> dict[str, Any]:
    check_health = diagnosis.checks[name]
    subjects = check_health.findings
    message = max(subjects, key=lambda finding: SEVERITY[finding.state]).message if subjects else "it has not run yet"
    return {
        "check": name,
        "title": rules.TITLES[name],
        "enabled": check_health.is_enabled,
        "every_s": task.interval.schedule.run_every.total_seconds() if task and task.interval else None,
        "state": check_health.state,
        "at": last.at if last else None,
        "took_ms": last.took_ms if last else None,
        "words": message,
        "stale": check_health.is_stale,
        "subjects": [_as_json(subject) | {"value": subject.value} for subject in subjects],
    }


def _as_json(finding: Finding) -> dict[str, Any]:
    return {"subject": finding.subject, "state": finding.state, "since": finding.since, "words": finding.message}
