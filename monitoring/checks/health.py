"""Gathers the facts for the health verdict, and converts the verdict to this dictionary for the API:

    {"state": "warn", "since": datetime, "serves": true,
     "reasons": [{"check": "node_answers", "subject": "n2", "state": "warn", "since": datetime,
                  "words": "n2 restarted (boot 2)", "advice": "Read the log …"}],
     "checks": [
        {"check": "node_answers", "title": "Node answers", "enabled": true, "every_s": 5.0, "state": "warn",
         "at": datetime, "took_ms": 4, "words": "n2 restarted (boot 2)", "stale": false,
         "subjects": [{"subject": "n1", "state": "ok", "since": datetime, "words": "n1 answers", "value": 1.0}]}]}

*Invariant*: a check that has missed STALE_RUNS runs (and has not run for STALE_MIN) has no recent result. One that is
switched off has none after STALE_MIN, but a self-check's result stays valid until the next one.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from dataclasses import replace
from datetime import datetime, timedelta
from typing import Any

from django.utils import timezone
from django_celery_beat.models import PeriodicTask

from monitoring.checks import collect, record
from monitoring.checks.ages import Ages
from monitoring.checks.diagnosis import Finding, Recorded, Seen, Verdict, diagnose
from monitoring.checks.rules import CHECKS, CLUSTER, PROGRAMS, SELF_CHECK, TITLES, WATCH, Known, Sight, at_work
from monitoring.checks.verdicts import FAIL, OK, SEVERITY, Sample
from monitoring.models import CheckResult, Flip, SignOfLife

RUN_CHECK, SELFCHECK = "monitoring.run_check", "monitoring.selfcheck"
STALE_RUNS, STALE_MIN = 4, timedelta(seconds=30)
SEEN_AT_ONCE = ("node_answers", "group_leader")  # these can be judged from a status alone, without thresholds

ages = Ages()


def verdict(sight: Sight | None = None) -> Verdict:
    """Judges the recorded results together with the cluster's current status, or with `sight`."""
    return _judged(sight or collect.status(), timezone.now(), schedules(), _last_results())


def health() -> dict[str, Any]:
    """Returns the verdict with its reasons, and the state of each check and subject."""
    sight, rows, last = collect.status(), schedules(), _last_results()
    found = _judged(sight, timezone.now(), rows, last)
    return {
        "state": found.state,
        "since": found.since,
        "serves": found.serves,
        "reasons": [_as_json(reason) | {"check": reason.check, "advice": reason.advice} for reason in found.reasons],
        "checks": [_check(name, found, rows.get(name), last.get(name)) for name in TITLES],
    }


def _judged(sight: Sight, now: datetime, rows: Mapping[str, PeriodicTask], last: Mapping[str, CheckResult]) -> Verdict:
    standings = record.all_standings()
    records = [
        _recorded(name, rows.get(name), last.get(name), standings.get(name, {}), now)
        for name in TITLES
        if name != WATCH
    ]
    seen = {each.check: list(_seen(each, sight)) for each in records if each.check in SEEN_AT_ONCE}
    seen[WATCH] = list(_programs(standings.get(WATCH, {}), now))
    silence = Seen(Sample(CLUSTER, FAIL, sight.why), sight.silent_s) if sight.status is None else None
    return diagnose(records, seen, silence, now)


def _last_results() -> dict[str, CheckResult]:
    return record.last_results([name for name in TITLES if name != WATCH])


def _recorded(
    name: str, row: PeriodicTask | None, last: CheckResult | None, standings: Known, now: datetime
) -> Recorded:
    age_s = limit_s = None
    if last:
        age_s = ages.age_s(name, last.pk, (now - last.at).total_seconds())
        limit = stale_at(last.at, row) if row else None if name == SELF_CHECK else last.at + STALE_MIN
        limit_s = (limit - last.at).total_seconds() if limit else None
    known = Recorded(name, row is not None, age_s, limit_s, 0.0, standings)
    is_late = known.is_on and known.is_stale
    late_s = ages.age_s((name, "is late"), is_late)
    return replace(known, late_s=late_s) if is_late else known


def _seen(known: Recorded, sight: Sight) -> Iterator[Seen]:
    """Yields the current samples of a check's subjects from the status."""
    for_s: dict[str, float] = {}
    if sight.status is not None:
        clock_ms = sight.status["clock_ms"]
        for_s = {node["name"]: (clock_ms - node["since_ms"]) / 1_000 for node in sight.status["nodes"]}
    for sample in CHECKS[known.check]().judge(sight, known.standings):
        wall_s = for_s.get(sample.subject, sight.silent_s)
        yield Seen(sample, max(wall_s, ages.age_s((known.check, sample.subject), sample.state, wall_s)))


def _programs(known: Known, now: datetime) -> Iterator[Seen]:
    signs = dict(SignOfLife.objects.values_list("program", "at"))
    for program in PROGRAMS:
        at = signs.get(program)
        silent_s = ages.age_s(program, at, (now - at).total_seconds()) if at else None
        sample = at_work(program, silent_s, ages.watched_s())
        is_known = program in known and known[program].state == sample.state
        wall_s = (now - known[program].since).total_seconds() if is_known else 0.0
        so_for_s = ages.age_s((WATCH, program), sample.state, wall_s)
        yield Seen(sample, so_for_s if sample.state == OK or silent_s is None else silent_s)


def flips(limit: int, after: int | None = None, check: str = "", subject: str = "") -> list[dict[str, Any]]:
    """Returns up to `limit` flips, newest first, optionally of one check or subject and with ids below `after`."""
    rows = Flip.objects.order_by("-id")
    if after is not None:
        rows = rows.filter(id__lt=after)
    wanted = {"check_name": check, "subject": subject}
    rows = rows.filter(**{name: value for name, value in wanted.items() if value})
    return [
        {
            "id": row.pk,
            "check": row.check_name,
            "subject": row.subject,
            "at": row.at,
            "before": row.before,
            "after": row.after,
            "cause": row.cause,
            "told_at": row.told_at,
        }
        for row in rows[:limit]
    ]


def schedules() -> dict[str, PeriodicTask]:
    """Returns the periodic task of each enabled check."""
    found: dict[str, PeriodicTask] = {}
    wanted = PeriodicTask.objects.filter(task__in=[RUN_CHECK, SELFCHECK], enabled=True)
    for row in wanted.select_related("interval", "crontab"):
        for name in [SELF_CHECK] if row.task == SELFCHECK else _names(row.args):
            found[name] = row
    return found


def _names(args: str) -> list[str]:
    """Returns the check names in a task's arguments, and ignores malformed ones."""
    try:
        listed = json.loads(args)
    except ValueError:
        return []
    return [name for name in listed if isinstance(name, str)] if isinstance(listed, list) else []


def stale_at(at: datetime, row: PeriodicTask) -> datetime | None:
    """Returns when a result from `at` becomes stale, or None for solar and one-off schedules."""
    if row.interval:
        due = at + STALE_RUNS * row.interval.schedule.run_every
    elif row.crontab:
        due = at
        for _ in range(STALE_RUNS):
            before, until_next, _ = row.crontab.schedule.remaining_delta(due)
            due = before + until_next
    else:
        return None
    return max(due, at + STALE_MIN)


def _check(name: str, found: Verdict, row: PeriodicTask | None, last: CheckResult | None) -> dict[str, Any]:
    judged = found.checks[name]
    subjects = judged.findings
    words = max(subjects, key=lambda each: SEVERITY[each.state]).words if subjects else "it has not run yet"
    return {
        "check": name,
        "title": TITLES[name],
        "enabled": judged.is_on,
        "every_s": row.interval.schedule.run_every.total_seconds() if row and row.interval else None,
        "state": judged.state,
        "at": last.at if last else None,
        "took_ms": last.took_ms if last else None,
        "words": words,
        "stale": judged.is_stale,
        "subjects": [_as_json(subject) | {"value": subject.value} for subject in subjects],
    }


def _as_json(finding: Finding) -> dict[str, Any]:
    return {"subject": finding.subject, "state": finding.state, "since": finding.since, "words": finding.words}
