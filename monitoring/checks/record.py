"""Stores check results, standings (current states) and flips (health events), and deletes old ones.

*Invariants*:
- A run is recorded atomically and once, however often its message is delivered.
- Standings follow the order in which facts were gathered. An overtaken run changes them only with a certain failure.
- Thinning is idempotent, and never deletes the flip of a self-check's anomaly.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import asdict, dataclass
from datetime import datetime, timedelta

from django.db import transaction

from monitoring.alerts import lifecycle
from monitoring.checks import verdicts
from monitoring.checks.rules import SELF_CHECK
from monitoring.checks.verdicts import FAIL, OK, SEVERITY, Change, Sample
from monitoring.models import CheckResult, Flip, Standing

ALL_RESULTS_KEPT = timedelta(days=1)
HOURLY_RESULTS_KEPT = timedelta(days=30)
FLIPS_KEPT = timedelta(days=365)
DELETED_AT_ONCE = 500


@dataclass(frozen=True)
class Run:
    """Describes one run of a check. `id` is the task's id, `at` is when it gathered its facts, and `after` is the id of
    the last result before it began."""

    id: str
    check: str
    at: datetime
    took_ms: int
    after: int = 0


def last_results(checks: list[str]) -> dict[str, CheckResult]:
    """Returns the newest result of each check that has one, by id, because the clock may have been set back.
    The ORM would take 15 ms, and anybody may ask `/readyz`."""
    newest = ", ".join(["(SELECT max(id) FROM monitoring_checkresult WHERE check_name = %s)"] * len(checks))
    found = CheckResult.objects.raw(f"SELECT * FROM monitoring_checkresult WHERE id IN ({newest})", checks)
    return {each.check_name: each for each in found}


def last_id(check: str) -> int:
    """Returns the value for `Run.after`."""
    last = last_results([check]).get(check)
    return last.pk if last else 0


def standings(check: str, *, for_update: bool = False) -> dict[str, verdicts.Standing]:
    """Returns the standing of each subject of a check."""
    rows = Standing.objects.filter(check_name=check).order_by("subject")  # a fixed lock order prevents deadlocks
    if for_update:
        rows = rows.select_for_update()
    return {row.subject: _standing(row) for row in rows}


def all_standings() -> dict[str, dict[str, verdicts.Standing]]:
    """Returns the standings by check and subject."""
    found: dict[str, dict[str, verdicts.Standing]] = {}
    for row in Standing.objects.all():
        found.setdefault(row.check_name, {})[row.subject] = _standing(row)
    return found


def _standing(row: Standing) -> verdicts.Standing:
    return verdicts.Standing(row.state, row.since, row.words, row.value, tuple(row.recent.split()))


def record(run: Run, samples: Sequence[Sample], patience: int, *, is_part: bool = False) -> list[Flip]:
    """Stores a run's samples (at least one), updates the standings, and returns the saved flips. With `is_part`,
    subjects without a sample keep their standing."""
    with transaction.atomic():
        if not _keep_result(run, samples):
            return []
        before = standings(run.check, for_update=True)  # locks the rows against concurrent runs
        if _is_overtaken(run):
            samples, is_part = [sample for sample in samples if sample.certain and sample.state == FAIL], True
        after, changes = verdicts.judge(before, samples, run.at, patience)
        after = before | after if is_part else after
        _keep_standings(run.check, before, after)
        lifecycle.follow(run.check, after, run.at)
        return [_keep_flip(run, change) for change in changes]


def _keep_result(run: Run, samples: Sequence[Sample]) -> bool:
    """Returns False if this run was already stored."""
    worst = max(samples, key=lambda sample: SEVERITY[sample.state])
    found = {
        "check_name": run.check,
        "at": run.at,
        "took_ms": run.took_ms,
        "state": worst.state,
        "words": worst.words,
        "samples": [_as_json(sample) for sample in samples if sample.state != OK],
    }
    return CheckResult.objects.get_or_create(run=run.id, defaults=found)[1]


def _as_json(sample: Sample) -> dict[str, object]:
    return {name: value for name, value in asdict(sample).items() if name != "certain"}


def _is_overtaken(run: Run) -> bool:
    """Returns whether a run with newer facts was recorded in the meantime."""
    return CheckResult.objects.filter(check_name=run.check, id__gt=run.after, at__gt=run.at).exists()


def _keep_standings(check: str, before: dict[str, verdicts.Standing], after: dict[str, verdicts.Standing]) -> None:
    """Writes only the standings that have changed."""
    for subject, standing in after.items():
        if before.get(subject) != standing:
            fields = asdict(standing) | {"recent": " ".join(standing.recent)}
            Standing.objects.update_or_create(check_name=check, subject=subject, defaults=fields)
    if gone := before.keys() - after.keys():
        Standing.objects.filter(check_name=check, subject__in=gone).delete()


def _keep_flip(run: Run, change: Change) -> Flip:
    return Flip.objects.create(
        check_name=run.check,
        subject=change.subject,
        at=run.at,
        before=change.before,
        after=change.after,
        cause=change.cause,
    )


def thin(now: datetime) -> int:
    """Deletes expired rows, and reduces results older than a day to the worst of each check and hour. Returns the
    number of deleted rows."""
    old = CheckResult.objects.filter(at__lt=now - HOURLY_RESULTS_KEPT)
    flips = Flip.objects.filter(at__lt=now - FLIPS_KEPT).exclude(check_name=SELF_CHECK, after=FAIL)
    gone = old.delete()[0] + flips.delete()[0]
    aged = CheckResult.objects.filter(at__lt=_hour(now - ALL_RESULTS_KEPT)).order_by("check_name", "at", "id")
    return gone + _delete(superfluous(aged.values_list("check_name", "at", "id", "state").iterator()))


def superfluous(rows: Iterable[tuple[str, datetime, int, str]]) -> list[int]:
    """Takes ordered (check, at, id, state), and returns all ids except the first worst one per check and hour."""
    kept: dict[tuple[str, datetime], tuple[int, int]] = {}
    gone = []
    for check, at, id, state in rows:
        hour, severity = (check, _hour(at)), SEVERITY[state]
        if hour in kept and kept[hour][0] >= severity:
            gone.append(id)
            continue
        if hour in kept:
            gone.append(kept[hour][1])
        kept[hour] = (severity, id)
    return gone


def _hour(at: datetime) -> datetime:
    return at.replace(minute=0, second=0, microsecond=0)


def _delete(ids: list[int]) -> int:
    """Deletes in small batches, because SQLite allows only one writer at a time."""
    parts = [ids[start : start + DELETED_AT_ONCE] for start in range(0, len(ids), DELETED_AT_ONCE)]
    return sum(CheckResult.objects.filter(id__in=part).delete()[0] for part in parts)
